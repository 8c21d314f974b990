"""End the descendants of a process that dies without cleaning up, as on SIGKILL (POSIX only).

The process marks its children with an environment variable, which their own children inherit, even
in a new session. A watchdog process waits for the end of a pipe that only the owner holds. It then
sends SIGTERM to the marked processes and their descendants, and SIGKILL after a grace period.

A descendant escapes only if it has both cleared its environment and lost its parent, or if it runs
as a different user. Linux's parent-death signal would reach only the direct children.
"""

import os
import secrets
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from typing import IO, TYPE_CHECKING

if TYPE_CHECKING:  # only the watchdog process needs it
    import psutil

_GRACE_S = 10.0  # between SIGTERM and SIGKILL, so that a server can write its checkpoint
_POLL_S = 0.1
# A shell waits for the end of the pipe, because it needs far less memory than Python.
_WAIT_SCRIPT = 'read -r line; exec "$@"'


@contextmanager
def watchdog() -> Iterator[dict[str, str]]:
    """Yield environment variables for the children that must end if this process dies in the block.

    Leaving the block ends only the watchdog: the caller stops its own children.
    """
    if not hasattr(os, "killpg"):
        yield {}
        return

    marker = f"COMLAD_WATCHDOG_{secrets.token_hex(8)}"
    command = [sys.executable, "-P", "-m", __name__, marker]
    if shell := shutil.which("sh"):
        command = [shell, "-c", _WAIT_SCRIPT, "sh", *command]

    pipes = _pipes_closed_in_forks()
    with subprocess.Popen(
        command,
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,  # it must survive a signal to the owner's process group
    ) as process:
        assert process.stdin is not None
        pipes.add(process.stdin)
        try:
            yield {marker: "1"}
        finally:
            process.kill()
            pipes.discard(process.stdin)


@cache
def _pipes_closed_in_forks() -> set[IO[bytes]]:
    """The pipes to the watchdogs, which a forked child would otherwise keep open."""
    pipes: set[IO[bytes]] = set()

    def close_all() -> None:
        while pipes:
            pipes.pop().close()

    os.register_at_fork(after_in_child=close_all)
    return pipes


def end_marked_processes(marker: str, grace_s: float = _GRACE_S) -> None:
    """Terminate the processes that have the variable `marker`, and their descendants."""
    import psutil

    processes = _running(marker, known=set())
    for process in processes:
        with suppress(psutil.Error):
            process.terminate()

    kill_at = time.monotonic() + grace_s
    unkillable: set[psutil.Process] = set()
    while processes := _running(marker, known=processes) - unkillable:
        if time.monotonic() >= kill_at:
            for process in processes:
                try:
                    process.kill()
                except psutil.Error:
                    unkillable.add(process)
        time.sleep(_POLL_S)


def _running(marker: str, known: "set[psutil.Process]") -> "set[psutil.Process]":
    """The running processes that are marked or `known`, and their descendants."""
    import psutil

    found = []
    children: dict[int, list[psutil.Process]] = {}  # by the parent's PID
    for process in psutil.process_iter(["environ", "ppid", "status"]):
        if process.info["status"] == psutil.STATUS_ZOMBIE:
            continue
        children.setdefault(process.info["ppid"], []).append(process)
        environment = process.info["environ"] or {}  # None if access is denied
        if process in known or marker in environment:
            found.append(process)

    for process in found:  # grows while it is traversed
        found.extend(children.pop(process.pid, ()))
    return set(found)


if __name__ == "__main__":
    sys.stdin.read()  # returns when the owner has died
    end_marked_processes(sys.argv[1])
