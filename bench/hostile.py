"""The effect of a hostile peer on the server's throughput and memory."""

import time
from pathlib import Path
from typing import Any

from bench.harness import Rows, WatchedServer, running, serving
from comlad.experiment import prepare, read_experiment
from comlad.wire import transport_bound

_HONEST = _HOSTILE = 8  # the number of honest devices, and the hostile device's ID
_TABLES: dict[str, Any] = {
    "rounds": 10**7,
    "devices": {"count": 9, "byzantine": [_HOSTILE], "quorum": _HONEST, "deadline_s": 0.5},
    "problem": {"kind": "linear-regression", "dimension": 100},
    "attack": {"command": ["unused"]},  # the peer is started later
    "step": {"learning_rate": 1e-9},
}
_DEVICE = "-m", "comlad_device", "--log-level=error", "--cache=none"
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


def measure() -> Rows:
    yield "", "rounds/s alone", "relative speed", "server's memory growth"
    for label in _CONTROLS | _PEERS:
        with serving(_TABLES, "--checkpoint-every=0") as server:
            honest = [*_DEVICE, "--server", server.address]
            with running([*honest, "--device=0-3"], [*honest, "--device=4-7"]):
                while server.closed < 100:
                    if server.process.status() == "zombie":
                        raise RuntimeError("the run has ended")
                    time.sleep(0.05)
                alone, before = _watch(server)
                with running([*_peer(label, server.address), "--device", str(_HOSTILE)]):
                    time.sleep(1.0)  # time to start
                    attacked, peak = _watch(server)
        yield label, alone, attacked / alone, f"{(peak - before) / 1e6:.0f} MB"


def _watch(server: WatchedServer) -> tuple[float, int]:
    """The rounds per second and the largest resident memory in the next two seconds."""
    started = time.monotonic()
    closed = server.closed
    memory = 0
    while (passed := time.monotonic() - started) < 2:
        time.sleep(0.02)
        memory = max(memory, server.memory)
    return (server.closed - closed) / passed, memory


def _peer(label: str, address: str) -> list[str]:
    """The arguments of the Python process that is the peer."""
    if label in _CONTROLS:
        code = f"import os; os.nice(19)\n{_CONTROLS[label]}"
        return ["-c", code, "--server", address, "--log-level", "error"]
    largest = transport_bound(prepare(read_experiment(_TABLES)).method)
    return [str(_PROGRAM), _PEERS[label], address, "--nice", "--largest", str(largest)]
