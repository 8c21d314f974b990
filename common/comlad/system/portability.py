"""Operations that some systems lack, such as Windows, sandboxes and network file systems."""

import errno
import io
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from comlad.errors import ConfigError

PAGE_BYTES = 4096  # the alignment that direct I/O requires on most disks

# The ways in which a file system or a sandbox refuses an operation that it does not offer.
_UNSUPPORTED = {
    errno.EACCES,
    errno.EINVAL,
    errno.ENOSYS,
    errno.ENOTSUP,
    errno.EOPNOTSUPP,
    errno.EPERM,
}


def require_posix(feature: str, fix: str) -> None:
    """Raise ConfigError on Windows. The message names the `feature`, and ends with the `fix`."""
    if os.name != "posix":
        message = f"{feature} requires Linux, macOS or WSL; {fix}"
        raise ConfigError(message, code="unavailable")


@contextmanager
def if_supported() -> Iterator[None]:
    """Skip the rest of the block if the system does not offer one of its operations.

    Other errors, such as those of a full or broken disk, are raised.
    """
    try:
        yield
    except OSError as error:
        if error.errno not in _UNSUPPORTED:
            raise


def sync_file(descriptor: int) -> None:
    """Flush a file to disk, if its file system can do that."""
    with if_supported():
        os.fsync(descriptor)


def sync_directory(directory: Path) -> None:
    """Flush the entries of a directory to disk, if its file system can do that."""
    if not hasattr(os, "O_DIRECTORY"):
        return
    with if_supported():
        descriptor = os.open(directory, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)


def write_uncached(file: BinaryIO, data: memoryview) -> None:
    """Write bytes to a named file, without copying their whole pages to the page cache.

    That needs Linux, a file system with direct I/O, and a position in the file that equals the
    address of the bytes modulo `PAGE_BYTES`. Otherwise this is an ordinary write.
    """
    start = file.tell()
    written = file.write(data[: -start % PAGE_BYTES])
    file.flush()
    end_of_pages = len(data) - (len(data) - written) % PAGE_BYTES

    if hasattr(os, "O_DIRECT"):
        with if_supported(), io.FileIO(os.open(file.name, os.O_WRONLY | os.O_DIRECT), "w") as raw:
            while written < end_of_pages:  # Linux writes at most 2 GB at a time
                written += os.pwrite(raw.fileno(), data[written:end_of_pages], start + written)
    file.seek(start + written)
    file.write(data[written:])


def has_graphical_browser() -> bool:
    """Return False on a Linux machine that has neither a display nor a chosen browser."""
    names = ("BROWSER", "DISPLAY", "WAYLAND_DISPLAY")
    return sys.platform in ("darwin", "win32") or any(os.environ.get(name) for name in names)


def escape_unencodable_output() -> None:
    """Escape characters such as ε if stdout cannot encode them, as in a pipe on Windows."""
    if not isinstance(sys.stdout, io.TextIOWrapper):
        return
    # "surrogateescape", the default on Windows, raises an error for every other character too.
    can_fail = sys.stdout.errors == "surrogateescape" and sys.stdout.encoding != "utf-8"
    if can_fail or sys.stdout.errors == "strict":
        sys.stdout.reconfigure(errors="backslashreplace")
