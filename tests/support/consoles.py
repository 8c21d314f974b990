"""Run Python as a user's terminal would, and press Ctrl-C in that terminal, on every system."""

import ctypes
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from comlad.system.programs import kill_family
from support.cluster import PATIENCE_S

# Only a process that is attached to a console can send Ctrl-C to it.
_PRESS_ON_WINDOWS = """
import ctypes, sys
kernel = ctypes.windll.kernel32
kernel.FreeConsole()
assert kernel.AttachConsole(int(sys.argv[1]))
kernel.SetConsoleCtrlHandler(None, True)  # this process ignores it
assert kernel.GenerateConsoleCtrlEvent(0, 0)
"""
_ENCODING = "cp1252"  # that of a pipe on many Windows systems


@contextmanager
def started(*arguments: str, **variables: str) -> Iterator[subprocess.Popen[str]]:
    """Start Python with its own console or session, and kill it after the block."""
    options: dict[str, Any] = {"start_new_session": True}
    if sys.platform == "win32":
        # Children would inherit it if this process ignored Ctrl-C, as it may in CI.
        ctypes.windll.kernel32.SetConsoleCtrlHandler(None, False)
        options = {"creationflags": subprocess.CREATE_NO_WINDOW}

    with subprocess.Popen(
        [sys.executable, *arguments],
        env=os.environ | {"PYTHONIOENCODING": _ENCODING} | variables,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        encoding=_ENCODING,
        errors="replace",
        **options,
    ) as process:
        try:
            yield process
        finally:
            if process.poll() is None:
                kill_family(process.pid)


def output_of(process: subprocess.Popen[str], status: int = 0) -> str:
    """Wait for a process, check its exit status, and return its stdout and stderr."""
    output = process.communicate(timeout=5 * PATIENCE_S)[0]
    assert process.returncode == status, output
    assert "Traceback" not in output, output
    return output


def python(*arguments: str, status: int = 0) -> str:
    with started(*arguments) as process:
        return output_of(process, status)


def press_ctrl_c(process: subprocess.Popen[str]) -> None:
    """Send Ctrl-C to all processes that it would reach in the terminal of a `started` process."""
    if sys.platform == "win32":
        subprocess.run([sys.executable, "-c", _PRESS_ON_WINDOWS, str(process.pid)], check=True)
    else:
        os.killpg(process.pid, signal.SIGINT)
