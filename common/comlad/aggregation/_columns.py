"""Sort the columns of a matrix, for the coordinate-wise aggregators."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, lru_cache
from itertools import pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation._blocks import WIDE, Floats, Vectors
from comlad.aggregation._copies import Weights, first_copies
from comlad.aggregation._protocol import ColumnReducer

# Sorted columns: a float64 matrix of shape (n, w), or a list of its rows in float32 or float64.
Columns = Floats | list[NDArray[np.floating]]
# The minimum or the maximum of two rows.
_Step = tuple[np.ufunc, int, int]

# Up to this many vectors, a sorting network on whole rows is faster than sorting each column.
_FEW = 12
_FEW_FLOAT32 = 24
# With more distinct rows than this, exploiting duplicates barely shortens the sorting network.
MAX_DISTINCT = 6


@dataclass(frozen=True, slots=True)
class SortedColumns:
    """A `ColumnReducer` that reduces the sorted values of each column to one number."""

    reduce: Callable[[Columns], Floats]  # from shape (n', w) to shape (w,)
    trim: int = 0  # the number of values that are dropped at each end before `reduce`
    copies: tuple[int, ...] | None = None  # the multiplicity of each of at most MAX_DISTINCT rows

    def __call__(self, block: Vectors) -> Floats:
        if self.copies is not None:
            return self.reduce(_sort_copies(block, self.copies, self.trim))
        few = _FEW_FLOAT32 if block.dtype == np.float32 else _FEW
        # The network is slow for narrow blocks, because each comparison takes two numpy calls.
        sort = _sort if len(block) > few or block.shape[1] < WIDE else _sort_by_network
        return self.reduce(sort(block, self.trim))


def trimmed_mean_reducer(trim: int, weights: Weights | None = None) -> ColumnReducer:
    """The coordinate-wise mean after dropping `trim` values, or that weight, at each end."""
    if weights is None:
        return SortedColumns(column_means, trim)
    return lambda block: _trimmed_means(*_sort_weighted(block, weights), trim)


def mean_around_reducer(trim: int, count: int, weights: Weights | None = None) -> ColumnReducer:
    """The mean of the `count` values nearest to the trimmed mean; ties go to the smaller value."""
    if weights is None:
        return SortedColumns(lambda columns: _means_of_nearest(columns, trim, count))

    def reduce(block: Vectors) -> Floats:
        distances = np.abs(block - trimmed_mean_reducer(trim, weights)(block))
        shares = first_copies(np.lexsort((block.T, distances.T)), weights, count) / count
        return np.asarray(np.einsum("ji,ij->j", shares, block))

    return reduce


def column_means(columns: Columns) -> Floats:
    if len(columns) <= 2:  # a median, which must stay finite even if the sum overflows
        low, *high = (row.astype(np.float64) for row in columns)
        return 0.5 * low + 0.5 * high[0] if high else low
    if isinstance(columns, list):
        total = columns[0].astype(np.float64)
        for row in columns[1:]:
            total += row
    else:  # for short columns, einsum is several times faster than mean
        total = np.einsum("ij->j", columns)
    return total / len(columns)


def _means_of_nearest(columns: Columns, trim: int, count: int) -> Floats:
    centers = column_means(columns[trim : len(columns) - trim])
    columns = np.asarray(columns, np.float64)
    # The nearest values are consecutive. So of two values that are `count` places apart, only the
    # nearer one can be included.
    spare = len(columns) - count
    lesser = columns[:spare]
    greater = columns[count:]
    less = centers - lesser <= greater - centers
    if count < spare:
        included = np.ones(columns.shape, dtype=bool)
        included[:spare] &= less
        included[count:] &= ~less
        return np.asarray(np.einsum("ij->j", np.where(included, columns, 0)) / count)
    # At least half of the values are included: one of each pair, and all unpaired values.
    nearer = np.where(less, lesser, greater)
    total: Floats = np.einsum("ij->j", columns[spare:count]) + np.einsum("ij->j", nearer)
    return total / count


def _trimmed_means(columns: Vectors, weights: Weights, trim: int) -> Floats:
    """Average sorted columns without the weight `trim` at each end; overwrites `weights`."""
    count = int(weights[:, :1].sum()) - 2 * trim
    weights[0] -= trim
    for below, row in pairwise(weights):  # several times faster than cumsum along this axis
        np.add(row, below, out=row)
    kept = weights.clip(0, count, out=weights)  # cumulative, including each value
    kept[1:] -= kept[:-1]
    return np.asarray(np.einsum("ij,ij->j", kept / count, columns))


def _sort_weighted(block: Vectors, weights: Weights) -> tuple[Vectors, Weights]:
    """Sort each column, and return the values and their weights, both of shape (n, w)."""
    # Faster than argsort: sort integer keys that order like the values and store the row in their
    # lowest bits. Only float64 values that differ in those bits alone can end up swapped.
    n, width = block.shape
    row_bits = (1 << (n - 1).bit_length()) - 1
    keys = block.astype(np.float64).view(np.int64)
    keys ^= (keys >> 63) & (2**63 - 1)
    keys &= ~row_bits
    keys |= np.arange(n)[:, None]
    if n > _FEW or width < WIDE:
        keys.sort(axis=0)
    else:
        keys = np.stack(_sort_by_network(keys, 0))
    keys &= row_bits
    return block.take(keys * width + np.arange(width)), weights.take(keys)


def _sort(block: Vectors, trim: int) -> Floats:
    # Transpose, because sorting along the contiguous axis is several times faster. For 100 vectors,
    # np.partition takes 8 times as long, and a sorting network 4 times as long.
    columns = block.T.copy()
    columns.sort(axis=1)
    return columns[:, trim : len(block) - trim].T.astype(np.float64, copy=False)


def _sort_by_network(block: NDArray[Any], trim: int) -> list[NDArray[Any]]:
    """Sort each column and drop `trim` rows at each end."""
    rows = list(block)
    # Computing the unused outputs too would make the median 15% to 50% slower.
    for low, high, is_low_used, is_high_used in _steps(len(rows), trim):
        first = rows[low]
        second = rows[high]
        if is_low_used:
            rows[low] = np.minimum(first, second)
        if is_high_used:
            rows[high] = np.maximum(first, second)
    return rows[trim : len(rows) - trim]


def _sort_copies(block: NDArray[Any], copies: tuple[int, ...], trim: int) -> list[NDArray[Any]]:
    """Like `_sort_by_network` with row i repeated `copies[i]` times; results may share memory."""
    steps, results = _steps_of_copies(copies, trim)
    rows = dict(zip(_truth_tables(len(block)), block, strict=True))
    for result, (function, first, second) in steps.items():
        rows[result] = function(rows[first], rows[second])
    return [rows[result] for result in results]


@lru_cache(maxsize=2**8)
def _steps_of_copies(copies: tuple[int, ...], trim: int) -> tuple[dict[int, _Step], list[int]]:
    """Simplify the network for repeated rows; return its steps by result, and the sorted rows.

    A row is identified by its truth table. Two min/max expressions that agree on zeros and ones
    agree on all numbers (Knuth, TAOCP 3, 5.3.4, Theorem Z), so each table is computed only once.
    """
    given = _truth_tables(len(copies))
    rows = [table for table, count in zip(given, copies, strict=True) for _ in range(count)]
    steps: dict[int, _Step] = {}
    for low, high in _network(len(rows)):
        first = rows[low]
        second = rows[high]
        rows[low] = first & second
        rows[high] = first | second
        steps.setdefault(rows[low], (np.minimum, first, second))
        steps.setdefault(rows[high], (np.maximum, first, second))
    results = rows[trim : len(rows) - trim]
    used = set(results).difference(given)
    for result, (_, *operands) in reversed(steps.items()):
        if result in used:
            used |= set(operands).difference(given)
    return {result: step for result, step in steps.items() if result in used}, results


@cache
def _truth_tables(n: int) -> list[int]:
    """The n rows, as bitmasks, of the matrix whose columns are all 2^n binary vectors."""
    return [sum(1 << column for column in range(2**n) if column >> row & 1) for row in range(n)]


@cache
def _steps(n: int, trim: int) -> tuple[tuple[int, int, bool, bool], ...]:
    """The comparisons that affect the untrimmed rows, with a flag for each output that is used."""
    used = set(range(trim, n - trim))
    steps = []
    for low, high in reversed(_network(n)):
        if low in used or high in used:
            steps.append((low, high, low in used, high in used))
            used |= {low, high}
    return tuple(reversed(steps))


@cache
def _network(n: int) -> tuple[tuple[int, int], ...]:
    """The pairs of rows that Batcher's odd-even merge sort compares (AFIPS 1968)."""
    pairs = []
    for level in range((n - 1).bit_length()):
        size = 2**level  # the length of the sorted runs that are merged in pairs
        for step in (size >> shift for shift in range(level + 1)):
            for low in range(step % size, n - step):
                same_run = low // (2 * size) == (low + step) // (2 * size)
                if same_run and (low - step % size) // step % 2 == 0:
                    pairs.append((low, low + step))
    return tuple(pairs)
