"""Run one training script under Flower's deployment runtime and under comlad, and compare the cost.

Run `make flower-bench`. Both systems use plain TCP on loopback, through a relay that counts the
bytes between the sites and the server. The script itself logs its start, end and test accuracy.
"""

import asyncio
import json
import os
import socket
import sys
import time
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import psutil
from threadpoolctl import threadpool_limits

import comlad
from bench.flower_app.task import build_model
from bench.harness import Rows, describe_machine, markdown
from comlad.datasets import read_samples

APP = Path(__file__).with_name("flower_app")
SITES = 3
_ACCURACIES = (0.84, 0.87)
_SEED = 0
_DOWNLOAD = "-with-download"
# The rounds of each system: "flower" or a preset.
_ROUNDS = {"flower": 11, "fedavg": 11}
_ROUNDS |= {"robust-low-bandwidth": 24, f"robust-low-bandwidth{_DOWNLOAD}": 24}
_EXPERIMENT = f"""
devices = {{ count = {SITES}, deadline_s = 600 }}
problem = {{ kind = "external", initial = "initial.safetensors" }}
"""
Traffic = list[tuple[float, int]]  # the time of each relayed chunk, and its size


def measure() -> Rows:
    threadpool_limits(1)  # as on the sites; otherwise the same seed gives different last bits
    targets = (f"to {accuracy:.0%}: rounds, MB" for accuracy in _ACCURACIES)
    yield "", "overhead per round (s)", "MB per round", *targets
    for system, rounds in _ROUNDS.items():
        with TemporaryDirectory() as name:
            _write_data(directory := Path(name))
            traffic = asyncio.run(_train(system, rounds, directory))
            files = [directory / f"site-{site}.jsonl" for site in range(SITES)]
            logs = np.array([[*map(json.loads, file.read_text().splitlines())] for file in files])
        start, end, accuracy = logs.transpose(2, 0, 1)  # each by site and round
        # The duration of a round, minus the local work of its slowest site.
        overhead = np.diff(start.min(axis=0)) - (end - start).max(axis=0)[:-1]
        # The traffic until the first site has received a round's model.
        megabytes = [sum(size for at, size in traffic if at <= t) / 1e6 for t in start.min(axis=0)]
        reached = (np.flatnonzero(accuracy[0] >= target) for target in _ACCURACIES)
        costs = (f"{t[0]}, {megabytes[t[0]]:.2f}" if len(t) else "not reached" for t in reached)
        yield system, float(np.median(overhead)), float(np.median(np.diff(megabytes))), *costs


async def _train(system: str, rounds: int, directory: Path) -> Traffic:
    os.environ.update(BENCH_DIRECTORY=str(directory), OMP_NUM_THREADS="1", COMLAD_CACHE="none")
    os.environ["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    port = _free_port()
    traffic = Traffic()
    relay = await _start_relay(port, traffic)
    address = f"127.0.0.1:{relay.sockets[0].getsockname()[1]}"
    if system == "flower":
        commands = _flower_commands(rounds, directory, port, address)
    else:
        comlad.save_initial(build_model(_SEED)[1], directory / "initial.safetensors")
        preset = system.removesuffix(_DOWNLOAD)
        text = f'rounds = {rounds}\nseed = {_SEED}\npreset = "{preset}"{_EXPERIMENT}'
        (directory / "experiment.toml").write_text(text)
        seed = _SEED + system.endswith(_DOWNLOAD)  # with a different seed, sites download x_0
        device = f"comlad-device --server {address} --state state --device"
        commands = [f"comlad-server --experiment experiment.toml --listen 127.0.0.1:{port}"]
        commands += [f"{device} {i} -- python '{APP}/task.py' {seed}" for i in range(SITES)]
    processes = []
    try:
        for command in commands:
            started = asyncio.create_subprocess_shell(f"exec {command}", cwd=directory, stdout=2)
            processes.append(await started)
            while processes[0].returncode is None and not _is_listening(port):
                await asyncio.sleep(0.1)
        if await processes[-1].wait():
            raise SystemExit(f"failed: {commands[-1]}")
    finally:
        for child in psutil.Process().children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                child.kill()
        await asyncio.gather(*(process.wait() for process in processes))
    return traffic


def _flower_commands(rounds: int, home: Path, port: int, relay: str) -> list[str]:
    os.environ.update(FLWR_TELEMETRY_ENABLED="0", FLWR_DISABLE_UPDATE_CHECK="1")
    os.environ["FLWR_HOME"] = str(home)
    os.environ["FLWR_SUPEREXEC_TASK_POLL_INTERVAL"] = "0.1"  # faster than the default of 1 s
    link = f'{{ address = "127.0.0.1:{port}", insecure = true }}'
    (home / "config.toml").write_text(f'superlink = {{ default = "bench", bench = {link} }}')
    node = f"flower-supernode --insecure --superlink {relay}"
    return [
        f"flower-superlink --insecure --disable-runtime-dependency-installation --port {port}",
        *(f"{node} --port {_free_port()} --node-config site={site}" for site in range(SITES)),
        f"flwr run '{APP}' --stream --run-config 'sites={SITES} seed={_SEED} rounds={rounds}'",
    ]


async def _start_relay(port: int, traffic: Traffic) -> asyncio.Server:
    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            while chunk := await reader.read(2**20):
                traffic.append((time.time(), len(chunk)))
                writer.write(chunk)
        writer.close()

    async def connect(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        replies, requests = await asyncio.open_connection("127.0.0.1", port)
        await asyncio.gather(copy(reader, requests), copy(replies, writer))

    return await asyncio.start_server(connect, "127.0.0.1", 0)


def _write_data(directory: Path) -> None:
    samples = read_samples("fashion-mnist")
    test = samples.test_set()
    order = np.random.default_rng(_SEED).permutation(60_000)
    parts = {f"site-{site}": (samples, order[site::SITES]) for site in range(SITES)}
    for name, (source, rows) in (parts | {"test": (test, np.arange(10_000))}).items():
        pixels = source.features[rows].reshape(len(rows), -1) / np.float32(255)
        np.savez(directory / name, X=pixels, y=source.labels[rows])


def _free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


def _is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


if __name__ == "__main__":
    print(f"{markdown(measure())}\n\n{describe_machine()}")
