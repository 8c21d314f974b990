"""Effect of a hostile peer on a server: rounds per second and memory."""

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
from bench.page import Topic
from comlad.experiment import prepare, read_experiment
from comlad.wire import transport_bound
from comlad_deploy.processes import run_processes

__all__ = ["measure"]

# Number of honest devices, and the id of the hostile one.
_HONEST, _HOSTILE = 8, 8
_TABLES: dict[str, Any] = {
    "name": "bench-hostile",
    "rounds": 10**7,
    "devices": {"count": 9, "byzantine": [_HOSTILE], "quorum": _HONEST, "deadline_s": 0.5},
    "problem": {"kind": "linear-regression", "dimension": 100},
    "attack": {"command": ["sleep", "1000"]},  # the hostile peer takes its place later
    "step": {"learning_rate": 1e-9},
}
# To compare with: programs that are not hostile.
_CONTROLS = {
    "a process that only computes": "while True: pass",
    "a ninth device, honest": "from comlad_device.cli import main\nmain()",
}
# Kinds of tests/hostile.py.
_PEERS = {
    "empty messages, as fast as they are accepted": "burst",
    "messages larger than any reply": "too-large",
    "a reply in endless chunks": "endless-chunks",
    "a device that reads nothing": "never-reads",
    "many calls with an incomplete message": "half-messages",
    "calls that are reset at once": "rapid-reset",
    "connections that are closed at once": "connects",
    "downloads of the dataset": "fetches",
}
_PROGRAM = Path(__file__).parent.parent / "tests" / "hostile.py"

_TEXT = f"""\
{_HONEST} honest devices in 2 processes train, at first alone and then beside another process of the
lowest priority on the same machine. *speed* is the second number of rounds per second divided by
the first, *memory* by how much the server's resident memory grows. The first two processes are not
hostile: they show what the use of a core costs."""


def measure(quick: bool) -> Topic:
    """Compare the speed with and without each peer, with a new server for each."""
    seconds = 1.0 if quick else 2.0
    labels = [*_CONTROLS, *_PEERS][: 3 if quick else None]
    rows = [(label, *asyncio.run(_compare(label, seconds))) for label in labels]
    return Topic("Hostile peers", _TEXT, ("", "rounds per second", "speed", "memory"), rows)


async def _compare(label: str, seconds: float) -> tuple[float, float, str]:
    """Rounds per second without the peer, relative speed beside it, and growth of the memory."""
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
                beside, peak = await _watch(server, seconds)
        finally:
            run.cancel()
            await asyncio.wait([run])
    return alone, beside / alone, f"{(peak - before) / 1e6:.0f} MB"


async def _watch(server: WatchedServer, seconds: float) -> tuple[float, int]:
    """Rounds per second and the largest resident memory."""
    started, closed, memory = time.monotonic(), server.closed, 0
    while (passed := time.monotonic() - started) < seconds:
        await asyncio.sleep(0.02)
        memory = max(memory, server.memory)
    return (server.closed - closed) / passed, memory


@contextmanager
def _peer(label: str, address: str) -> Iterator[None]:
    """Run a process beside the cluster."""
    if label in _CONTROLS:
        code = f"import os; os.nice(19)\n{_CONTROLS[label]}"
        command = [sys.executable, "-c", code, "--server", address]
        command += ["--device", str(_HOSTILE), "--log-level", "error"]
    else:
        prepared = prepare(read_experiment(_TABLES))
        command = [sys.executable, str(_PROGRAM), _PEERS[label], address, "--nice"]
        command += ["--device", str(_HOSTILE), "--largest", str(transport_bound(prepared))]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            process.kill()
