"""The effect of a hostile peer on the server's throughput and memory."""

import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from bench.cluster import WatchedServer, running, serving
from bench.page import Section
from comlad.experiment import prepare, read_experiment
from comlad.wire import transport_bound
from comlad_deploy.processes import device_command

_HONEST = _HOSTILE = 8  # the number of honest devices, and the hostile device's ID
_TABLES: dict[str, Any] = {
    "rounds": 10**7,
    "devices": {"count": 9, "byzantine": [_HOSTILE], "quorum": _HONEST, "deadline_s": 0.5},
    "problem": {"kind": "linear-regression", "dimension": 100},
    "attack": {"command": ["unused"]},  # the peer is started later
    "step": {"learning_rate": 1e-9},
}
_PROCESSES = ["--device=0-3", "--cache=none"], ["--device=4-7", "--cache=none"]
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
    rows = [(label, *_compare(label, seconds)) for label in labels]
    columns = ("", "rounds/s alone", "relative speed", "server's memory growth")
    return Section("Hostile peers", columns, rows)


def _compare(label: str, seconds: float) -> tuple[float, float, str]:
    """Return the rounds per second alone, and the relative speed and memory growth under attack."""
    watched, option = WatchedServer(), "--checkpoint-every=0"
    with (
        TemporaryDirectory() as directory,
        serving(_TABLES, Path(directory), option, watch=watched.observe) as (server, address),
        running(*(device_command("comlad_device", address, each) for each in _PROCESSES)),
    ):
        while watched.closed < 100:
            if server.poll() is not None:
                raise RuntimeError("the run has ended")
            time.sleep(0.05)
        alone, before = _watch(watched, seconds)
        with running([sys.executable, *_peer(label, address), "--device", str(_HOSTILE)]):
            time.sleep(1.0)  # time to start
            attacked, peak = _watch(watched, seconds)
    return alone, attacked / alone, f"{(peak - before) / 1e6:.0f} MB"


def _watch(server: WatchedServer, seconds: float) -> tuple[float, int]:
    """Rounds per second and the largest resident memory."""
    started, closed, memory = time.monotonic(), server.closed, 0
    while (passed := time.monotonic() - started) < seconds:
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
