"""Run one training script under Flower's deployment runtime and under comlad, and compare the cost.

Run `make results-other-libraries`. Both systems use plain TCP on loopback, through a relay that
counts the bytes between the sites and the server. The script itself logs its start, end and test
accuracy.

A second table shows how the bytes of a small model depend on its number of tensors.
"""

import asyncio
import json
import os
import socket
import sys
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import numpy as np
import psutil
from numpy.typing import NDArray
from threadpoolctl import threadpool_limits

import comlad
from benchmarks.flower_app import small_tensors, task
from benchmarks.harness import Rows, describe_machine, markdown
from comlad.problems.datasets import read_samples

APP = Path(__file__).with_name("flower_app")
SITES = 3
_ACCURACIES = (0.84, 0.87)
_SEED = 0
_EXPERIMENT = f"""
devices = {{ count = {SITES}, deadline_s = 600 }}
problem = {{ kind = "script", initial = "initial.safetensors" }}
"""


class _Chunk(NamedTuple):
    """Bytes that the relay has forwarded, at a `time.time()`."""

    sent_at: float
    size: int
    is_upload: bool


Traffic = list[_Chunk]


@dataclass(frozen=True)
class _System:
    """Flower, or comlad with a preset."""

    preset: str | None  # None for Flower
    rounds: int
    downloads_model: bool = False
    tensors: int | None = None  # of small_tensors.py; None for the network of task.py

    @property
    def label(self) -> str:
        name = self.preset or "flower"
        return f"{name}-with-download" if self.downloads_model else name


_SYSTEMS = (
    _System(preset=None, rounds=11),
    _System(preset="fedavg", rounds=11),
    _System(preset="robust-fine-tuning", rounds=24),
    _System(preset="robust-fine-tuning", rounds=24, downloads_model=True),
)


def measure() -> Rows:
    threadpool_limits(1)  # as on the sites; otherwise the same seed gives a slightly different x_0
    headings = [f"to {accuracy:.0%}: rounds, MB" for accuracy in _ACCURACIES]
    yield "", "overhead per round (s)", "MB per round", *headings
    for system in _SYSTEMS:
        traffic, (start, end, accuracy) = _run(system)

        # A round starts when the first site has received its model. The overhead is the duration of
        # a round, minus the local work of its slowest site.
        round_starts = start.min(axis=0)
        slowest_work = (end - start).max(axis=0)
        overhead = np.diff(round_starts) - slowest_work[:-1]

        megabytes = [_megabytes_until(traffic, round_start) for round_start in round_starts]
        costs = [_cost_to_reach(target, accuracy[0], megabytes) for target in _ACCURACIES]
        yield system.label, float(np.median(overhead)), float(np.median(np.diff(megabytes))), *costs


def measure_small_tensors() -> Rows:
    yield "", "tensors", "kB up per site and round", "kB down per site and round"
    for tensors in (1, 200):
        for preset in (None, "fedavg"):
            system = _System(preset, rounds=3, tensors=tensors)
            traffic, (start, _, _) = _run(system)
            round_starts = start.min(axis=0)
            up = _kilobytes_per_site([each for each in traffic if each.is_upload], round_starts)
            down = _kilobytes_per_site(
                [each for each in traffic if not each.is_upload], round_starts
            )
            yield system.label, tensors, f"{up:,.0f}", f"{down:,.0f}"


def _kilobytes_per_site(traffic: Traffic, round_starts: NDArray[Any]) -> float:
    """The traffic of the median round, divided by the number of sites."""
    megabytes = [_megabytes_until(traffic, round_start) for round_start in round_starts]
    return 1000 * float(np.median(np.diff(megabytes))) / SITES


def _run(system: _System) -> tuple[Traffic, NDArray[Any]]:
    """The traffic of a run, and the columns of its logs with the shape (3, sites, rounds)."""
    with TemporaryDirectory() as name:
        directory = Path(name)
        if system.tensors is None:
            _write_data(directory)
        traffic = asyncio.run(_train(system, directory))
        logs = np.array([_read_log(directory, site) for site in range(SITES)])
    return traffic, logs.transpose(2, 0, 1)


def _read_log(directory: Path, site: int) -> list[list[float]]:
    """A site's start time, end time and test accuracy in each round."""
    lines = (directory / f"site-{site}.jsonl").read_text().splitlines()
    return [json.loads(line) for line in lines]


def _megabytes_until(traffic: Traffic, moment: float) -> float:
    return sum(chunk.size for chunk in traffic if chunk.sent_at <= moment) / 1e6


