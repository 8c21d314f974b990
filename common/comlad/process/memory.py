"""Memory for large messages and vectors, which is used again or kept in files."""

import logging
import mmap
import os
import weakref
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import DTypeLike, NDArray

from comlad.process.allocator import MAX_KEPT_BYTES

__all__ = [
    "Patch",
    "UndoLog",
    "patched",
    "recycled",
    "release",
    "reserve",
    "spool_to",
    "spooled",
]

logger = logging.getLogger(__name__)

# Returns a vector with other values at some indices: `patched`, or that of an `UndoLog`.
Patch = Callable[[NDArray[Any], NDArray[Any], NDArray[Any]], NDArray[Any]]

# So that a model and a message with a dense vector can take each other's block.
_SLACK_BYTES = 2**16
# To copy a larger share of scattered numbers takes longer than to copy all.
_MAX_PATCHED_SHARE = 1 / 16
_unused: "list[_Block]" = []
_used: "dict[int, _Block]" = {}  # by the id of their vector

# Smaller buffers are not worth a file.
_MIN_SPOOLED_BYTES = 2**22
_spool: Path | None = None


def spool_to(directory: Path | None) -> None:
    """Keep the large buffers of this process in nameless files of a directory; None: in memory.

    Raises:
        OSError: No file can be made there.
    """
    global _spool  # noqa: PLW0603 (a setting of the process, like those of malloc)
    if directory is not None:
        _mapped_file(directory, 1).close()
    _spool = directory


def reserve(size: int) -> memoryview:
    """A buffer for a message, not cleared. A large one takes memory only as it is written."""
    if _spool is not None and size >= _MIN_SPOOLED_BYTES:
        try:
            return memoryview(_mapped_file(_spool, size))
        except OSError as error:  # a device must not be rejected for the server's full disk
            logger.warning("%d bytes stay in memory: %s: %s", size, _spool, error.strerror)
    return recycled(size, np.uint8).data


def recycled(length: int, dtype: DTypeLike) -> NDArray[Any]:
    """An empty vector; a large one takes the memory of an earlier one of which no view is left.

    The system clears new memory, which takes longer than to copy a message into it.
    """
    if length * np.dtype(dtype).itemsize < MAX_KEPT_BYTES:
        return np.empty(length, dtype)
    return _take_block(length * np.dtype(dtype).itemsize).lend(length, dtype)


def patched(vector: NDArray[Any], indices: NDArray[Any], values: NDArray[Any]) -> NDArray[Any]:
    """A copy of a vector with other values at some indices; a large one is read-only.

    In a series of such copies, each takes the memory of the one before the last, if no view of that
    is left. Only the numbers at the indices of the last two calls are written then.
    """
    if vector.nbytes < MAX_KEPT_BYTES:
        copy = vector.copy()
        copy[indices] = values
        return copy
    block = _take_block(vector.nbytes, vector)
    outdated = block.changed if block.precedes(vector) else slice(None)
    copy = block.lend(len(vector), vector.dtype)
    copy[outdated] = vector[outdated]
    copy[indices] = values
    copy.flags.writeable = False
    is_worth_it = len(indices) <= _MAX_PATCHED_SHARE * len(vector)
    if is_worth_it and not vector.flags.writeable and (own := _used.get(id(vector))):
        own.successor, own.changed = weakref.ref(copy), indices.copy()
    return copy


class UndoLog:
    """Changes vectors in place, each at most once, and keeps the values that it overwrites."""

    def __init__(self) -> None:
        self._entries: list[tuple[NDArray[Any], NDArray[Any], NDArray[Any]]] = []

    def patch(
        self, vector: NDArray[Any], indices: NDArray[Any], values: NDArray[Any]
    ) -> NDArray[Any]:
        """The vector itself with other values at some indices.

        A read-only vector is copied by `patched`, which has made it and has a block for the copy.
        """
        if not vector.flags.writeable:
            return patched(vector, indices, values)
        self._entries.append((vector, indices, vector[indices]))
        vector[indices] = values
        return vector

    def restored(self, vector: NDArray[Any]) -> NDArray[Any]:
        """A copy of the vector as it was before `patch`; the vector itself if it is unchanged."""
        return next((patched(*entry) for entry in self._entries if entry[0] is vector), vector)


@dataclass(slots=True, eq=False)
class _Block:
    """The memory of a large vector, whose `successor` differs from it only at `changed`."""

    memory: NDArray[np.uint8]
    successor: weakref.ref[NDArray[Any]] | None = None
    changed: NDArray[Any] | None = None

    def precedes(self, vector: NDArray[Any] | None) -> bool:
        return vector is not None and self.successor is not None and self.successor() is vector

    def lend(self, length: int, dtype: DTypeLike) -> NDArray[Any]:
        """A vector in this memory, which is unused again when the last view of it is gone."""
        self.successor = self.changed = None
        # Through a memoryview, or numpy would let views refer to the block and not to the vector.
        vector: NDArray[Any] = np.frombuffer(self.memory.data, dtype, length)
        _used[key := id(vector)] = self
        # Not at exit, when a thread may still read the vector.
        weakref.finalize(vector, lambda: _unused.append(_used.pop(key))).atexit = False
        return vector


def _take_block(size: int, successor: NDArray[Any] | None = None) -> _Block:
    """An unused or new block for so many bytes; if possible, the one that precedes a vector."""
    fitting = [each for each in _unused[::-1] if 0 <= len(each.memory) - size <= 2 * _SLACK_BYTES]
    fitting.sort(key=lambda each: (not each.precedes(successor), each.successor is not None))
    for block in fitting:
        with suppress(ValueError):  # another thread has taken it
            _unused.remove(block)
            return block
    _unused.clear()  # so that blocks of other sizes do not pile up
    return _Block(np.empty(size + _SLACK_BYTES, np.uint8))


def spooled(vector: NDArray[Any]) -> NDArray[Any]:
    """The vector, or after `spool_to` a large one's copy in a file."""
    if _spool is None or vector.nbytes < _MIN_SPOOLED_BYTES:
        return vector
    if _file_of(vector) is None:
        copy = np.frombuffer(reserve(vector.nbytes), vector.dtype)
        for start in range(0, len(vector), _MIN_SPOOLED_BYTES):
            part = slice(start, start + _MIN_SPOOLED_BYTES)
            copy[part] = vector[part]
            release(copy)
        return copy
    release(vector)
    return vector


def release(view: NDArray[Any] | memoryview) -> None:
    """Leave the pages of a view's file, if it has one, to the system; its contents stay."""
    if _spool is not None and (file := _file_of(view)) is not None:
        file.madvise(mmap.MADV_DONTNEED)


def _file_of(view: object) -> mmap.mmap | None:
    while isinstance(view, np.ndarray | memoryview):
        view = view.base if isinstance(view, np.ndarray) else view.obj
    return view if isinstance(view, mmap.mmap) else None


def _mapped_file(directory: Path, size: int) -> mmap.mmap:
    from tempfile import TemporaryFile  # only a server spools

    if not hasattr(os, "posix_fallocate"):
        raise OSError("needs Linux")
    with TemporaryFile(dir=directory) as file:
        # Otherwise a write to the mapping on a full disk would kill the process.
        os.posix_fallocate(file.fileno(), 0, size)
        return mmap.mmap(file.fileno(), size)
