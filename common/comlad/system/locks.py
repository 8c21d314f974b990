"""Lock a file or a directory for one process, and find out whether a file is locked.

A lock ends with its process, even after SIGKILL. On Linux it consists of two kernel locks:

- `flock` also works for directories and on other systems, but can only be tested by taking it.
- An open file description (OFD) lock can be tested without taking it, and without write access.
  The test also sees the locks of other containers.
"""

import logging
import os
import struct
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

from comlad.errors import Notice, log_notice
from comlad.system.programs import closed_in_forks

logger = logging.getLogger(__name__)

# From include/uapi/asm-generic/fcntl.h; not every build of Python exports them.
_F_OFD_GETLK = 36
_F_OFD_SETLK = 37
# The struct flock of Linux: type, whence, start, length and PID. Zeros select the whole file.
_FLOCK_LAYOUT = struct.Struct("hhqqi0q")


class LocksUnavailableError(OSError):
    """The file system has no locks, like NFS without its lock service."""


def lock(path: Path) -> ExitStack:
    """Lock an existing directory or writable file until the result is closed.

    Child processes do not inherit the lock.

    Raises:
        BlockingIOError: The path is already locked, possibly by this process.
        LocksUnavailableError: The file system has no locks.
    """
    try:
        import fcntl  # noqa: F401 (only tests whether the system has it)
    except ImportError:
        return _lock_separate_file(path)

    with ExitStack() as stack:
        # An OFD lock needs a writable descriptor, and on NFS so does flock.
        descriptor = os.open(path, os.O_RDONLY if path.is_dir() else os.O_RDWR)
        stack.callback(os.close, descriptor)
        _lock_descriptor(descriptor)
        held = stack.pop_all()
    # A lock lasts until its last descriptor closes. A worker that outlived its parent, such as one
    # of a DataLoader, would otherwise keep a killed run locked.
    closed_in_forks().add(held)
    return held


def lock_if_supported(path: Path) -> ExitStack:
    """Like `lock`, but only warns if the file system has no locks.

    Warns:
        lock-unavailable: The file system has no locks, so comlad cannot keep a second process out
            of a directory.
            Fix: Make sure that only one process writes to it, or use a local disk.
    """
    try:
        return lock(path)
    except LocksUnavailableError as error:
        notice = Notice(
            "lock-unavailable",
            f"cannot lock {path} ({error.strerror}); make sure that no second process writes to it",
        )
        log_notice(logger, notice)
        return ExitStack()


def is_locked(file: Path) -> bool | None:
    """Return True if a process has locked the file, and None if this system cannot tell.

    The call needs only read access. It never waits, and never keeps a process from locking.

    Raises:
        OSError: The file cannot be opened.
    """
    if sys.platform != "linux":
        return None
    with file.open("rb", buffering=0) as stream, suppress(ImportError, OSError):
        import fcntl

        # Only a write lock conflicts with a read lock, so the locks of readers do not count.
        query = _FLOCK_LAYOUT.pack(fcntl.F_RDLCK, 0, 0, 0, 0)
        conflict, *_ = _FLOCK_LAYOUT.unpack(fcntl.fcntl(stream, _F_OFD_GETLK, query))
        return bool(conflict != fcntl.F_UNLCK)
    return None


def _lock_descriptor(descriptor: int) -> None:
    """Take both kernel locks. Either one is enough to keep other processes out."""
    import fcntl

    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise
    except OSError as error:
        if not _take_ofd_lock(descriptor):
            raise LocksUnavailableError(error.errno, error.strerror) from error
    else:
        # On a file system that has only one kind of lock, the two may conflict with each other.
        with suppress(BlockingIOError):
            _take_ofd_lock(descriptor)


def _take_ofd_lock(descriptor: int) -> bool:
    """Return False if OFD locks are unavailable; raises BlockingIOError if the file is locked."""
    import fcntl

    if sys.platform != "linux":
        return False
    try:
        fcntl.fcntl(descriptor, _F_OFD_SETLK, _FLOCK_LAYOUT.pack(fcntl.F_WRLCK, 0, 0, 0, 0))
    except BlockingIOError:
        raise
    except OSError:
        return False
    return True


def _lock_separate_file(path: Path) -> ExitStack:
    """Lock PATH.lock instead of the path, because a lock on Windows also blocks readers."""
    from filelock import FileLock, Timeout

    stack = ExitStack()
    try:
        stack.enter_context(FileLock(f"{path.resolve()}.lock", timeout=0, thread_local=False))
    except Timeout as error:
        raise BlockingIOError(str(error)) from error
    return stack
