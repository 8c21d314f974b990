"""Server CPU time and memory with a separate connection for every device."""

import asyncio
import json
import resource
import sys
from asyncio.subprocess import PIPE, create_subprocess_exec
from collections.abc import AsyncIterator, Awaitable, Iterable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import psutil

from bench.light_device import LightDevice
from bench.page import Cell, Section

_ROUNDS, _KEPT, _REJOINS = 5, 100, 100
_EXPERIMENT = f"""\
rounds = {_ROUNDS + 2}
devices = {{ count = %d, deadline_s = 600.0 }}
problem = {{ kind = "%s", dimension = %d }}
compressor = {{ kind = "random-sparsification", keep = {_KEPT}, index = "common" }}
aggregator = {{ kind = "mean" }}
step = {{ learning_rate = 1e-9 }}
"""


def measure(quick: bool) -> Section:
    """Measure a small and a large model, and as many devices as the system allows."""
    files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (files := min(files, 2**15), files))
    most = min(10_000, (files - 200) // 2)
    small, large = ("linear-regression", _KEPT), ("quadratic", 125_000)
    cases = [(1000, *small), (most, *small), (300, *large)]
    cases = [(100, *small), (100, *large)] if quick else cases
    rows: list[Sequence[Cell]] = [
        (f"{case[0]:,}", 8 * case[2], *asyncio.run(measure_run(*case))) for case in cases
    ]
    times = (f"{phase}, ms" for phase in ("join", "round", "reconnect", "leave", "return"))
    columns = ("devices", "model, bytes", *times, "memory, kB")
    return Section("Many connections", columns, rows)


async def measure_run(count: int, problem: str, dimension: int) -> list[float]:
    """The CPU milliseconds per device of each phase, and the kilobytes per device."""
    async with _server(_EXPERIMENT % (count, problem, dimension)) as (server, port):
        values, connecting = bytes(4 * _KEPT), asyncio.Semaphore(100)
        devices = [LightDevice(i, port, values, connecting) for i in range(count)]

        async def cpu_ms(steps: Iterable[Awaitable[None]], per: int = count) -> float:
            before = await _cpu_when_idle(server)
            await asyncio.gather(*steps)
            return 1e3 * (await _cpu_when_idle(server) - before) / per

        async def train(device: LightDevice) -> None:
            for _ in range(_ROUNDS):
                await device.answer()

        async def reconnect() -> None:
            for device in devices[:_REJOINS]:
                await device.leave()
                await device.join()

        memory = server.memory_info().rss
        results = [await cpu_ms(map(LightDevice.join, devices))]
        await asyncio.gather(*map(LightDevice.answer, devices))  # not measured: warms caches
        results.append(await cpu_ms(map(train, devices), count * _ROUNDS))
        status = Path(f"/proc/{server.pid}/status").read_text()
        memory = 1024 * int(status.partition("VmHWM:")[2].split()[0]) - memory
        results.append(await cpu_ms([reconnect()], _REJOINS))
        results.append(await cpu_ms(map(LightDevice.leave, devices)))
        results.append(await cpu_ms(map(LightDevice.join, devices)))
        await asyncio.gather(*map(LightDevice.answer, devices))
        await asyncio.gather(*map(LightDevice.leave, devices))
    return [*results, memory / count / 1e3]


@asynccontextmanager
async def _server(experiment: str) -> AsyncIterator[tuple[psutil.Process, int]]:
    """Run comlad-server, yield it and its port, and check that its run finishes."""
    with TemporaryDirectory() as directory, Path(directory, "log").open("w+") as log:
        Path(directory, "experiment.toml").write_text(experiment)
        options = "--experiment experiment.toml --listen 127.0.0.1:0 --checkpoint-every 0 --json"
        command = f"{sys.prefix}/bin/comlad-server", *options.split()
        server = await create_subprocess_exec(*command, cwd=directory, stdout=PIPE, stderr=log)
        try:
            assert server.stdout is not None
            address = json.loads(await server.stdout.readline())["address"]
            ended = asyncio.create_task(server.communicate())
            yield psutil.Process(server.pid), int(address.rpartition(":")[2])
            await ended
        finally:
            if server.returncode is None:
                server.kill()
            if await server.wait():
                raise RuntimeError(f"the run failed: {Path(log.name).read_text()[-2000:]}")


async def _cpu_when_idle(process: psutil.Process) -> float:
    """Wait until a process has stopped computing, and return its CPU seconds."""
    before = -1.0
    while (now := sum(process.cpu_times()[:2])) - before > 0.015:
        before = now
        await asyncio.sleep(0.3)
    return now
