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

# The number of values in a block.
BLOCK = 2**17
# The width of a block with at most `_FEW_ROWS` rows.
WIDE = 2**13
_FEW_ROWS = 24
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
        rows, columns = key
        start, end, _ = columns.indices(self.shape[1])
        should_release = start // _RELEASED != end // _RELEASED

        block = np.empty((len(self), end - start), self.dtype)
        for row, (indices, values) in zip(block, self._vectors, strict=True):
            if indices is None:
                row[:] = values[start:end]
            else:
                # Match the dtype, otherwise numpy converts all indices.
                bounds = np.array([start, end], indices.dtype)
                low, high = indices.searchsorted(bounds)
                row.fill(0)
                row[indices[low:high] - start] = values[low:high]
            if should_release:
                release(values)
        return block[rows]


Matrix = Vectors | Rows  # shape (n, Q)


def by_columns(
    function: Callable[[Vectors], Vectors],
    vectors: Matrix,
    rows: int | None = None,
    out: NDArray[Any] | None = None,
) -> NDArray[Any]:
    """Apply a function from shape (n, w) to (w,) or (n', w) to all columns of a matrix.

    Args:
        function: Maps a block of w columns to its result. It may run in several threads at once.
        vectors: The matrix, shape (n, Q).
        rows: The height of the function's intermediate matrix, which sets the block width
            (default: n).
        out: If given, it receives the result, rounded to its dtype.

    Returns:
        The results of all blocks side by side, shape (Q,) or (n', Q).
    """
    dimension = vectors.shape[1]
    width = _block_width(vectors, height=rows or len(vectors))
    is_one_block = dimension < 2 * width
    if is_one_block and out is None and not isinstance(vectors, Rows):
        return function(vectors)

    # The last block takes the remainder, because numpy sums a single column in a different order.
    starts = range(0, max(dimension - width, 0) + 1, width)
    blocks = [slice(start, end) for start, end in pairwise([*starts, dimension])]
    if out is None:  # the first block determines the shape and the dtype
        first = blocks.pop(0)
        part = function(vectors[:, first])
        out = np.empty((*part.shape[:-1], dimension), part.dtype)
        out[..., first] = part

    def fill(columns: slice) -> None:
        out[..., columns] = function(vectors[:, columns])

    for _ in _map(fill, blocks, vectors):  # `_map` is lazy
        pass
    return out


def _block_width(vectors: Matrix, height: int) -> int:
    """The number of columns in a block with `height` rows."""
    width = WIDE if height <= _FEW_ROWS else max(_align(BLOCK // height), _ALIGNED)
    if not isinstance(vectors, Rows):
        return width
    wider = max(_WIDER * width, _align(2 * BLOCK // height))
    return min(wider, vectors.shape[1])


def _align(width: int) -> int:
    """Round down to a multiple of `_ALIGNED`."""
    return width // _ALIGNED * _ALIGNED


def sum_over_blocks(function: Callable[[slice], Floats], vectors: Matrix, width: int) -> Floats:
    """Sum the results of a function over blocks of `width` columns, from left to right."""
    if vectors.shape[1] <= width:
        return function(slice(width))
    blocks = [slice(start, start + width) for start in range(0, vectors.shape[1], width)]
    return reduce(iadd, _map(function, blocks, vectors))  # in place, into the first result


def weighted_sum(weights: Floats, vectors: Vectors, rows: NDArray[np.intp] | None = None) -> Floats:
    """Σ w_i x_i in float64, shape (Q,).

    If `rows` is given, `weights[k]` belongs to row `rows[k]`, and all other rows have weight 0.
    """
    if rows is not None:
        weights = np.bincount(rows, weights, minlength=len(vectors)).astype(np.float64, copy=False)
    return by_columns(lambda block: weights @ block.astype(np.float64, copy=False), vectors)


def _map(
    function: Callable[[slice], _Result], blocks: list[slice], vectors: Matrix
) -> Iterator[_Result]:
    """Apply a function to the blocks of a matrix, and yield the results in order."""
    workers = 1
    if vectors.size >= _LARGE:
        workers = min(available_cores(), len(blocks))
    if workers <= 1:
        yield from map(function, blocks)
        return

    errors = np.geterr()  # worker threads do not inherit these settings

    def work(batch: list[slice]) -> list[_Result]:
        with np.errstate(**errors):
            return [function(block) for block in batch]

    # With many rows, batching would keep too many n × n results in memory.
    max_batch_size = _BATCH if len(vectors) <= _FEW_ROWS else 1
    batch_size = min(math.ceil(len(blocks) / workers), max_batch_size)
    batches = [blocks[start : start + batch_size] for start in range(0, len(blocks), batch_size)]

    get_pool = _pool(workers, "aggregation")
    for results in get_pool().map(work, batches):
        yield from results
