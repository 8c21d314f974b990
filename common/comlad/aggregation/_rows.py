"""Long vectors as a matrix that is never made, of which rules read a block of columns at a time."""

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import DTypeLike, NDArray

from comlad.process.memory import release

# After so many columns, the pages that were read of vectors in files are given back.
_RELEASED = 2**20


class Rows:
    """Finite vectors, each where it was received; `rows[:, columns]` is a new array.

    Args:
        vectors: For each its ascending indices, or None for all, and the values at these.
        dimension: Q.
        dtype: Of the blocks.
    """

    def __init__(
        self,
        vectors: Sequence[tuple[NDArray[Any] | None, NDArray[Any]]],
        dimension: int,
        dtype: np.dtype[Any],
    ) -> None:
        self._vectors, self.dtype = vectors, dtype
        self.shape, self.size = (len(vectors), dimension), len(vectors) * dimension

    def __len__(self) -> int:
        return len(self._vectors)

    def __getitem__(self, key: tuple[slice, slice]) -> NDArray[np.floating]:
        return self.block(key[1])[key[0]]

    def block(self, columns: slice, dtype: DTypeLike | None = None) -> NDArray[np.floating]:
        """Some columns of all rows, by default in the type of the blocks."""
        start, end, _ = columns.indices(self.shape[1])
        block = np.empty((len(self), end - start), dtype or self.dtype)
        for row, (indices, values) in zip(block, self._vectors, strict=True):
            if indices is None:
                row[:] = values[start:end]
            else:
                # Of the same type, or numpy would convert all indices.
                kept = slice(*indices.searchsorted(np.array([start, end], indices.dtype)))
                row.fill(0)
                row[indices[kept] - start] = values[kept]
            if start // _RELEASED != end // _RELEASED:
                release(values)
        return block


# Shape (n, Q).
Matrix = NDArray[np.floating] | Rows
