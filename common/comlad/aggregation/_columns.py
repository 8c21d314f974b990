"""Sort the columns of a matrix, for the coordinate-wise aggregators."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, lru_cache
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation._blocks import WIDE, Floats, Vectors
from comlad.aggregation._copies import Weights, first_copies
from comlad.aggregation._protocol import ColumnReducer

# Sorted columns: a float64 matrix of shape (n, w), or a list of its rows in float32 or float64.
Columns = Floats | list[NDArray[np.floating]]

# Up to this many vectors, a sorting network on whole rows is faster than sorting each column.
_FEW = 12
_FEW_FLOAT32 = 24
# With more distinct rows than this, exploiting duplicates barely shortens the sorting network.
MAX_DISTINCT = 6


class _Step(NamedTuple):
    """The minimum or the maximum of two rows, which are identified by their truth tables."""

    function: np.ufunc
    first: int
    second: int


class _Comparison(NamedTuple):
    """A comparator of a sorting network: row `low` gets the minimum, and row `high` the maximum."""

    low: int
    high: int
    is_low_used: bool
    is_high_used: bool


@dataclass(frozen=True, slots=True)
class SortedColumns:
    """A `ColumnReducer` that reduces the sorted values of each column to one number."""

    reduce: Callable[[Columns], Floats]  # from shape (n', w) to shape (w,)
    trim: int = 0  # the number of values that are dropped at each end before `reduce`
    copies: tuple[int, ...] | None = None  # the multiplicity of each of at most MAX_DISTINCT rows

    def __call__(self, block: Vectors) -> Floats:
        if self.copies is not None:
            return self.reduce(_sort_copies(block, self.copies, self.trim))

        max_rows = _FEW_FLOAT32 if block.dtype == np.float32 else _FEW
        # The network is slow for narrow blocks, because each comparison takes two numpy calls.
        if len(block) > max_rows or block.shape[1] < WIDE:
            return self.reduce(_sort(block, self.trim))
        return self.reduce(_sort_by_network(block, self.trim))


def trimmed_mean_reducer(trim: int, weights: Weights | None = None) -> ColumnReducer:
    """The coordinate-wise mean after dropping `trim` values, or that weight, at each end."""
    if weights is None:
        return SortedColumns(column_means, trim)

    def reduce(block: Vectors) -> Floats:
        columns, column_weights = _sort_weighted(block, weights)
        return _trimmed_means(columns, column_weights, trim)

    return reduce


def mean_around_reducer(trim: int, count: int, weights: Weights | None = None) -> ColumnReducer:
    """The mean of the `count` values nearest to the trimmed mean; ties go to the smaller value."""
    if weights is None:
        return SortedColumns(lambda columns: _means_of_nearest(columns, trim, count))

    trimmed_mean = trimmed_mean_reducer(trim, weights)

    def reduce(block: Vectors) -> Floats:
        distances = np.abs(block - trimmed_mean(block))
        nearest_first = np.lexsort((block.T, distances.T))
        shares = first_copies(nearest_first, weights, count) / count
        return np.asarray(np.einsum("ji,ij->j", shares, block))

    return reduce


def column_means(columns: Columns) -> Floats:
    """The mean of each column in float64, shape (w,)."""
    if len(columns) == 1:
        return columns[0].astype(np.float64)
    if len(columns) == 2:  # a median, which must stay finite even if the sum overflows
        low, high = (row.astype(np.float64) for row in columns)
        return 0.5 * low + 0.5 * high

    if isinstance(columns, list):
        total = columns[0].astype(np.float64)
        for row in columns[1:]:
            total += row
    else:  # for short columns, einsum is several times faster than mean
        total = np.einsum("ij->j", columns)
    return total / len(columns)


def _means_of_nearest(columns: Columns, trim: int, count: int) -> Floats:
    """Average the `count` values of each sorted column that are nearest to its trimmed mean."""
    centers = column_means(columns[trim : len(columns) - trim])
    columns = np.asarray(columns, np.float64)

    # The nearest values are consecutive. So of two values that are `count` places apart, only the
    # nearer one can be included.
    spare = len(columns) - count
    lower = columns[:spare]
    upper = columns[count:]
    is_lower_nearer = centers - lower <= upper - centers
    if count < spare:
        included = np.ones(columns.shape, dtype=bool)
        included[:spare] &= is_lower_nearer
        included[count:] &= ~is_lower_nearer
        return np.asarray(np.einsum("ij->j", np.where(included, columns, 0)) / count)

    # At least half of the values are included: one of each pair, and all unpaired values.
    nearer = np.where(is_lower_nearer, lower, upper)
    total: Floats = np.einsum("ij->j", columns[spare:count]) + np.einsum("ij->j", nearer)
    return total / count


def _trimmed_means(columns: Vectors, weights: Weights, trim: int) -> Floats:
    """Average sorted columns without the weight `trim` at each end; overwrites `weights`."""
    total = int(weights[:, :1].sum())  # the same in every column
    count = total - 2 * trim

    # Accumulate the weights down each column, starting at −trim.
    weights[0] -= trim
    for previous, row in pairwise(weights):  # several times faster than cumsum along this axis
        np.add(row, previous, out=row)

    # Clipping removes both trimmed ends. The differences are then the weights that remain.
    kept = weights.clip(0, count, out=weights)
    kept[1:] -= kept[:-1]
    return np.asarray(np.einsum("ij,ij->j", kept / count, columns))


def _sort_weighted(block: Vectors, weights: Weights) -> tuple[Vectors, Weights]:
    """Sort each column, and return the values and their weights, both of shape (n, w)."""
    # Faster than argsort: sort integer keys that order like the values and store the row in their
    # lowest bits. Only float64 values that differ in those bits alone can end up swapped.
    n, width = block.shape
    row_mask = (1 << (n - 1).bit_length()) - 1
    keys = block.astype(np.float64).view(np.int64)
    keys ^= (keys >> 63) & (2**63 - 1)  # reverses the order of the negative values
    keys &= ~row_mask
    keys |= np.arange(n)[:, None]

    if n > _FEW or width < WIDE:
        keys.sort(axis=0)
    else:
        keys = np.stack(_sort_by_network(keys, trim=0))

    rows = np.bitwise_and(keys, row_mask, out=keys)
    return block.take(rows * width + np.arange(width)), weights.take(rows)


def _sort(block: Vectors, trim: int) -> Floats:
    """Sort each column with numpy, and drop `trim` rows at each end."""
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
    inputs = _truth_tables(len(copies))
    rows = []
    for table, count in zip(inputs, copies, strict=True):
        rows.extend([table] * count)

    steps: dict[int, _Step] = {}
    for low, high in _network(len(rows)):
        first = rows[low]
        second = rows[high]
        rows[low] = first & second
        rows[high] = first | second
        steps.setdefault(rows[low], _Step(np.minimum, first, second))
        steps.setdefault(rows[high], _Step(np.maximum, first, second))
    results = rows[trim : len(rows) - trim]

    # Walk backward to find the steps on which the results depend.
    used = set(results).difference(inputs)
    for result, step in reversed(steps.items()):
        if result in used:
            used |= {step.first, step.second}.difference(inputs)
    used_steps = {result: step for result, step in steps.items() if result in used}
    return used_steps, results


@cache
def _truth_tables(n: int) -> list[int]:
    """The n rows, as bitmasks, of the matrix whose columns are all 2^n binary vectors."""
    tables = []
    for row in range(n):
        columns_with_one = [column for column in range(2**n) if (column >> row) & 1]
        tables.append(sum(1 << column for column in columns_with_one))
    return tables


@cache
def _steps(n: int, trim: int) -> tuple[_Comparison, ...]:
    """The comparisons that affect the untrimmed rows, with a flag for each output that is used."""
    used = set(range(trim, n - trim))
    steps = []
    for low, high in reversed(_network(n)):
        if low in used or high in used:
            steps.append(_Comparison(low, high, is_low_used=low in used, is_high_used=high in used))
            used |= {low, high}
    return tuple(reversed(steps))


@cache
def _network(n: int) -> tuple[tuple[int, int], ...]:
    """The pairs of rows that Batcher's odd-even merge sort compares (AFIPS 1968)."""
    pairs = []
    for level in range((n - 1).bit_length()):
        size = 2**level  # the length of the sorted runs that are merged in pairs
        for shift in range(level + 1):
            gap = size >> shift
            offset = gap % size
            for low in range(offset, n - gap):
                high = low + gap
                in_same_merge = low // (2 * size) == high // (2 * size)
                in_even_segment = (low - offset) // gap % 2 == 0
                if in_same_merge and in_even_segment:
                    pairs.append((low, high))
    return tuple(pairs)
