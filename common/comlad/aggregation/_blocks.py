"""Process a matrix one block of columns at a time, using several threads if it is large.

A block fits in the cache, and its float64 copy is small compared with a float32 matrix. The blocks
do not depend on the number of threads, so the results are bitwise reproducible.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from functools import cache, reduce
from itertools import pairwise
from operator import iadd
from typing import Any, TypeVar

import numpy as np
from numpy.typing import NDArray

from comlad.process.memory import release
from comlad.process.threads import available_cores, fork_safe_pool

# The number of values in a block, and the width of a block with at most `_FEW` rows.
BLOCK = 2**17
WIDE = 2**13
_FEW = 24
# Blocks of `Rows` are wider, because threads contend for the GIL between short numpy calls.
_WIDER = 4
# The smallest matrix size for which threads are used.
_LARGE = 2**22
# The maximum number of blocks per task. Each finished task wakes the calling thread.
_BATCH = 32
# Blocks start at multiples of this, so that BLAS rounds each column as in the whole matrix.
_ALIGNED = 64
# The pages of memory-mapped vectors are released each time this many columns have been read.
_RELEASED = 2**20

Vectors = NDArray[np.floating]  # one vector per row, in float32 or float64
Floats = NDArray[np.float64]
Indices = NDArray[np.int64]
_Result = TypeVar("_Result")
# Pools are reused across rounds, because starting threads adds 10% to the work.
_pool = cache(fork_safe_pool)


class Rows:
    """A virtual matrix of finite vectors in their receive buffers; `rows[:, columns]` is a copy.

    Each vector is given as its ascending indices (None if it is dense) and its values.
    """

    def __init__(
        self,
        vectors: Sequence[tuple[NDArray[Any] | None, NDArray[Any]]],
        dimension: int,
        dtype: np.dtype[Any],
    ) -> None:
        self._vectors = vectors
        self.dtype = dtype
        self.shape = (len(vectors), dimension)
        self.size = len(vectors) * dimension

    def __len__(self) -> int:
        return len(self._vectors)

    def __getitem__(self, key: tuple[slice, slice]) -> Vectors:
        start, end, _ = key[1].indices(self.shape[1])
        block = np.empty((len(self), end - start), self.dtype)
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
        return block[key[0]]


Matrix = Vectors | Rows  # shape (n, Q)


def by_columns(
    function: Callable[[Vectors], Vectors],
    vectors: Matrix,
    rows: int | None = None,
    out: NDArray[Any] | None = None,
) -> NDArray[Any]:
    """Apply a function from shape (n, w) to (w,) or (n', w) to all columns of a matrix.

    `rows` is the height of the function's intermediate matrix, which sets the block width. If `out`
    is given, it receives the result, rounded to its dtype.
    """
    n = rows or len(vectors)
    dimension = vectors.shape[1]
    width = WIDE if n <= _FEW else max(BLOCK // n // _ALIGNED * _ALIGNED, _ALIGNED)
    if isinstance(vectors, Rows):
        width = min(max(_WIDER * width, 2 * BLOCK // n // _ALIGNED * _ALIGNED), dimension)
    elif dimension < 2 * width and out is None:
        return function(vectors)
    # The last block takes the remainder, because numpy sums a single column in a different order.
    starts = range(0, max(dimension - width, 0) + 1, width)
    blocks = [slice(start, end) for start, end in pairwise([*starts, dimension])]
    if out is None:  # the first block determines the shape and the dtype
        part = function(vectors[:, (first := blocks.pop(0))])
        out = np.empty((*part.shape[:-1], dimension), part.dtype)
        out[..., first] = part

    def fill(columns: slice) -> None:
        out[..., columns] = function(vectors[:, columns])

    for _ in _map(fill, blocks, vectors):
        pass
    return out


def sum_over_blocks(function: Callable[[slice], Floats], vectors: Matrix, width: int) -> Floats:
    """Sum the results of a function over blocks of `width` columns, from left to right."""
    if vectors.shape[1] <= width:
        return function(slice(width))
    blocks = [slice(start, start + width) for start in range(0, vectors.shape[1], width)]
    return reduce(iadd, _map(function, blocks, vectors))


def weighted_sum(weights: Floats, vectors: Vectors, rows: NDArray[np.intp] | None = None) -> Floats:
    """Σ w_i x_i in float64, shape (Q,). If `rows` is given, the other rows have weight 0."""
    if rows is not None:
        weights = np.bincount(rows, weights, len(vectors)).astype(np.float64, copy=False)
    return by_columns(lambda block: weights @ block.astype(np.float64, copy=False), vectors)


def _map(
    function: Callable[[slice], _Result], blocks: list[slice], vectors: Matrix
) -> Iterator[_Result]:
    """Apply a function to the blocks of a matrix, and yield the results in order."""
    workers = min(available_cores(), len(blocks)) if vectors.size >= _LARGE else 1
    if workers <= 1:
        yield from map(function, blocks)
        return
    errors = np.geterr()  # worker threads do not inherit these settings

    def work(batch: list[slice]) -> list[_Result]:
        with np.errstate(**errors):
            return [*map(function, batch)]

    # With many rows, batching would keep too many n × n results in memory.
    length = min(math.ceil(len(blocks) / workers), _BATCH) if len(vectors) <= _FEW else 1
    batches = [blocks[start : start + length] for start in range(0, len(blocks), length)]
    for results in _pool(workers, "aggregation")().map(work, batches):
        yield from results
