"""A virtual matrix of large vectors, which aggregators read one block of columns at a time."""

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import DTypeLike, NDArray

from comlad.process.memory import release

# The pages of memory-mapped vectors are released each time this many columns have been read.
_RELEASED = 2**20


class Rows:
    """Finite vectors that stay in their receive buffers; `rows[:, columns]` is a new array.

    Args:
        vectors: For each vector, its ascending indices (None if it is dense) and its values.
        dimension: Q.
        dtype: The default dtype of a block.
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
        start, end, _ = columns.indices(self.shape[1])
        block = np.empty((len(self), end - start), dtype or self.dtype)
        for row, (indices, values) in zip(block, self._vectors, strict=True):
            if indices is None:
                row[:] = values[start:end]
            else:
                # Match the dtype, otherwise numpy converts all indices.
                kept = slice(*indices.searchsorted(np.array([start, end], indices.dtype)))
                row.fill(0)
                row[indices[kept] - start] = values[kept]
            if start // _RELEASED != end // _RELEASED:
                release(values)
        return block


# Shape (n, Q).
Matrix = NDArray[np.floating] | Rows
