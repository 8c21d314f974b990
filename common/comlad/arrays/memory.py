"""Allocate memory for large messages and vectors.

Large vectors come from a pool of reusable blocks, because fresh memory from the kernel is slow.
They can also be *spooled*: stored in a memory-mapped temporary file, whose pages the kernel can
evict when memory is scarce.
"""

import logging
import mmap
import weakref
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast

import numpy as np
from numpy.typing import DTypeLike, NDArray

from comlad.arrays.blocks import blocks
from comlad.errors import Notice, log_notice
from comlad.system.allocator import MAX_KEPT_BYTES, drop_pages, map_temporary_file

logger = logging.getLogger(__name__)


# A block has this much extra room, so that the same block can hold either a model or a message that
# contains a dense vector and a header.
_SLACK_BYTES = 2**16

# These blocks are free for reuse, with the most recently freed one last.
_free_blocks: list[_Block] = []
# Maps the `id` of each live vector to the block that stores it.
_lent_blocks: dict[int, _Block] = {}

# Smaller buffers are not worth a file.
_MIN_SPOOLED_BYTES = 2**22
_spool_directory: Path | None = None


def spool_to(directory: Path | None) -> None:
    """Spool large buffers to files in a directory from now on. None turns spooling off.

    Raises:
        ConfigError: The system does not support spooling.
        OSError: The directory is unusable.
    """
    global _spool_directory  # noqa: PLW0603 (a setting of the process, like those of malloc)
    if directory is not None:
        map_temporary_file(directory, size=1).close()  # fail now if the directory is unusable
    _spool_directory = directory


def reserve(size: int) -> memoryview:
    """Allocate an uninitialized buffer of `size` bytes for a message.

    A large buffer is spooled if spooling is on. New memory is occupied only as it is written.

    Warns:
        spool-failed: The server could not write a large message to disk, and keeps it in memory.
            Fix: Free some disk space, or pass a different directory as --spool.
    """
    if _spool_directory is not None and size >= _MIN_SPOOLED_BYTES:
        try:
            return memoryview(map_temporary_file(_spool_directory, size))
        except OSError as error:  # a device must not be rejected for the server's full disk
            notice = Notice(
                "spool-failed",
                f"could not spool {size} bytes to {_spool_directory}, so they stay in memory: "
                f"{error.strerror}",
            )
            log_notice(logger, notice)
    return recycled(size, np.uint8).data


def recycled(length: int, dtype: DTypeLike) -> NDArray[Any]:
    """An uninitialized vector. A large one reuses the memory of a vector that has been freed.

    The kernel zeroes new memory, which takes longer than copying a message into it.
    """
    size = length * np.dtype(dtype).itemsize
    if size < MAX_KEPT_BYTES:
        return np.empty(length, dtype)
    return _take_block(size).lend(length, dtype)


def empty_pool() -> None:
    """Return the memory of the freed vectors to the system."""
    _free_blocks.clear()


def patched(vector: NDArray[Any], indices: NDArray[Any], values: NDArray[Any]) -> NDArray[Any]:
    """Copy a vector and replace its values at some indices. A large copy is read-only.

    Args:
        vector: The vector to copy, which is not modified.
        indices: The positions to replace, shape (k,).
        values: The new values at these positions, shape (k,).
    """
    is_pooled = is_large(vector.size, vector.dtype)
    copy = pooled(vector) if is_pooled else vector.copy()
    copy[indices] = values
    copy.flags.writeable = not is_pooled
    return copy


def is_large(length: int, dtype: DTypeLike) -> bool:
    """Return True if vectors of this size come from the pool, because copies of them matter."""
    return length * np.dtype(dtype).itemsize >= MAX_KEPT_BYTES


def pooled(vector: NDArray[Any]) -> NDArray[Any]:
    """Copy a large vector into the pool, so that `take_over` can later reuse its memory."""
    if vector.nbytes < MAX_KEPT_BYTES:
        return vector
    copy = recycled(len(vector), vector.dtype)
    copy[:] = vector
    return copy


