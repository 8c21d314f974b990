"""The coordinate-wise trimmed mean and median, of dense and of sparse vectors."""

import math
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation._blocks import Floats, Indices, by_columns
from comlad.aggregation._columns import trimmed_mean_reducer
from comlad.aggregation._copies import Weights
from comlad.aggregation._protocol import (
    ColumnReducer,
    Context,
    NeedsHonestMajority,
    checked_count,
    unmet,
)
from comlad.config import require


@dataclass(frozen=True, slots=True)
class Trimming:
    """A base class for aggregators that drop the b largest and b smallest values of a coordinate.

    Args:
        trim: b, as an integer or as a fraction of the vectors (default: f).
    """

    trim: int | float | None = None

    def __post_init__(self) -> None:
        if isinstance(self.trim, float):
            hint = "a decimal number is the fraction to drop at each end"
            require(0 <= self.trim < 0.5, "trim", self.trim, "must be in [0, 0.5)", hint)
        elif self.trim is not None:
            require(self.trim >= 0, "trim", self.trim, "must be at least 0")

    def removed_count(self, n: int, f: int) -> int:
        """The number b of values that are dropped at each end."""
        if self.trim is None:
            return f
        if isinstance(self.trim, int):
            return self.trim
        return int(self.trim * n + 1e-9)  # 0.29 * 100 is 28.999999999999996

    def shortfall(self, n: int, f: int) -> str | None:
        if 0 <= 2 * (count := self.removed_count(n, f)) < n:
            return None
        if self.trim is None:
            return unmet(self, "n > 2f", n, f)
        return f"trim = {self.trim} drops {count} values at each end, which leaves none of {n}"


@dataclass(frozen=True, slots=True)
class TrimmedMean(Trimming):
    """The coordinate-wise trimmed mean (Yin et al., ICML 2018, Definition 2).

    In every coordinate, it drops the b largest and the b smallest values and averages the rest.
    The robustness guarantee requires b ≥ f. We read the LAD paper's parameter 0.1 as the fraction
    dropped at each end, although f/N is larger in that paper: with random sparsification most
    values are zero, so b = f would leave only zeros.
    """

    uses_weights = True

    def kappa(self, n: int, f: int) -> float:
        """6ρ(1 + ρ) with ρ = f/(n − 2f) if b = f (Allouah et al., AISTATS 2023, Table 1)."""
        if self.removed_count(n, f) != f or 2 * f >= n:
            return math.inf
        share = f / (n - 2 * f)
        return 6 * share * (1 + share)

    def __call__(self, vectors: NDArray[np.floating], context: Context) -> NDArray[np.float64]:
        n = checked_count(self, vectors, context)
        trim = self.removed_count(n, context.f)
        return by_columns(trimmed_mean_reducer(trim, context.weights), vectors)

    def column_reducer(self, n: int, f: int) -> ColumnReducer:
        return trimmed_mean_reducer(self.removed_count(n, f))

    def aggregate_sparse(
        self, indices: Indices, values: Floats, n: int, dimension: int, context: Context
    ) -> Floats:
        trim, weights = self.removed_count(n, context.f), context.weights
        return _sparse_trimmed_mean(indices, values, n, dimension, trim=trim, weights=weights)


