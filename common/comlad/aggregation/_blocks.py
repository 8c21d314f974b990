"""Computation on one block of columns of a matrix at a time, for large matrices in several threads.

A block stays in the cache, and its float64 copy is small beside a float32 matrix. The blocks do
not depend on the number of threads, so that the results are the same bit for bit.
"""

import math
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import cache, reduce
from itertools import pairwise
from operator import iadd
from typing import Any, TypeVar

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation._rows import Matrix, Rows
from comlad.process.cores import available_cores
from comlad.process.threads import lasting_pool

# Numbers in a block, and columns in one of few rows.
BLOCK, WIDE = 2**17, 2**13
_FEW = 24
# Blocks of `Rows` are wider: threads wait for each other between short calls of numpy.
_WIDER = 4
# Threads are used from this many numbers on.
_LARGE = 2**22
# The most blocks that a thread is given at a time: each handover wakes the calling thread.
_BATCH = 32
# Blocks start at multiples of this, so that BLAS computes each column as for the whole matrix.
_ALIGNED = 64

_Result = TypeVar("_Result")


def by_columns(
    function: Callable[[NDArray[np.floating]], NDArray[np.floating]],
    vectors: Matrix,
    rows: int | None = None,
    out: NDArray[Any] | None = None,
) -> NDArray[Any]:
    """Apply a function that computes each column of its result from that column of the vectors.

    Args:
        function: Returns shape (w,) or (n', w) for a block of shape (n, w).
        vectors: Shape (n, Q).
        rows: n' if the function computes a matrix of shape (n', w) and applies a coordinate-wise
            rule to it, which then does not divide the block further.
        out: For the result, which is rounded to its type.

    Returns:
        Shape (Q,) or (n', Q).
    """
    n, dimension = rows or len(vectors), vectors.shape[1]
    width = WIDE if n <= _FEW else max(BLOCK // n // _ALIGNED * _ALIGNED, 1)
    if isinstance(vectors, Rows):
        width = min(max(_WIDER * width, 2 * BLOCK // n // _ALIGNED * _ALIGNED), dimension)
    elif dimension < 2 * width and out is None:
        return function(vectors)
    # The last block has the remaining columns too: numpy adds up a single column in another order.
    starts = range(0, max(dimension - width, 0) + 1, width)
    blocks = [slice(start, end) for start, end in pairwise([*starts, dimension])]
    if out is None:  # the first block shows the shape and the type
        part = function(vectors[:, (first := blocks.pop(0))])
        out = np.empty((*part.shape[:-1], dimension), part.dtype)
        out[..., first] = part

    def fill(columns: slice) -> None:
        out[..., columns] = function(vectors[:, columns])

    for _ in _map(fill, blocks, vectors):
        pass
    return out


def sum_over_blocks(
    function: Callable[[slice], NDArray[np.float64]], vectors: Matrix, width: int
) -> NDArray[np.float64]:
    """Add up the results of a function for each `width` columns, in their order."""
    if vectors.shape[1] <= width:
        return function(slice(width))
    blocks = [slice(start, start + width) for start in range(0, vectors.shape[1], width)]
    return reduce(iadd, _map(function, blocks, vectors))


def weighted_sum(
    weights: NDArray[np.float64], vectors: NDArray[np.floating]
) -> NDArray[np.float64]:
    """Σ w_i x_i in float64, shape (Q,)."""
    return by_columns(lambda block: weights @ block.astype(np.float64, copy=False), vectors)


def _map(
    function: Callable[[slice], _Result], blocks: list[slice], vectors: Matrix
) -> Iterator[_Result]:
    """The results in the order of the blocks of a matrix."""
    workers = min(available_cores(), len(blocks)) if vectors.size >= _LARGE else 1
    if workers <= 1:
        yield from map(function, blocks)
        return
    errors = np.geterr()  # which another thread does not inherit

    def work(batch: list[slice]) -> list[_Result]:
        with np.errstate(**errors):
            return [*map(function, batch)]

    # With many rows, results of n × n numbers would pile up.
    length = min(math.ceil(len(blocks) / workers), _BATCH) if len(vectors) <= _FEW else 1
    batches = [blocks[start : start + length] for start in range(0, len(blocks), length)]
    for results in _pool(workers)().map(work, batches):
        yield from results


@cache
def _pool(workers: int) -> Callable[[], ThreadPoolExecutor]:
    """Threads that stay for later rounds: to start them takes as long as a tenth of the work."""
    return lasting_pool(workers, "aggregation")
