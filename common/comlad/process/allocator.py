"""Process-wide settings of the garbage collector and glibc's malloc; only a `main` may use them."""

import atexit
import ctypes
import gc
from contextlib import suppress

# Parameters of mallopt. Once one is set, glibc no longer adapts the thresholds itself.
_TRIM_THRESHOLD = -1
_TOP_PAD = -2
_MMAP_THRESHOLD = -3
_ARENA_MAX = -8

# The largest block that malloc can keep for later. `comlad.process.memory` keeps larger ones.
MAX_KEPT_BYTES = 2**25


def skip_collection_at_exit() -> None:
    """Skip the garbage collection at exit, which takes 0.1 s or more."""
    atexit.register(gc.freeze)


def collect_less_often(connections: int) -> None:
    """Keep the garbage collector from scanning the long-lived objects of many connections.

    With its default threshold, it takes a tenth of the server's time while 1,000 devices join.
    """
    gc.freeze()
    threshold, _, _ = gc.get_threshold()  # of the youngest generation
    gc.set_threshold(max(threshold, 20 * connections))


def keep_freed_memory() -> None:
    """Keep freed arrays of up to 32 MiB for the next round.

    Otherwise the kernel maps and zeroes every message and vector again, which takes two thirds of
    the server's time per round with 13 dense updates of 431,080 float32 values.
    """
    _set(_MMAP_THRESHOLD, MAX_KEPT_BYTES)
    _set(_TRIM_THRESHOLD, 2**30)
    _set(_TOP_PAD, 2**26)


def return_freed_memory() -> None:
    """Return memory that was freed after imports to the operating system."""
    with suppress(AttributeError, OSError, TypeError):
        ctypes.CDLL(None).malloc_trim(0)


def share_freed_memory() -> None:
    """Share one heap among new threads; per-thread heaps cost 100 MB with four large replies."""
    _set(_ARENA_MAX, 1)


def _set(parameter: int, value: int) -> None:
    """Call mallopt; does nothing if the C library lacks it."""
    with suppress(AttributeError, OSError, TypeError):
        ctypes.CDLL(None).mallopt(parameter, value)
