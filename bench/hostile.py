"""The effect of a hostile peer on the server's throughput and memory."""

import asyncio
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from bench.cluster import WatchedServer
from bench.page import Section
from comlad.experiment import prepare, read_experiment
from comlad.wire import transport_bound
from comlad_deploy.processes import run_processes

_HONEST = _HOSTILE = 8  # the number of honest devices, and the hostile device's ID
_TABLES: dict[str, Any] = {
    "rounds": 10**7,
    "devices": {"count": 9, "byzantine": [_HOSTILE], "quorum": _HONEST, "deadline_s": 0.5},
    "problem": {"kind": "linear-regression", "dimension": 100},
    "attack": {"command": ["sleep", "1000"]},  # the hostile peer takes its place later
    "step": {"learning_rate": 1e-9},
}
_CONTROLS = {
    "a process that only computes": "while True: pass",
    "a ninth device, honest": "from comlad_device.cli import main\nmain()",
}
# The attacks in tests/hostile.py.
_PEERS = {
    "empty messages, as fast as they are accepted": "burst",
    "messages larger than any reply": "too-large",
    "a reply in endless chunks": "endless-chunks",
    "a device that reads nothing": "never-reads",
    "many calls with an incomplete message": "half-messages",
    "calls that are reset immediately": "rapid-reset",
    "connections that are closed immediately": "connects",
    "downloads of the dataset": "fetches",
}
_PROGRAM = Path(__file__).parent.parent / "tests" / "hostile.py"


def measure(quick: bool) -> Section:
    """Compare the speed with and without each peer, with a new server for each."""
    seconds = 1.0 if quick else 2.0
    labels = [*_CONTROLS, *_PEERS][: 3 if quick else None]
    rows = [(label, *asyncio.run(_compare(label, seconds))) for label in labels]
    columns = ("", "rounds/s alone", "relative speed", "server's memory growth")
    return Section("Hostile peers", columns, rows)


async def _compare(label: str, seconds: float) -> tuple[float, float, str]:
    """Return the rounds per second alone, and the relative speed and memory growth under attack."""
    server, prepared = WatchedServer(), prepare(read_experiment(_TABLES))
    with TemporaryDirectory() as directory:
        work = run_processes(prepared, Path(directory), 4, server.observe)
        run = asyncio.create_task(work)
        try:
            while server.closed < 100:
                if (await asyncio.wait([run], timeout=0.05))[0]:
                    raise RuntimeError(f"the run has ended: {run.result()}")
            alone, before = await _watch(server, seconds)
            with _peer(label, server.address):
                await asyncio.sleep(1.0)  # time to start
                attacked, peak = await _watch(server, seconds)
        finally:
            run.cancel()
            await asyncio.wait([run])
    return alone, attacked / alone, f"{(peak - before) / 1e6:.0f} MB"


async def _watch(server: WatchedServer, seconds: float) -> tuple[float, int]:
    """Rounds per second and the largest resident memory."""
    started, closed, memory = time.monotonic(), server.closed, 0
    while (passed := time.monotonic() - started) < seconds:
        await asyncio.sleep(0.02)
        memory = max(memory, server.memory)
    return (server.closed - closed) / passed, memory


@contextmanager
def _peer(label: str, address: str) -> Iterator[None]:
    if label in _CONTROLS:
        code = f"import os; os.nice(19)\n{_CONTROLS[label]}"
        command = [sys.executable, "-c", code, "--server", address]
        command += ["--device", str(_HOSTILE), "--log-level", "error"]
    else:
        prepared = prepare(read_experiment(_TABLES))
        command = [sys.executable, str(_PROGRAM), _PEERS[label], address, "--nice"]
        command += ["--device", str(_HOSTILE), "--largest", str(transport_bound(prepared.method))]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            process.kill()
