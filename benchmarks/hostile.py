"""The effect of a hostile peer on the server's throughput and memory."""

import time
from contextlib import chdir
from pathlib import Path
from typing import Any

from benchmarks.harness import Rows, WatchedServer, running, serving
from comlad.experiment.toml_tables import read_experiment
from comlad_server.setup.prepare import prepare
from comlad_server.training.inbox import transport_bound

_HONEST = 8  # the number of honest devices
_HOSTILE = 8  # the ID of the hostile device
_WARMUP_ROUNDS = 100
_TABLES: dict[str, Any] = {
    "rounds": 10**7,
    "devices": {"count": 9, "byzantine": [_HOSTILE], "quorum": _HONEST, "deadline_s": 0.5},
    "problem": {"kind": "linear-regression", "dimension": 100},
    "aggregator": {"kind": "mean"},
    "attack": {"command": ["unused"]},  # the peer is started later
    "step": {"learning_rate": 1e-9},
}
_DEVICE = ("-m", "comlad_device", "--log-level=error", "--cache=none")
# Harmless programs that take the place of the hostile peer, for comparison.
_CONTROLS = {
    "a process that only computes": "while True: pass",
    "a ninth device, honest": "from comlad_device.cli import main\nmain()",
}
# The attacks in tests/support/tools/hostile.py.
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
_TESTS = Path(__file__).parents[1] / "tests"


def measure() -> Rows:
    yield "", "rounds/s alone", "relative speed", "server's memory growth"
    for label in _CONTROLS | _PEERS:
        with serving(_TABLES, "--checkpoint-every=0") as server:
            honest = [*_DEVICE, "--server", server.address]
            with running([*honest, "--device=0-3"], [*honest, "--device=4-7"]):
                _warm_up(server)
                speed_alone, memory_alone = _watch(server)
                peer = [*_peer(label, server.address), "--device", str(_HOSTILE)]
                with chdir(_TESTS), running(peer):
                    time.sleep(1.0)  # time to start
                    speed_attacked, memory_attacked = _watch(server)

        growth = (memory_attacked - memory_alone) / 1e6
        yield label, speed_alone, speed_attacked / speed_alone, f"{growth:z.0f} MB"


def _warm_up(server: WatchedServer) -> None:
    while server.closed < _WARMUP_ROUNDS:
        if server.process.status() == "zombie":
            raise RuntimeError("the run has ended")
        time.sleep(0.05)


def _watch(server: WatchedServer) -> tuple[float, int]:
    """The rounds per second and the largest resident memory in the next two seconds."""
    started = time.monotonic()
    rounds_before = server.closed
    memory = 0
    while (elapsed := time.monotonic() - started) < 2:
        time.sleep(0.02)
        memory = max(memory, server.memory)
    return (server.closed - rounds_before) / elapsed, memory


def _peer(label: str, address: str) -> list[str]:
    """The arguments of the Python process that is the peer."""
    if label in _CONTROLS:
        code = f"import os; os.nice(19)\n{_CONTROLS[label]}"
        return ["-c", code, "--server", address, "--log-level", "error"]
    prepared = prepare(read_experiment(_TABLES))
    largest = transport_bound(prepared.method)
    return [
        "-m",
        "support.tools.hostile",
        _PEERS[label],
        address,
        "--nice",
        "--largest",
        str(largest),
    ]
