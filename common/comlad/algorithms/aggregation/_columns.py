"""Sort the columns of a matrix, for the coordinate-wise aggregators.

A block has shape (n, w): it holds w coordinates of all n vectors. A block with few rows is sorted
by a sorting network, which is a fixed sequence of comparisons. Each comparison takes the
element-wise minimum and maximum of two rows, so it advances all w columns at once.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.aggregation._blocks import WIDE_BLOCK_COLUMNS, Floats, Vectors
from comlad.algorithms.aggregation._copies import Weights, first_copies
from comlad.algorithms.aggregation._interface import ColumnReducer

# Sorted columns: a float64 matrix of shape (n, w), or a list of its rows in float32 or float64.
Columns = Floats | list[NDArray[np.floating]]

# Up to this many vectors, a sorting network on whole rows is faster than sorting each column.
_MAX_NETWORK_ROWS = 12
_MAX_NETWORK_ROWS_FLOAT32 = 32
# Distances are tied if their ratio is between this and its inverse. A center has rounding errors.
_TIE_RATIO = 1 - 1e-12


class _Comparison(NamedTuple):
    """A comparator of a sorting network: row `low` gets the minimum, and row `high` the maximum."""

    low: int
    high: int
    is_low_used: bool
    is_high_used: bool


@dataclass(frozen=True, slots=True)
class SortedColumns:
    """A `ColumnReducer` that sorts each column, and reduces its values to one number.

    Args:
        reduce: Maps the sorted and trimmed columns to one number per column, shape (w,).
        trim: The number of values that are dropped at each end before `reduce`.
    """

    reduce: Callable[[Columns], Floats]
    trim: int = 0

    def __call__(self, block: Vectors) -> Floats:
        max_rows = _MAX_NETWORK_ROWS_FLOAT32 if block.dtype == np.float32 else _MAX_NETWORK_ROWS
        # The network is slow for narrow blocks, because each comparison takes two numpy calls.
        if len(block) > max_rows or block.shape[1] < WIDE_BLOCK_COLUMNS:
            return self.reduce(_sort(block, self.trim))
        return self.reduce(_sort_by_network(block, self.trim))


def trimmed_mean_reducer(trim: int, weights: Weights | None = None) -> ColumnReducer:
    """Return a reducer that drops `trim` values at each end of a column and averages the rest.

    With `weights`, shape (n,), row i counts as `weights[i]` values.
    """
    if weights is None:
        return SortedColumns(column_means, trim)

    def reduce(block: Vectors) -> Floats:
        columns, column_weights = _sort_weighted(block, weights)
        return _trimmed_means(columns, column_weights, trim)

    return reduce


def mean_around_reducer(trim: int, count: int, weights: Weights | None = None) -> ColumnReducer:
    """Return a reducer that averages the `count` values nearest to a column's trimmed mean.

    The trimmed mean drops `trim` values at each end. If a smaller and a larger value are equally
    near, each counts half. Quantized updates have many such ties, so preferring one side would bias
    the aggregate. With `weights`, shape (n,), row i counts as `weights[i]` values.
    """
    if weights is None:
        return SortedColumns(lambda columns: _means_of_nearest(columns, trim, count))

    trimmed_mean = trimmed_mean_reducer(trim, weights)

    def reduce(block: Vectors) -> Floats:
        offsets = np.subtract(block, trimmed_mean(block), dtype=np.float64)
        orders = [np.argsort(each.T, kind="stable") for each in tie_broken_distances(offsets)]
        shares = np.mean([first_copies(order, weights, count) for order in orders], axis=0) / count
        return np.asarray(np.einsum("ji,ij->j", shares, block))

    return reduce


def tie_broken_distances(offsets: Floats) -> tuple[Floats, Floats]:
    """Return the absolute offsets from a center twice, each with the shape of `offsets`.

    In a tie, the negative offset is slightly nearer in the first array, and farther in the second.
    """
    negative_wins = np.maximum(offsets, -_TIE_RATIO * offsets)
    positive_wins = np.maximum(_TIE_RATIO * offsets, -offsets)
    return negative_wins, positive_wins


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
    # nearer one is included, or half of each.
    excluded_count = len(columns) - count
    lower_distances = centers - columns[:excluded_count]
    upper_distances = columns[count:] - centers
    is_lower_nearer = lower_distances < _TIE_RATIO * upper_distances
    is_upper_nearer = upper_distances < _TIE_RATIO * lower_distances
    lower_shares = 0.5 * is_lower_nearer + 0.5 * ~is_upper_nearer

    shares = np.ones_like(columns)
    shares[:excluded_count] = lower_shares
    shares[count:] -= lower_shares
    return np.asarray(np.einsum("ij,ij->j", shares, columns) / count)


def _trimmed_means(columns: Vectors, weights: Weights, trim: int) -> Floats:
    """Compute the weighted mean of each sorted column after trimming the weight `trim` at each end.

    Both arrays have shape (n, w). `weights` is overwritten.
    """
    total = int(weights[:, :1].sum())  # the same in every column
    kept_total = total - 2 * trim

    # Accumulate the weights down each column, starting at −trim.
    weights[0] -= trim
    for previous, row in pairwise(weights):  # several times faster than cumsum along this axis
        np.add(row, previous, out=row)

    # Clipping removes both trimmed ends. The differences are then the weights that remain.
    kept = weights.clip(0, kept_total, out=weights)
    kept[1:] -= kept[:-1]
    return np.asarray(np.einsum("ij,ij->j", kept / kept_total, columns))


def _sort_weighted(block: Vectors, weights: Weights) -> tuple[Vectors, Weights]:
    """Sort each column, and return the values and their weights, both of shape (n, w)."""
    # Sorting integer keys is faster than argsort. The keys have the same order as the values, and
    # each key stores its row index in the lowest bits. Two float64 values can end up swapped only
    # if they differ in those bits alone.
    n, width = block.shape
    row_mask = (1 << (n - 1).bit_length()) - 1
    keys = block.astype(np.float64).view(np.int64)
    keys ^= (keys >> 63) & (2**63 - 1)  # reverses the order of the negative values
    keys &= ~row_mask
    keys |= np.arange(n)[:, None]

    if n > _MAX_NETWORK_ROWS or width < WIDE_BLOCK_COLUMNS:
        keys.sort(axis=0)
    else:
        keys = np.stack(_sort_by_network(keys, trim=0))

    rows = np.bitwise_and(keys, row_mask, out=keys)
    flat_indices = rows * width
    flat_indices += np.arange(width)
    return block.take(flat_indices), weights.take(rows)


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
    for low, high, is_low_used, is_high_used in _needed_comparisons(len(rows), trim):
        first = rows[low]
        second = rows[high]
        if is_low_used:
            rows[low] = np.minimum(first, second)
        if is_high_used:
            rows[high] = np.maximum(first, second)
    return rows[trim : len(rows) - trim]


@cache
def _needed_comparisons(n: int, trim: int) -> tuple[_Comparison, ...]:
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