def _cost_to_reach(target: float, accuracies: NDArray[Any], megabytes: list[float]) -> str:
    """The table cell with the first round that reaches an accuracy, and the traffic until then."""
    rounds = np.flatnonzero(accuracies >= target)
    if len(rounds) == 0:
        return "not reached"
    return f"{rounds[0]}, {megabytes[rounds[0]]:.2f}"


async def _train(system: _System, directory: Path) -> Traffic:
    """Run the server and the sites of a system, and return the traffic between them."""
    os.environ.update(BENCH_DIRECTORY=str(directory), OMP_NUM_THREADS="1", COMLAD_CACHE="none")
    os.environ["BENCH_TENSORS"] = str(system.tensors or "")
    os.environ["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"

    port = _free_port()
    traffic: Traffic = []
    relay = await _start_relay(port, traffic)
    _, relay_port = relay.sockets[0].getsockname()
    address = f"127.0.0.1:{relay_port}"
    if system.preset is None:
        commands = _flower_commands(system.rounds, directory, port=port, relay=address)
    else:
        commands = _comlad_commands(system, directory, port=port, relay=address)

    # The first command is the server, and the last one ends when the training does.
    processes = []
    try:
        for command in commands:
            process = await asyncio.create_subprocess_shell(
                f"exec {command}", cwd=directory, stdout=sys.stderr
            )
            processes.append(process)
            while processes[0].returncode is None and not _is_listening(port):
                await asyncio.sleep(0.1)
        if await processes[-1].wait() != 0:
            raise SystemExit(f"failed: {commands[-1]}")
    finally:
        for child in psutil.Process().children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                child.kill()
        await asyncio.gather(*(process.wait() for process in processes))
    return traffic


def _comlad_commands(system: _System, directory: Path, port: int, relay: str) -> list[str]:
    """Write the experiment and its initial model; return the commands of server and sites."""
    script = task if system.tensors is None else small_tensors
    arrays = script.initial_arrays(_SEED)
    comlad.save_initial(arrays, directory / "initial.safetensors")
    text = f'rounds = {system.rounds}\nseed = {_SEED}\npreset = "{system.preset}"{_EXPERIMENT}'
    if system.preset == "robust-fine-tuning":
        text += "step = { learning_rate = 2.8 }\n"
    (directory / "experiment.toml").write_text(text)

    # With a different seed, the sites must download x_0.
    site_seed = _SEED + 1 if system.downloads_model else _SEED
    commands = [f"comlad-server --experiment experiment.toml --listen 127.0.0.1:{port}"]
    for site in range(SITES):
        device = f"comlad-device --server {relay} --state state --device {site}"
        commands.append(f"{device} -- python '{script.__file__}' {site_seed}")
    return commands


def _flower_commands(rounds: int, home: Path, port: int, relay: str) -> list[str]:
    """Configure Flower, and return the commands of the SuperLink, the SuperNodes and the run."""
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
    """Forward connections from a free port to `port`, and record each chunk in `traffic`."""

    async def copy(
        reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, is_upload: bool
    ) -> None:
        with suppress(OSError):
            while chunk := await reader.read(2**20):
                traffic.append(_Chunk(time.time(), len(chunk), is_upload))
                writer.write(chunk)
        writer.close()

    async def connect(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        server_reader, server_writer = await asyncio.open_connection("127.0.0.1", port)
        upload = copy(reader, server_writer, is_upload=True)
        download = copy(server_reader, writer, is_upload=False)
        await asyncio.gather(upload, download)

    return await asyncio.start_server(connect, "127.0.0.1", 0)


def _write_data(directory: Path) -> None:
    """Split Fashion-MNIST's training set among the sites at random, and write the test set."""
    samples = read_samples("fashion-mnist")
    test = samples.test_set()
    order = np.random.default_rng(_SEED).permutation(60_000)
    parts = {f"site-{site}": (samples, order[site::SITES]) for site in range(SITES)}
    parts["test"] = (test, np.arange(10_000))
    for name, (source, rows) in parts.items():
        pixels = source.features[rows].reshape(len(rows), -1) / np.float32(255)
        np.savez(directory / name, X=pixels, y=source.labels[rows])


def _free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


def _is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


if __name__ == "__main__":
    print(markdown(measure()), end="\n\n", flush=True)
    print(markdown(measure_small_tensors()), end="\n\n")
    print(describe_machine())