def take_over(holder: list[NDArray[Any]]) -> bool:
    """Make the vector `holder[0]` writable if it is from the pool, and nothing else refers to it.

    Returns:
        True if the caller may now modify `holder[0]`. In either case, it has the same values.
    """
    block = _lent_blocks.get(id(holder[0]))
    if block is None:
        return False
    length = len(holder[0])
    dtype = holder[0].dtype

    # Drop the reference, and see whether the vector survives. Every view of it keeps it alive.
    block.end_loan(holder[0])
    survivor = weakref.ref(holder.pop())()
    if survivor is not None:
        holder.append(block.start_loan(survivor))
        return False
    holder.append(block.lend(length, dtype))
    return True


@dataclass(slots=True, eq=False)
class _Block:
    """The memory of one large vector.

    Attributes:
        memory: The bytes of the block.
        loan: The finalizer that returns the block to the pool.
    """

    memory: NDArray[np.uint8]
    loan: Any = None

    def lend(self, length: int, dtype: DTypeLike) -> NDArray[Any]:
        """Create a vector in this block. The block returns to the pool when the vector is freed."""
        # `.data` is a memoryview. With the array itself, numpy's views of the vector would refer
        # directly to the block, and would not keep the vector alive.
        vector: NDArray[Any] = np.frombuffer(self.memory.data, dtype, length)
        return self.start_loan(vector)

    def start_loan(self, vector: NDArray[Any]) -> NDArray[Any]:
        """Return the block to the pool once this vector is freed."""
        key = id(vector)
        _lent_blocks[key] = self
        self.loan = weakref.finalize(vector, lambda: _free_blocks.append(_lent_blocks.pop(key)))
        self.loan.atexit = False  # at exit, a thread may still read the vector
        return vector

    def end_loan(self, vector: NDArray[Any]) -> None:
        """Keep the block out of the pool, even if this vector is freed."""
        self.loan.detach()
        del _lent_blocks[id(vector)]


def _take_block(size: int) -> _Block:
    """Take a block for `size` bytes from the pool, or allocate one if none fits."""
    newest_first = _free_blocks[::-1]
    fitting = [block for block in newest_first if 0 <= len(block.memory) - size <= 2 * _SLACK_BYTES]
    for block in fitting:
        with suppress(ValueError):  # another thread has taken it
            _free_blocks.remove(block)
            return block

    _free_blocks.clear()  # so that blocks of other sizes do not pile up
    return _Block(np.empty(size + _SLACK_BYTES, np.uint8))


def spooled(vector: NDArray[Any]) -> NDArray[Any]:
    """Move a large vector to a file if spooling is on; otherwise return it unchanged."""
    if _spool_directory is None or vector.nbytes < _MIN_SPOOLED_BYTES:
        return vector
    if _file_of(vector) is not None:
        release(vector)
        return vector

    # Copy in parts, so that the whole copy is never in memory.
    copy = np.frombuffer(reserve(vector.nbytes), vector.dtype)
    for part in blocks(len(vector), _MIN_SPOOLED_BYTES):
        copy[part] = vector[part]
        release(copy)
    return copy


def release(view: NDArray[Any] | memoryview) -> None:
    """Let the kernel evict the pages of a spooled view. Its contents remain in the file."""
    if _spool_directory is None:
        return
    file = _file_of(view)
    if file is not None:
        drop_pages(file)


def load_mapped(path: Path) -> NDArray[Any]:
    """Map a .npy file read-only, or read it into memory if its file system cannot map files."""
    with suppress(OSError):
        mapped: NDArray[Any] = np.load(path, mmap_mode="r")
        return mapped

    copy: NDArray[Any] = np.load(path)
    copy.flags.writeable = False
    return copy


def _file_of(view: object) -> mmap.mmap | None:
    """The mapped file behind a view; None if the view is in ordinary memory."""
    while isinstance(view, np.ndarray | memoryview):
        view = view.base if isinstance(view, np.ndarray) else view.obj
    return view if isinstance(view, mmap.mmap) else None


def read_only[T](array: T) -> T:
    """Return a read-only view of an array. Any other object is returned as it is."""
    if not isinstance(array, np.ndarray):
        return array
    view = array.view()
    view.flags.writeable = False
    return cast("T", view)
