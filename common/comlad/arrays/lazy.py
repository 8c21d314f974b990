"""Lazy vectors: long vectors that are computed one block at a time, whenever they are read.

A device describes its start model, its update and its next error-feedback state as lazy vectors.
Each flows block by block to its destination: shared memory, the compressor or a file. None of them
therefore occupies memory of its own.

Every coordinate is computed independently, so the size of the blocks never changes a result.
"""

import mmap
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any, cast

import numpy as np
from numpy.typing import NDArray

from comlad.arrays.blocks import blocks
from comlad.system.allocator import drop_pages

# This size keeps the operands in the CPU cache, and makes Python's overhead per block negligible.
_BLOCK_VALUES = 2**17
# The pages of a mapped file are unmapped whenever a reader has passed this many bytes.
_WINDOW_BYTES = 2**22


@dataclass(frozen=True, slots=True, eq=False)
class LazyVector:
    """A vector whose values are computed when they are indexed.

    Args:
        length: The number of coordinates.
        dtype: The type of the values.
        compute: Returns the values of a block. The result may be a view of an input, so it must not
            be modified. The inputs must not change while the vector is in use.
    """

    length: int
    dtype: np.dtype[Any]
    compute: Callable[[slice], NDArray[Any]]

    @classmethod
    def of(cls, vector: NDArray[Any]) -> LazyVector:
        """Read an array in blocks. If it maps a file, the pages do not stay in memory."""
        file = _read_only_file(vector)
        if file is None:
            return cls(len(vector), vector.dtype, vector.__getitem__)
        return cls(len(vector), vector.dtype, partial(_read_mapped, vector, file))

    def __len__(self) -> int:
        return self.length

    def __getitem__(self, key: slice | NDArray[Any]) -> NDArray[Any]:
        """The values of consecutive coordinates, or those at an array of ascending indices."""
        if isinstance(key, slice):
            start, stop, _ = key.indices(self.length)
            return self.compute(slice(start, stop))

        selected = np.empty(len(key), self.dtype)
        for block, values in self.blocks():
            inside = indices_within(key, block)
            selected[inside] = values.take(key[inside] - block.start)
        return selected

    def blocks(self) -> Iterator[tuple[slice, NDArray[Any]]]:
        """Yield each block and its values, in order."""
        for block in blocks(self.length, _BLOCK_VALUES):
            yield block, self.compute(block)

    def write_to(self, out: NDArray[Any]) -> NDArray[Any]:
        """Compute all values into an array of shape (length,), and return that array."""
        for block, values in self.blocks():
            out[block] = values
        return out

    def to_array(self) -> NDArray[Any]:
        """Compute all values into a new array."""
        return self.write_to(np.empty(self.length, self.dtype))


def elementwise(
    formula: Callable[..., NDArray[Any]], *operands: NDArray[Any] | float
) -> NDArray[Any]:
    """Return `formula(*operands)`, where the formula treats each coordinate independently.

    The operands are numbers or vectors of shape (Q,), and the last one is a vector. Long vectors
    are read in blocks. Only the result then takes memory: temporary arrays are small, and an
    operand that maps a file does not stay resident.
    """
    length = len(cast("NDArray[Any]", operands[-1]))
    if length <= _BLOCK_VALUES:
        return formula(*operands)
    sources = [LazyVector.of(each) if isinstance(each, np.ndarray) else each for each in operands]

    def compute(block: slice) -> NDArray[Any]:
        parts = [each[block] if isinstance(each, LazyVector) else each for each in sources]
        return formula(*parts)

    dtype = compute(slice(0, 0)).dtype
    return LazyVector(length, dtype, compute).to_array()


def indices_within(indices: NDArray[Any], block: slice) -> slice:
    """The part of an array of ascending indices that falls into a block."""
    first, end = indices.searchsorted((block.start, block.stop))
    return slice(first, end)


def unmap_pages(vector: NDArray[Any]) -> None:
    """If a vector maps a read-only file, remove its pages from memory until they are read again."""
    file = _read_only_file(vector)
    if file is not None:
        drop_pages(file)


def _read_only_file(vector: NDArray[Any]) -> mmap.mmap | None:
    """The file that a vector maps; None if there is none, or if it is writable."""
    source = vector.base
    if not isinstance(source, np.memmap) or source.mode != "r":
        return None
    return source.base if isinstance(source.base, mmap.mmap) else None


def _read_mapped(vector: NDArray[Any], file: mmap.mmap, block: slice) -> NDArray[Any]:
    """Read a block of a mapped file, and unmap the pages that the reader has passed."""
    first_window = block.start * vector.itemsize // _WINDOW_BYTES
    last_window = block.stop * vector.itemsize // _WINDOW_BYTES
    if first_window == last_window and block.stop < len(vector):
        return vector[block]

    values = vector[block].copy()
    # The kernel maps neighboring pages too, so the range has a margin on both sides.
    start = max(first_window - 1, 0) * _WINDOW_BYTES
    end = (last_window + 2) * _WINDOW_BYTES
    drop_pages(file, start, end - start)
    return values
