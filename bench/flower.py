"""Run one training script under Flower's deployment runtime and under comlad, and compare the cost.

Run `make flower-bench`. Both systems use plain TCP on loopback, through a relay that counts the
bytes between the sites and the server. The script itself logs its start, end and test accuracy.
"""

import argparse
import asyncio
import json
import os
import socket
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import psutil
from threadpoolctl import threadpool_limits

import comlad
from bench.flower_app.task import build_model
from bench.page import Cell, Section, describe_machine
from comlad.datasets import read_samples

APP, SITES = Path(__file__).with_name("flower_app"), 3
ACCURACIES = (0.82, 0.84, 0.86, 0.87)
_DOWNLOAD = "-with-download"
_ROUNDS = {"flower": 11, "fedavg": 11}
_ROUNDS |= {"robust-low-bandwidth": 24, f"robust-low-bandwidth{_DOWNLOAD}": 24}
_EXPERIMENT = f"""
devices = {{ count = {SITES}, deadline_s = 600 }}
problem = {{ kind = "external", initial = "initial.safetensors" }}
"""
# The time of each relayed chunk, and its size.
Traffic = list[tuple[float, int]]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--images", type=int, default=20_000, help="training images per site")
    parser.add_argument("--seed", type=int, default=0, help="of the initial model and the split")
    for system, rounds in _ROUNDS.items():
        parser.add_argument(f"--{system}", type=int, default=rounds, metavar="ROUNDS", dest=system)
    options = vars(parser.parse_args())
    images, seed = options.pop("images"), options.pop("seed")
    threadpool_limits(1)  # as on the sites; otherwise the same seed gives different last bits
    rows = [measure(system, rounds, images, seed) for system, rounds in options.items() if rounds]
    columns = ["", "overhead per round (s)", "MB per round"]
    columns += [f"to {accuracy:.0%}: rounds, MB" for accuracy in ACCURACIES]
    print(Section(f"{SITES} sites with {images:,} images each", columns, rows))
    print(describe_machine())


def measure(system: str, rounds: int, images: int, seed: int) -> list[Cell]:
    """A row of the table; `system` is "flower" or a preset."""
    with TemporaryDirectory() as name:
        directory = Path(name)
        _write_data(directory, images, seed)
        traffic = asyncio.run(_train(system, rounds, seed, directory))
        files = [directory / f"site-{site}.jsonl" for site in range(SITES)]
        logs = [list(map(json.loads, file.read_text().splitlines())) for file in files]
    start, end = (np.array([[row[key] for row in log] for log in logs]) for key in ("start", "end"))
    # The duration of a round, minus the local work of its slowest site.
    overhead = np.diff(start.min(axis=0)) - (end - start).max(axis=0)[:-1]
    # The traffic until the first site has received a round's model.
    megabytes = [sum(size for at, size in traffic if at <= t) / 1e6 for t in start.min(axis=0)]
    row: list[Cell] = [system, float(np.median(overhead)), float(np.median(np.diff(megabytes)))]
    for target in ACCURACIES:
        reached = [number for number, line in enumerate(logs[0]) if line["accuracy"] >= target]
        row.append(f"{reached[0]}, {megabytes[reached[0]]:.2f}" if reached else f"not in {rounds}")
    return row


async def _train(system: str, rounds: int, seed: int, directory: Path) -> Traffic:
    os.environ.update(BENCH_DIRECTORY=str(directory), OMP_NUM_THREADS="1", COMLAD_CACHE="none")
    os.environ["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    port, traffic = _free_port(), Traffic()
    relay = await _start_relay(port, traffic)
    address = f"127.0.0.1:{relay.sockets[0].getsockname()[1]}"
    if system == "flower":
        commands = _flower_commands(rounds, seed, directory, port, address)
    else:
        comlad.save_initial(build_model(seed)[1], directory / "initial.safetensors")
        preset = system.removesuffix(_DOWNLOAD)
        text = f'rounds = {rounds}\nseed = {seed}\npreset = "{preset}"{_EXPERIMENT}'
        (directory / "experiment.toml").write_text(text)
        own_seed = seed + system.endswith(_DOWNLOAD)  # with a different seed, sites download x_0
        device = f"comlad-device --server {address} --state state --device"
        commands = [f"comlad-server --experiment experiment.toml --listen 127.0.0.1:{port}"]
        commands += [
            f"{device} {site} -- python '{APP}/task.py' {own_seed}" for site in range(SITES)
        ]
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


def _flower_commands(rounds: int, seed: int, home: Path, port: int, relay: str) -> Sequence[str]:
    os.environ.update(
        FLWR_HOME=str(home), FLWR_TELEMETRY_ENABLED="0", FLWR_DISABLE_UPDATE_CHECK="1"
    )
    os.environ["FLWR_SUPEREXEC_TASK_POLL_INTERVAL"] = "0.1"  # faster than the default of 1 s
    link = f'{{ address = "127.0.0.1:{port}", insecure = true }}'
    (home / "config.toml").write_text(f'superlink = {{ default = "bench", bench = {link} }}')
    node = f"flower-supernode --insecure --superlink {relay}"
    return [
        f"flower-superlink --insecure --disable-runtime-dependency-installation --port {port}",
        *(f"{node} --port {_free_port()} --node-config site={site}" for site in range(SITES)),
        f"flwr run '{APP}' --stream --run-config 'sites={SITES} seed={seed} rounds={rounds}'",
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


def _write_data(directory: Path, images: int, seed: int) -> None:
    samples = read_samples("fashion-mnist")
    test, order = samples.test_set(), np.random.default_rng(seed).permutation(60_000)
    parts = {f"site-{site}": (samples, order[site::SITES][:images]) for site in range(SITES)}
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
    main()
