"""The coordinate-wise trimmed mean, of dense and of sparse vectors."""

import math
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation._blocks import by_columns
from comlad.aggregation._columns import trimmed_rule
from comlad.aggregation._copies import Weights
from comlad.aggregation._protocol import ColumnRule, Context
from comlad.config import require


@dataclass(frozen=True, slots=True)
class TrimmedMean:
    """The coordinate-wise trimmed mean (Yin et al., ICML 2018, Definition 2).

    In every coordinate the b largest and the b smallest values are dropped and the rest
    averaged. The robustness guarantee needs b ≥ f. The LAD paper's parameter 0.1 is taken as
    the fraction dropped at each end, although f/N is larger there: with b = f and random
    sparsification most values are zero, and only zeros would be left.

    Args:
        trim: b: a whole number of values, or a fraction of the vectors; default: f.
    """

    trim: int | float | None = None

    uses_weights: ClassVar[bool] = True

    def __post_init__(self) -> None:
        if isinstance(self.trim, float):
            right = "must be less than 0.5: a fraction dropped at each end"
            require(0 <= self.trim < 0.5, "trim", self.trim, right)
        elif self.trim is not None:
            require(self.trim >= 0, "trim", self.trim, "must be at least 0")

    def trimmed_count(self, n: int, f: int) -> int:
        """B for n vectors, f of them Byzantine."""
        if self.trim is None:
            return f
        if isinstance(self.trim, int):
            return self.trim
        return int(self.trim * n + 1e-9)  # 0.29 * 100 is 28.999999999999996

    def removed_count(self, n: int, f: int) -> int:
        return self.trimmed_count(n, f)

    def check(self, n: int, f: int) -> None:
        count = self.trimmed_count(n, f)
        right = f"drops {count} at each end and leaves none of {n} vectors; must be less"
        key, found = ("f", f) if self.trim is None else ("trim", self.trim)
        require(0 <= 2 * count < n, key, found, right)

    def kappa(self, n: int, f: int) -> float:
        """6ρ(1 + ρ) with ρ = f/(n − 2f) if b = f (Allouah et al., AISTATS 2023, Table 1)."""
        if self.trimmed_count(n, f) != f or 2 * f >= n:
            return math.inf
        share = f / (n - 2 * f)
        return 6 * share * (1 + share)

    def __call__(self, vectors: NDArray[np.floating], context: Context) -> NDArray[np.float64]:
        n = context.count(vectors)
        self.check(n, context.f)
        return by_columns(trimmed_rule(self.trimmed_count(n, context.f), context.weights), vectors)

    def column_rule(self, n: int, f: int) -> ColumnRule:
        return trimmed_rule(self.trimmed_count(n, f))

    def aggregate_sparse(
        self,
        indices: NDArray[np.int64],
        values: NDArray[np.float64],
        n: int,
        dimension: int,
        context: Context,
    ) -> NDArray[np.float64]:
        count = self.trimmed_count(n, context.f)
        return trimmed_mean_of_sparse(indices, values, n, dimension, count, weights=context.weights)


def trimmed_mean_of_sparse(
    indices: NDArray[np.int64],
    values: NDArray[np.float64],
    n: int,
    dimension: int,
    trim: int,
    *,
    weights: Weights | None = None,
) -> NDArray[np.float64]:
    """The trimmed mean of sparse columns, shape (Q,), in time proportional to their values.

    Args:
        indices: The column of each value; none occurs more than n times.
        values: All other values are zero.
        n: The number of values in a column, zeros included; 2 · trim < n.
        dimension: Q.
        trim: b.
        weights: Of each value; n and b then count weight.
    """
    # Zeros lie between the negative and the positive values of a column and add nothing, so that
    # each sign can be trimmed by itself.
    if weights is not None:
        shares = _kept_weights(indices, values, weights, n, trim) / (n - 2 * trim)
        return np.bincount(indices, shares * values, dimension).astype(np.float64, copy=False)
    # Trimming empties each column with at most `trim` values: most, if vectors are very sparse.
    may_stay = np.bincount(indices)[indices] > trim
    groups, sizes = _sort_by_group(indices[may_stay], values[may_stay])
    # The smallest of a group are dropped only if the column has few zeros, which lie below them.
    left = _has_larger(groups, trim) & ~_has_larger(groups, n - trim)
    groups, sizes = groups[left], sizes[left]
    is_first = np.ones(len(groups), bool)
    is_first[1:] = groups[1:] != groups[:-1]
    # Not np.add.reduceat, which adds up in another order.
    sums = np.bincount(is_first.cumsum() - 1, sizes)
    columns, are_negative = np.divmod(groups[is_first], 2)
    # Only columns with values are written to: others need no memory before they are read.
    total = np.zeros(dimension)
    positive = are_negative == 0
    total[columns[positive]] = sums[positive]
    total[columns[~positive]] -= sums[~positive]
    total[columns] = total[columns] / (n - 2 * trim)
    return total


def _kept_weights(
    columns: NDArray[np.int64], values: NDArray[np.float64], weights: Weights, total: int, trim: int
) -> Weights:
    """The weight of each value that is left if each sign is trimmed from its extreme inwards."""
    groups = 2 * columns + (values < 0)
    order = np.lexsort((-np.abs(values), groups))
    groups, ordered = groups[order], weights[order]
    larger = ordered.cumsum() - ordered  # may wrap around, which leaves its differences right
    larger -= larger[np.searchsorted(groups, groups)]
    kept = np.empty_like(weights)
    kept[order] = (larger + ordered).clip(trim, total - trim) - larger.clip(trim, total - trim)
    return kept


def _has_larger(groups: NDArray[np.int64], count: int) -> NDArray[np.bool_]:
    """Mark the sorted values that have `count` larger ones in their group."""
    has_larger = np.zeros(len(groups), bool)
    has_larger[count:] = groups[count:] == groups[: max(len(groups) - count, 0)]
    return has_larger


def _sort_by_group(
    columns: NDArray[np.int64], values: NDArray[np.float64]
) -> tuple[NDArray[np.int64], NDArray[np.float64]]:
    """Sort values by column and sign, and by descending size within such a group.

    Returns:
        Twice the column of each value, plus 1 if it is negative; and its absolute value.
    """
    with np.errstate(over="ignore", under="ignore"):
        singles = values.astype(np.float32)
    if not (singles == values).all() or columns.max(initial=0) >= 2**31:
        groups, sizes = 2 * columns + (values < 0), np.abs(values)
        order = np.lexsort((-sizes, groups))
        return groups[order], sizes[order]
    # For float32 values, group and size fit into one integer: the first bit of a float is its
    # sign, and the others are in the order of its size. Sorting integers is many times faster.
    keys = columns << 32 | singles.view(np.uint32) ^ np.uint32(2**31 - 1)
    keys.sort()
    bits = (keys & (2**31 - 1) ^ (2**31 - 1)).astype(np.uint32)
    return keys >> 31, bits.view(np.float32).astype(np.float64)
