"""Choose the processes of a script's command that must be sent a signal.

The command may be a wrapper, such as a shell script or torchrun, around the process that trains. A
shell passes on no signal, and torchrun passes on SIGTERM but dies of SIGUSR1. A signal therefore
travels down the process tree, and stops at the first program that has a handler for it. That
program is responsible for its own children, such as torchrun's ranks or a DataLoader's workers. A
shell's handler does not count, because the shell delays it until its current command has ended.
"""

import signal
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path

import psutil

from comlad.system.programs import send_signal

_SHELLS = {"ash", "bash", "busybox", "csh", "dash", "fish", "ksh", "sh", "tcsh", "zsh"}


def termination_targets(processes: Collection[psutil.Process], number: int) -> list[psutil.Process]:
    """The processes that handle a signal or are not below one that does, parents first."""
    return [process for process, _ in _descend(processes, number)]


def warning_targets(processes: Collection[psutil.Process], number: int) -> list[psutil.Process]:
    """The topmost processes that handle a signal. Any other process would die of it."""
    return [process for process, has_handler in _descend(processes, number) if has_handler]


def is_ignored(process: psutil.Process, number: int) -> bool:
    """Return True if a process ignores a signal, as a shell's background jobs ignore SIGINT."""
    return bool(_in_signal_mask(process, "SigIgn", number))


def _descend(
    processes: Collection[psutil.Process], number: int
) -> Iterator[tuple[psutil.Process, bool]]:
    """Yield each process that a signal reaches, and whether it has a handler for the signal."""
    parents = {}
    for process in processes:
        with suppress(psutil.Error):
            parents[process] = process.ppid()

    pids = {process.pid for process in parents}
    reached = [process for process, parent in parents.items() if parent not in pids]
    for process in reached:  # the list grows during this loop
        has_handler = _has_handler(process, number)
        yield process, has_handler
        if not has_handler:
            reached += [child for child, parent in parents.items() if parent == process.pid]


def _has_handler(process: psutil.Process, number: int) -> bool:
    with suppress(psutil.Error, OSError):
        if Path(process.exe()).name in _SHELLS:
            return False

    is_caught = _in_signal_mask(process, "SigCgt", number)
    if is_caught is None:  # only Linux shows the handlers
        return True
    # A program that uses `sigwait` blocks the signal instead of catching it.
    return is_caught or bool(_in_signal_mask(process, "SigBlk", number))


def _in_signal_mask(process: psutil.Process, mask: str, number: int) -> bool | None:
    """Look up a signal in one of the masks of /proc/PID/status; None if that is unavailable."""
    with suppress(OSError):
        for line in Path(f"/proc/{process.pid}/status").read_bytes().splitlines():
            name, _, bits = line.partition(b":")
            if name == mask.encode():
                return bool(int(bits, 16) & (1 << (number - 1)))
    return None


def send(process: psutil.Process, number: signal.Signals) -> None:
    """Send a signal, unless the process has exited in the meantime."""
    if is_running(process):  # otherwise a new process may have its PID
        send_signal(process.pid, number)


def is_running(process: psutil.Process) -> bool:
    """Return False once a process has exited, even if nobody has collected its status."""
    with suppress(psutil.Error):
        return bool(process.is_running() and process.status() != psutil.STATUS_ZOMBIE)
    return False