@dataclass(frozen=True, slots=True)
class Median(NeedsHonestMajority):
    """The coordinate-wise median (Yin et al., ICML 2018, Definition 1).

    For an even number of vectors, it is the mean of the two middle values. The median is zero in
    every coordinate where most vectors are zero, as happens with aggressive random sparsification.
    Requires n > 2f.
    """

    uses_weights = True

    def kappa(self, n: int, f: int) -> float:
        """4(1 + ρ)² with ρ = f/(n − 2f) (Allouah et al., AISTATS 2023, Table 1)."""
        return 4 * (1 + f / (n - 2 * f)) ** 2 if 2 * f < n else math.inf

    def __call__(self, vectors: NDArray[np.floating], context: Context) -> NDArray[np.float64]:
        n = checked_count(self, vectors, context)
        return by_columns(trimmed_mean_reducer((n - 1) // 2, context.weights), vectors)

    def column_reducer(self, n: int, f: int) -> ColumnReducer:
        return trimmed_mean_reducer((n - 1) // 2)

    def aggregate_sparse(
        self, indices: Indices, values: Floats, n: int, dimension: int, context: Context
    ) -> Floats:
        trim, weights = (n - 1) // 2, context.weights  # keeps the one or two middle values
        return _sparse_trimmed_mean(indices, values, n, dimension, trim=trim, weights=weights)


def _sparse_trimmed_mean(
    indices: Indices, values: Floats, n: int, dimension: int, *, trim: int, weights: Weights | None
) -> Floats:
    """The trimmed mean of sparse columns, shape (Q,), without a dense matrix.

    The arguments are those of `SparseAggregator.aggregate_sparse`, with 2 · trim < n. With
    `weights`, which has one entry per value, n and `trim` are weights too.
    """
    # Zeros sort between the negative and the positive values, so each sign is trimmed separately.
    if weights is not None:
        shares = _kept_weights(indices, values, weights, n, trim) / (n - 2 * trim)
        return np.bincount(indices, shares * values, dimension).astype(np.float64, copy=False)
    # Trimming empties every column with at most `trim` values, which is common in sparse data.
    may_remain = np.bincount(indices)[indices] > trim
    groups, magnitudes = _sort_by_group(indices[may_remain], values[may_remain])
    # The smallest values of a group are dropped only if the column has few zeros.
    left = _has_larger(groups, trim) & ~_has_larger(groups, n - trim)
    groups, magnitudes = groups[left], magnitudes[left]
    is_first = np.ones(len(groups), bool)
    is_first[1:] = groups[1:] != groups[:-1]
    # np.add.reduceat would sum in a different order.
    sums = np.bincount(is_first.cumsum() - 1, magnitudes)
    columns, are_negative = np.divmod(groups[is_first], 2)
    # Write only the columns that have values, so that untouched pages need no memory.
    total = np.zeros(dimension)
    positive = are_negative == 0
    total[columns[positive]] = sums[positive]
    total[columns[~positive]] -= sums[~positive]
    total[columns] = total[columns] / (n - 2 * trim)
    return total


def _kept_weights(
    columns: Indices, values: NDArray[np.float64], weights: Weights, total: int, trim: int
) -> Weights:
    """The weight that each value keeps after both signs are trimmed from the outside in."""
    groups = 2 * columns + (values < 0)
    order = np.lexsort((-np.abs(values), groups))
    groups, ordered = groups[order], weights[order]
    larger = ordered.cumsum() - ordered  # may wrap around, but differences stay correct
    larger -= larger[np.searchsorted(groups, groups)]
    kept = np.empty_like(weights)
    kept[order] = (larger + ordered).clip(trim, total - trim) - larger.clip(trim, total - trim)
    return kept


def _has_larger(groups: Indices, count: int) -> NDArray[np.bool_]:
    """Mark the sorted values that have `count` larger ones in their group."""
    has_larger = np.zeros(len(groups), bool)
    has_larger[count:] = groups[count:] == groups[: max(len(groups) - count, 0)]
    return has_larger


def _sort_by_group(
    columns: Indices, values: NDArray[np.float64]
) -> tuple[Indices, NDArray[np.float64]]:
    """Sort by group (2 · column, plus 1 if negative), then by descending magnitude; return both."""
    with np.errstate(over="ignore", under="ignore"):
        singles = values.astype(np.float32)
    if not (singles == values).all() or columns.max(initial=0) >= 2**31:
        groups, magnitudes = 2 * columns + (values < 0), np.abs(values)
        order = np.lexsort((-magnitudes, groups))
        return groups[order], magnitudes[order]
    # Sorting integers is many times faster. For float32, group and magnitude fit into one integer,
    # because the top bit of a float is its sign and the other bits order like its magnitude.
    keys = columns << 32 | singles.view(np.uint32) ^ np.uint32(2**31 - 1)
    keys.sort()
    bits = (keys & (2**31 - 1) ^ (2**31 - 1)).astype(np.uint32)
    return keys >> 31, bits.view(np.float32).astype(np.float64)
