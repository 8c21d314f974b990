"""End the descendants of a process that dies without cleaning up, as on SIGKILL.

The owner, which is the process that uses `watchdog`, marks its children with an environment
variable. Their own children inherit the variable, even in a new session. A watchdog process reads
from a pipe that only the owner can write to, so the pipe closes when the owner dies. The watchdog
then sends SIGTERM to the marked processes and their descendants, and SIGKILL after a grace period.

A descendant escapes only if it has both cleared its environment and lost its parent, or if it runs
as a different user. Linux's parent-death signal is not used, because it would reach only the direct
children.
"""

import secrets
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from comlad.system.programs import (
    ADOPTS_ORPHANS,
    OWN_GROUP,
    closed_in_forks,
    kill_group,
    send_signal,
)

if TYPE_CHECKING:  # only the watchdog process needs it
    import psutil

# SIGKILL follows SIGTERM after this time, which lets a server write its checkpoint.
_GRACE_S = 10.0
_POLL_S = 0.1
# A watchdog usually sends its signals within this time after the death of its owner.
_WATCHDOG_START_S = 2.0
# A shell waits for the pipe to close and only then starts Python, which needs far more memory.
# It must survive the warning that a scheduler sends to all processes of a job.
_WAIT_SCRIPT = 'trap "" USR1 USR2; read -r line; exec "$@"'


@contextmanager
def watchdog(scratch: str | None = None) -> Iterator[dict[str, str]]:
    """Start a watchdog that ends the marked children if this process dies inside the block.

    Leaving the block ends only the watchdog, so the caller must stop its own children.

    Args:
        scratch: A temporary directory, which the watchdog deletes after ending the children.

    Yields:
        The environment variables that mark a child.
    """
    marker = new_marker()
    command = [sys.executable, "-P", "-m", __name__, marker]
    if scratch is not None:
        command.append(scratch)
    if shell := _posix_shell():
        # "sh" becomes the script's $0, and the Python command becomes its "$@".
        command = [shell, "-c", _WAIT_SCRIPT, "sh", *command]

    with subprocess.Popen(
        command,
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        **OWN_GROUP,  # it must survive a signal to the owner's process group
    ) as process:
        assert process.stdin is not None
        closed_in_forks().add(process.stdin)  # otherwise a child would hide its owner's death
        try:
            yield {marker: "1"}
        finally:
            kill_group(process.pid)
            closed_in_forks().discard(process.stdin)


def new_marker() -> str:
    """A unique name for an environment variable. It is in upper case, as Windows reports it."""
    return f"COMLAD_WATCHDOG_{secrets.token_hex(8).upper()}"


def _posix_shell() -> str | None:
    """The path of `sh`, if any. A port to Windows would rewrite paths and hide its children."""
    return None if sys.platform == "win32" else shutil.which("sh")


def end_marked_processes(marker: str, grace_s: float = _GRACE_S) -> None:
    """End the processes that have the environment variable `marker`, and their descendants.

    Each process gets SIGTERM, and then SIGKILL if it is still running after `grace_s` seconds.
    """
    import psutil

    processes = marked_processes(marker)
    # A server starts before its devices. It must stop first, or it may close rounds without them.
    for process in sorted(processes, key=lambda each: (_start_time(each), each.pid)):
        send_signal(process.pid, signal.SIGTERM)

    kill_at = time.monotonic() + grace_s
    unkillable: set[psutil.Process] = set()
    while True:
        processes = marked_processes(marker, known=processes) - unkillable
        if not processes:
            return
        if time.monotonic() >= kill_at:
            for process in processes:
                try:
                    process.kill()
                except psutil.Error:
                    unkillable.add(process)
        time.sleep(_POLL_S)


def end_children() -> None:
    """Send SIGTERM to this process's children, and SIGKILL to all descendants after a grace period.

    The other descendants get no SIGTERM from here, because their parent or a watchdog sends it.
    """
    import psutil

    descendants = psutil.Process().children(recursive=True)
    # A watchdog may be about to stop them, and a script should not get the signal twice.
    psutil.wait_procs(descendants, timeout=_WATCHDOG_START_S)

    # A server starts before its devices. It must stop first, or it may close rounds without them.
    for process in sorted(psutil.Process().children(), key=lambda process: process.pid):
        with suppress(psutil.Error):
            process.terminate()

    _, running = psutil.wait_procs(descendants, timeout=_GRACE_S)
    for process in running:
        with suppress(psutil.Error):
            process.kill()


def marked_processes(marker: str, known: Collection[psutil.Process] = ()) -> set[psutil.Process]:
    """The running processes that are `known` or have the variable `marker`, with descendants."""
    import psutil

    try:
        processes = list(psutil.process_iter(["create_time", "ppid", "status"]))
    except OSError:  # /proc is unavailable
        return set()

    matches = []
    children: dict[int, list[psutil.Process]] = {}  # maps a PID to the children of that process
    for process in processes:
        if process.info["status"] == psutil.STATUS_ZOMBIE:
            continue
        children.setdefault(process.info["ppid"], []).append(process)
        if process in known or _is_marked(process, marker):
            matches.append(process)

    # The list grows during this loop, which therefore reaches descendants at any depth.
    for process in matches:
        for child in children.pop(process.pid, ()):
            # Start times are compared only where necessary, because the clock can be set back.
            if ADOPTS_ORPHANS or _start_time(child) >= _start_time(process):
                matches.append(child)
    return set(matches)


def _is_marked(process: psutil.Process, marker: str) -> bool:
    import psutil

    with suppress(psutil.Error, OSError):  # one unreadable process must not hide the others
        return marker in process.environ()
    return False


def _start_time(process: psutil.Process) -> float:
    """The creation time of a process from `marked_processes`; 0 if access to it is denied."""
    return float(process.info["create_time"] or 0)


if __name__ == "__main__":
    sys.stdin.read()  # returns when the owner has died
    end_marked_processes(sys.argv[1])
    for directory in sys.argv[2:]:
        shutil.rmtree(directory, ignore_errors=True)
