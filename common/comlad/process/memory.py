"""Memory for large messages and vectors: a pool of reusable blocks, and spooling to files."""

import logging
import mmap
import os
import weakref
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any

import numpy as np
from numpy.typing import DTypeLike, NDArray

from comlad.process.allocator import MAX_KEPT_BYTES

logger = logging.getLogger(__name__)

# Extra room that lets a model and a message with a dense vector reuse each other's block.
_SLACK_BYTES = 2**16
# Copying a larger share of scattered values is slower than copying all of them.
_MAX_PATCHED_SHARE = 1 / 16

# The pool of blocks.
_unused: "list[_Block]" = []
_used: "dict[int, _Block]" = {}  # by the id of their vector

# Smaller buffers are not worth a file.
_MIN_SPOOLED_BYTES = 2**22
_spool: Path | None = None


def spool_to(directory: Path | None) -> None:
    """Keep large buffers in files in a directory, or in memory if None; may raise OSError."""
    global _spool  # noqa: PLW0603 (a setting of the process, like those of malloc)
    if directory is not None:
        _mapped_file(directory, size=1).close()  # fail now if the directory is unusable
    _spool = directory


def reserve(size: int) -> memoryview:
    """An uninitialized buffer for a message. A large one uses memory only as it is written."""
    if _spool is not None and size >= _MIN_SPOOLED_BYTES:
        try:
            return memoryview(_mapped_file(_spool, size))
        except OSError as error:  # a device must not be rejected for the server's full disk
            text = "could not spool %d bytes to %s, so they stay in memory: %s"
            logger.warning(text, size, _spool, error.strerror)
    return recycled(size, np.uint8).data


def recycled(length: int, dtype: DTypeLike) -> NDArray[Any]:
    """An uninitialized vector. A large one reuses the memory of a vector that has been freed.

    The kernel zeroes new memory, which takes longer than copying a message into it.
    """
    size = length * np.dtype(dtype).itemsize
    if size < MAX_KEPT_BYTES:
        return np.empty(length, dtype)
    return _take_block(size).lend(length, dtype)


def patched(vector: NDArray[Any], indices: NDArray[Any], values: NDArray[Any]) -> NDArray[Any]:
    """Copy a vector and replace its values at some indices. A large copy is read-only.

    In a chain of such copies, each reuses the memory of its grandparent once that has been freed.
    Only the values at the indices of the last two calls then have to be written.
    """
    if vector.nbytes < MAX_KEPT_BYTES:
        copy = vector.copy()
        copy[indices] = values
        return copy

    block = _take_block(vector.nbytes, successor=vector)
    outdated = block.changed if block.precedes(vector) else slice(None)
    copy = block.lend(len(vector), vector.dtype)
    copy[outdated] = vector[outdated]
    copy[indices] = values
    copy.flags.writeable = False

    # Record the difference, so that the next call can patch the block of `vector`.
    is_sparse = len(indices) <= _MAX_PATCHED_SHARE * len(vector)
    source_block = _used.get(id(vector))
    if is_sparse and not vector.flags.writeable and source_block is not None:
        source_block.successor = weakref.ref(copy)
        source_block.changed = indices.copy()
    return copy


@dataclass(slots=True, eq=False)
class _Block:
    """The memory of a large vector, whose `successor` differs from it only at `changed`."""

    memory: NDArray[np.uint8]
    successor: weakref.ref[NDArray[Any]] | None = None
    changed: NDArray[Any] | None = None

    def precedes(self, vector: NDArray[Any] | None) -> bool:
        """Return True if this block contains `vector`, except at the indices `changed`."""
        return vector is not None and self.successor is not None and self.successor() is vector

    def lend(self, length: int, dtype: DTypeLike) -> NDArray[Any]:
        """Create a vector in this block, which returns to the pool when its last view is freed."""
        self.successor = None
        self.changed = None
        # Without the memoryview, numpy would make views refer to the block instead of the vector.
        vector: NDArray[Any] = np.frombuffer(self.memory.data, dtype, length)
        key = id(vector)
        _used[key] = self

        finalizer = weakref.finalize(vector, lambda: _unused.append(_used.pop(key)))
        finalizer.atexit = False  # at exit, a thread may still read the vector
        return vector


def _take_block(size: int, successor: NDArray[Any] | None = None) -> _Block:
    """Take an unused or new block of this size, preferably the predecessor of a vector."""
    newest_first = _unused[::-1]
    fitting = [block for block in newest_first if 0 <= len(block.memory) - size <= 2 * _SLACK_BYTES]
    # The predecessor comes first. Blocks that may precede a different vector come last.
    fitting.sort(key=lambda block: (not block.precedes(successor), block.successor is not None))
    for block in fitting:
        with suppress(ValueError):  # another thread has taken it
            _unused.remove(block)
            return block

    _unused.clear()  # so that blocks of other sizes do not pile up
    return _Block(np.empty(size + _SLACK_BYTES, np.uint8))


def spooled(vector: NDArray[Any]) -> NDArray[Any]:
    """Move a large vector to a file if spooling is on; otherwise return it unchanged."""
    if _spool is None or vector.nbytes < _MIN_SPOOLED_BYTES:
        return vector
    if _file_of(vector) is not None:
        release(vector)
        return vector

    # Copy in parts, so that the whole copy is never in memory.
    copy = np.frombuffer(reserve(vector.nbytes), vector.dtype)
    for start in range(0, len(vector), _MIN_SPOOLED_BYTES):
        part = slice(start, start + _MIN_SPOOLED_BYTES)
        copy[part] = vector[part]
        release(copy)
    return copy


def release(view: NDArray[Any] | memoryview) -> None:
    """Let the kernel evict the pages of a spooled view. Its contents remain in the file."""
    if _spool is None:
        return
    file = _file_of(view)
    if file is not None:
        file.madvise(mmap.MADV_DONTNEED)


def _file_of(view: object) -> mmap.mmap | None:
    """The mapped file behind a view; None if the view is in ordinary memory."""
    while isinstance(view, np.ndarray | memoryview):
        view = view.base if isinstance(view, np.ndarray) else view.obj
    return view if isinstance(view, mmap.mmap) else None


def _mapped_file(directory: Path, size: int) -> mmap.mmap:
    if not hasattr(os, "posix_fallocate"):
        raise OSError("spooling requires Linux")
    with TemporaryFile(dir=directory) as file:
        # Otherwise a write to the mapping on a full disk would kill the process.
        os.posix_fallocate(file.fileno(), 0, size)
        return mmap.mmap(file.fileno(), size)
