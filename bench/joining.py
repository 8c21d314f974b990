"""The time that ten device processes take to join, started before or after their server.

python -m bench.joining [PYTHON ...]    # compares the builds that these interpreters have installed
"""

import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from bench.page import Topic
from comlad_deploy.keys import make_keys
from comlad_server.side_process import process_environment

__all__ = ["measure"]

_DEVICES = 10
# How long devices wait for a later server: until the pauses between attempts are at their longest.
_HEAD_START_S = 15.0
_EXPERIMENT = f"""
rounds = 1
devices = {{ count = {_DEVICES} }}
problem = {{ kind = "linear-regression", dimension = 100 }}
step = {{ learning_rate = 1e-6 }}
"""
# Imports a program, says so, and runs it when its stdin is closed.
_HELD = "import sys, uvloop, {0}.cli, {0}.{1}; print(flush=True); sys.stdin.read(); {0}.cli.main()"

_TEXT = f"""\
Seconds from the moment when the last program has finished its imports to the first round:
{_DEVICES} device processes on loopback, with TLS. Devices that come first have waited for
{_HEAD_START_S:.0f} s."""


def measure(quick: bool, interpreters: Sequence[str] = (sys.executable,)) -> Topic:
    """Measure both orders of start with each interpreter's comlad."""
    rows = []
    for first in ("server", "devices"):
        runs = [[_seconds(each, first) for each in interpreters] for _ in range(1 if quick else 2)]
        for python, seconds in zip(interpreters, zip(*runs, strict=True), strict=True):
            label = f"{first} first" + f", {python}" * (len(interpreters) > 1)
            rows.append((label, median(seconds), max(seconds)))
    return Topic("Time to join", _TEXT, ("", "median, s", "longest, s"), rows)


def _seconds(python: str, first: str) -> float:
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        make_keys(Path(directory, "keys"), _DEVICES)
        Path(directory, "join.toml").write_text(_EXPERIMENT)

        def start(package: str, module: str, options: str) -> subprocess.Popen[str]:
            words = f"{options} --keys keys --log-level error".split()
            process = subprocess.Popen(
                [python, "-c", _HELD.format(package, module), *words],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                cwd=directory,
                env=process_environment() | {"GRPC_VERBOSITY": "NONE"},
                text=True,
            )
            stack.callback(stack.enter_context(process).kill)
            return process

        server = start(
            "comlad_server", "_server", f"--experiment join.toml --listen {address} --json"
        )
        devices = [
            start("comlad_device", "_client", f"--server {address} --device {device}")
            for device in range(_DEVICES)
        ]
        for process in (server, *devices):
            _read_until(process, "\n")
        if first == "server":
            _release([server])
            _read_until(server, '"listening"')
        else:
            _release(devices)
            time.sleep(_HEAD_START_S)
        begin = time.perf_counter()
        _release([server, *devices])
        _read_until(server, '"started"')
        return time.perf_counter() - begin


def _release(processes: Sequence[subprocess.Popen[str]]) -> None:
    for process in processes:
        assert process.stdin is not None
        process.stdin.close()


def _read_until(process: subprocess.Popen[str], text: str) -> None:
    assert process.stdout is not None
    if not any(text in line for line in process.stdout):
        raise RuntimeError(f"{process.args!r} has exited")


if __name__ == "__main__":
    print(measure(False, [str(Path(each).absolute()) for each in sys.argv[1:] or [sys.executable]]))
