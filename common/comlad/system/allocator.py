"""Tune Python's garbage collector and glibc's malloc, and move memory to files.

The settings affect the whole process, so only a program's `main` function may change them.
"""

import atexit
import ctypes
import gc
import mmap
import os
import sys
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryFile

from comlad.errors import ConfigError

# These are the parameter numbers of `mallopt`, from malloc.h. Once a threshold is set explicitly,
# glibc no longer adapts the thresholds itself.
_TRIM_THRESHOLD = -1
_TOP_PAD = -2
_MMAP_THRESHOLD = -3
_ARENA_MAX = -8

# malloc can keep a freed block of up to this size for reuse. `comlad.arrays.memory` has a pool for
# larger blocks.
MAX_KEPT_BYTES = 2**25


def skip_collection_at_exit() -> None:
    """Skip the garbage collection at exit, which takes 0.1 s or more."""
    atexit.register(_freeze_at_exit)


def _freeze_at_exit() -> None:
    # PyTorch's CUDA build imports Triton, which reports its uncollected objects as leaks.
    if "triton" in sys.modules:
        gc.unfreeze()
    else:
        gc.freeze()


def collect_less_often(connections: int) -> None:
    """Keep the garbage collector from scanning the long-lived objects of many connections.

    With its default threshold, the collector takes a tenth of the server's time while 1,000 devices
    join. `connections` is the expected number of connections, with which the threshold grows.
    """
    gc.freeze()
    threshold, _, _ = gc.get_threshold()  # the first value is for the youngest generation
    gc.set_threshold(max(threshold, 20 * connections))


def keep_freed_memory() -> None:
    """Keep freed arrays of up to 32 MiB for the next round.

    Otherwise the kernel maps and zeroes every message and vector again, at a cost that
    `python -m benchmarks --only memory-reuse` measures.
    """
    _mallopt(_MMAP_THRESHOLD, MAX_KEPT_BYTES)  # take smaller blocks from the heap
    _mallopt(_TRIM_THRESHOLD, 2**30)  # shrink the heap only if 1 GiB is free at its end
    _mallopt(_TOP_PAD, 2**26)  # add 64 MiB of spare room whenever the heap grows


def return_freed_memory() -> None:
    """Return free heap memory, such as the memory that imports freed, to the operating system."""
    with suppress(AttributeError, OSError, TypeError):
        ctypes.CDLL(None).malloc_trim(0)


def share_freed_memory() -> None:
    """Make new threads share one heap, so that they reuse each other's freed memory.

    With four large replies, a separate heap for each thread costs another 100 MB.
    """
    _mallopt(_ARENA_MAX, 1)


def _mallopt(parameter: int, value: int) -> None:
    """Call mallopt; does nothing if the C library lacks it."""
    with suppress(AttributeError, OSError, TypeError):
        ctypes.CDLL(None).mallopt(parameter, value)


def map_temporary_file(directory: Path, size: int) -> mmap.mmap:
    """Map a new file of `size` bytes that has no name; raises OSError or ConfigError."""
    if not hasattr(os, "posix_fallocate"):
        message = "--spool requires Linux; remove it, and use a compressor to save memory"
        raise ConfigError(message, key="--spool", code="unavailable")
    with TemporaryFile(dir=directory) as file:
        # Otherwise a write to the mapping on a full disk would kill the process.
        os.posix_fallocate(file.fileno(), 0, size)
        return mmap.mmap(file.fileno(), size)


def drop_pages(file: mmap.mmap, *start_and_length: int) -> None:
    """Remove the pages of a mapped file from memory until they are read again, if possible."""
    with suppress(AttributeError, OSError):
        file.madvise(mmap.MADV_DONTNEED, *start_and_length)
