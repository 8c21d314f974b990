"""Coordinate-wise aggregators: means, the trimmed mean, the median, and means around them.

Each coordinate of the aggregate depends only on the same coordinate of the n vectors, f of which
may be Byzantine. The `kappa` methods return the robustness coefficient κ; see
`CertifiedAggregator`. LAD is the gradient coding method of Li, Allouah, Guerraoui, Skoglund and
Xiao (arXiv 2603.28780). ByzFL is a library of robust aggregators that we compare with.
"""

import math
from abc import ABC, abstractmethod
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.aggregation._blocks import (
    Floats,
    Indices,
    Vectors,
    map_column_blocks,
    weighted_sum,
)
from comlad.algorithms.aggregation._columns import mean_around_reducer, trimmed_mean_reducer
from comlad.algorithms.aggregation._copies import (
    Weights,
    as_factors,
    times_weights,
    tolerated_count,
)
from comlad.algorithms.aggregation._influence import (
    mean_around_coefficients,
    trimmed_mean_coefficients,
)
from comlad.algorithms.aggregation._interface import (
    AggregatorCapabilities,
    ColumnReducer,
    Component,
    Context,
    NeedsHonestMajority,
)
from comlad.config.checks import require

_FLOAT32_MAGNITUDE_MASK = 2**31 - 1  # all bits except the sign


@dataclass(frozen=True, slots=True)
class Mean(Component):
    """The mean of all vectors, which is not robust ("vanilla averaging", LAD, Section VII)."""

    capabilities = AggregatorCapabilities(
        uses_weights=True,
        ignores_zero_columns=True,
        blockwise=True,
        reduces_columns=True,
        sparse=True,
        averages=True,
        plain_mean=True,
        tolerates_rounding=True,
    )

    def __call__(self, vectors: Vectors, context: Context) -> Floats:
        n = self._checked_count(vectors, context)
        if context.weights is not None:
            return weighted_sum(context.weights / n, vectors)
        return map_column_blocks(_mean, vectors)

    def column_reducer(self, n: int, f: int) -> ColumnReducer:
        return _mean

    def column_coefficients(self, block: Floats, context: Context) -> Floats:
        """The coefficients, shape (n, 1), because all columns have the same."""
        return as_factors(context.weights, len(block))[:, None] / context.count(block)

    def aggregate_sparse(
        self, indices: Indices, values: Floats, n: int, dimension: int, context: Context
    ) -> Floats:
        weighted = times_weights(values, context.weights)
        return np.bincount(indices, weighted, minlength=dimension) / n


@dataclass(frozen=True, slots=True)
class MeanOfSenders(Component):
    """The mean of the nonzero values in each coordinate, for sparse vectors; not robust.

    After top-k, most coordinates have at most one sender, and the plain mean would divide their
    values by n. Even after clipping, a Byzantine vector determines every coordinate that no other
    device sends. DeMo also averages over the senders (Peng et al., arXiv 2411.19870).
    """

    capabilities = AggregatorCapabilities(
        uses_weights=True,
        ignores_zero_columns=True,
        blockwise=True,
        sparse=True,
        averages=True,
        tolerates_rounding=True,
    )

    def __call__(self, vectors: Vectors, context: Context) -> Floats:
        self._checked_count(vectors, context)
        factors = as_factors(context.weights, len(vectors))[:, None]

        def mean(block: Vectors) -> Floats:
            sender_weight = (factors * (block != 0)).sum(axis=0)
            sums = (factors * block).sum(axis=0)
            return np.asarray(sums / np.maximum(sender_weight, 1))

        return map_column_blocks(mean, vectors)

    def column_coefficients(self, block: Floats, context: Context) -> Floats:
        sent_weights = as_factors(context.weights, len(block))[:, None] * (block != 0)
        return np.asarray(sent_weights / np.maximum(sent_weights.sum(axis=0), 1))

    def aggregate_sparse(
        self, indices: Indices, values: Floats, n: int, dimension: int, context: Context
    ) -> Floats:
        weights = context.weights
        is_sent = values != 0
        sender_weight = np.bincount(indices, times_weights(is_sent, weights), minlength=dimension)
        sums = np.bincount(indices, times_weights(values, weights), minlength=dimension)
        return sums / np.maximum(sender_weight, 1)


def _mean(block: Vectors) -> Floats:
    return np.asarray(block.mean(axis=0, dtype=np.float64))


@dataclass(frozen=True, slots=True)
class Trimming(Component):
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
        return f if self.trim is None else tolerated_count(self.trim, n)

    def shortfall(self, n: int, f: int) -> str | None:
        count = self.removed_count(n, f)
        if 0 <= 2 * count < n:
            return None
        if self.trim is None:
            return self._unmet("n > 2f", n, f)
        return f"trim = {self.trim} drops {count} values at each end, which leaves none of {n}"

    def weights_objection(self) -> str | None:
        if self.trim is None or isinstance(self.trim, float):
            return None
        return "an integer trim counts vectors, not samples; use a fraction or remove it"


class _MeanOfMiddle(Component, ABC):
    """A base class for aggregators that trim both ends of each coordinate and average the rest."""

    __slots__ = ()

    capabilities = AggregatorCapabilities(uses_weights=True, reduces_columns=True, sparse=True)

    @abstractmethod
    def _trim(self, n: int, f: int) -> int:
        """The number of values, or the weight, to drop at each end."""

    def __call__(self, vectors: Vectors, context: Context) -> Floats:
        n = self._checked_count(vectors, context)
        trim = self._trim(n, context.f)
        return map_column_blocks(trimmed_mean_reducer(trim, context.weights), vectors)

    def column_reducer(self, n: int, f: int) -> ColumnReducer:
        return trimmed_mean_reducer(self._trim(n, f))

    def column_coefficients(self, block: Floats, context: Context) -> Floats:
        trim = self._trim(context.count(block), context.f)
        return trimmed_mean_coefficients(block, context.weights, trim)

    def aggregate_sparse(
        self, indices: Indices, values: Floats, n: int, dimension: int, context: Context
    ) -> Floats:
        trim = self._trim(n, context.f)
        if context.weights is None:
            return _sparse_trimmed_mean(indices, values, n=n, dimension=dimension, trim=trim)

        kept_weights = _kept_weights(indices, values, context.weights, total=n, trim=trim)
        shares = kept_weights / (n - 2 * trim)
        del kept_weights  # it has one entry per value
        means = np.bincount(indices, shares * values, minlength=dimension)
        return means.astype(np.float64, copy=False)


@dataclass(frozen=True, slots=True)
class TrimmedMean(Trimming, _MeanOfMiddle):
    """The coordinate-wise trimmed mean (Yin et al., ICML 2018, Definition 2).

    In every coordinate, it drops the b largest and the b smallest values and averages the rest. The
    robustness guarantee requires b ≥ f. We interpret the LAD paper's trimming parameter 0.1 as b/n,
    even though that gives b < f. With the paper's random sparsification, most values are zero, so
    b = f would leave only zeros.
    """

    capabilities = AggregatorCapabilities(
        ignores_zero_columns=True, blockwise=True, tolerates_rounding=True
    )

    def kappa(self, n: int, f: int) -> float:
        """Return κ = 6ρ(1 + ρ), where ρ = f/(n − 2f) (Allouah et al., AISTATS 2023, Table 1).

        The bound is proven only if exactly f values are dropped at each end.
        """
        if self.removed_count(n, f) != f or 2 * f >= n:
            return math.inf
        rho = f / (n - 2 * f)
        return 6 * rho * (1 + rho)

    def _trim(self, n: int, f: int) -> int:
        return self.removed_count(n, f)


@dataclass(frozen=True, slots=True)
class Median(NeedsHonestMajority, _MeanOfMiddle):
    """The coordinate-wise median (Yin et al., ICML 2018, Definition 1).

    For an even number of vectors, it is the mean of the two middle values. The median is zero in
    every coordinate where most vectors are zero, as happens with aggressive random sparsification.
    Requires n > 2f.
    """

    capabilities = AggregatorCapabilities(
        ignores_zero_columns=True, blockwise=True, tolerates_rounding=True
    )

    def kappa(self, n: int, f: int) -> float:
        """Return κ = 4(1 + ρ)², where ρ = f/(n − 2f) (Allouah et al., AISTATS 2023, Table 1)."""
        if 2 * f >= n:
            return math.inf
        return 4 * (1 + f / (n - 2 * f)) ** 2

    def _trim(self, n: int, f: int) -> int:
        return (n - 1) // 2  # keeps the one or two middle values


@dataclass(frozen=True, slots=True)
class MeanAroundMedian(NeedsHonestMajority):
    """The mean of the values nearest to the median ("Meamed", Xie et al., arXiv 1802.10116).

    In every coordinate, it averages the n − f values nearest to the median. Ties are split evenly;
    in ByzFL they depend on the order of the vectors and on the CPU. Requires n > 2f.
    """

    capabilities = AggregatorCapabilities(
        uses_weights=True,
        ignores_zero_columns=True,
        blockwise=True,
        reduces_columns=True,
        tolerates_rounding=True,
    )

    def kappa(self, n: int, f: int) -> float:
        """Return κ = 4f/(n − f) · (1 + κ of the median); `_kappa_around` has the proof."""
        return _kappa_around(Median().kappa(n, f), n, f)

    def __call__(self, vectors: Vectors, context: Context) -> Floats:
        n = self._checked_count(vectors, context)
        reducer = mean_around_reducer(
            trim=(n - 1) // 2, count=n - context.f, weights=context.weights
        )
        return map_column_blocks(reducer, vectors)

    def column_reducer(self, n: int, f: int) -> ColumnReducer:
        return mean_around_reducer(trim=(n - 1) // 2, count=n - f)

    def column_coefficients(self, block: Floats, context: Context) -> Floats:
        n = context.count(block)
        trim = (n - 1) // 2
        return mean_around_coefficients(block, context.weights, trim=trim, count=n - context.f)


@dataclass(frozen=True, slots=True)
class Phocas(Trimming):
    """The mean of the values nearest to the trimmed mean (Xie et al., arXiv 1805.09682).

    In every coordinate, it computes the mean without the b largest and the b smallest values, and
    then averages the n − b values nearest to that mean. Ties are split evenly. The robustness
    guarantee requires b ≥ f.
    """

    capabilities = AggregatorCapabilities(
        uses_weights=True,
        ignores_zero_columns=True,
        blockwise=True,
        reduces_columns=True,
        tolerates_rounding=True,
    )

    def kappa(self, n: int, f: int) -> float:
        """Return κ = 4f/(n − f) · (1 + κ of the trimmed mean); `_kappa_around` has the proof."""
        return _kappa_around(TrimmedMean(self.trim).kappa(n, f), n, f)

    def __call__(self, vectors: Vectors, context: Context) -> Floats:
        n = self._checked_count(vectors, context)
        b = self.removed_count(n, context.f)
        reducer = mean_around_reducer(trim=b, count=n - b, weights=context.weights)
        return map_column_blocks(reducer, vectors)

    def column_reducer(self, n: int, f: int) -> ColumnReducer:
        b = self.removed_count(n, f)
        return mean_around_reducer(trim=b, count=n - b)

    def column_coefficients(self, block: Floats, context: Context) -> Floats:
        n = context.count(block)
        b = self.removed_count(n, context.f)
        return mean_around_coefficients(block, context.weights, trim=b, count=n - b)


def _kappa_around(kappa: float, n: int, f: int) -> float:
    """The κ of averaging the n − f values nearest to a center c whose own κ is `kappa`.

    Let S be any n − f values, with mean x̄ and variance V. The averaged set replaces at most f
    values of S with values that are no farther from c. So
    |aggregate − x̄| ≤ 2/(n − f) · Σ|x − c|, summed over the replaced values. Its square is at most
    4f/(n − f) times the mean of (x − c)² over S, which is V + (c − x̄)².
    """
    if not math.isfinite(kappa):
        return math.inf
    return 4 * f / (n - f) * (1 + kappa)


def _sparse_trimmed_mean(
    indices: Indices, values: Floats, *, n: int, dimension: int, trim: int
) -> Floats:
    """The trimmed mean of n sparse vectors, whose indices and values are concatenated.

    Zeros sort between negative and positive values, so each sign is trimmed separately. A *group*
    consists of the values with the same column and sign; see `_group_ids`.
    """
    # Trimming empties every column with at most `trim` values, as is common in sparse data.
    may_remain = np.bincount(indices)[indices] > trim
    groups, magnitudes = _sort_by_group(indices[may_remain], values[may_remain])

    # Consider a positive value; negative values are symmetric. It survives the trimming of the top
    # if its group has at least `trim` larger values. It is trimmed from the bottom if its group has
    # at least n − `trim` larger values, which happens only in a column with few zeros.
    is_kept = _has_larger_values(groups, trim) & ~_has_larger_values(groups, n - trim)
    groups = groups[is_kept]
    magnitudes = magnitudes[is_kept]

    # Sum each group with `bincount`. `np.add.reduceat` would sum in a different order, which
    # changes the rounding.
    is_first = np.ones(len(groups), bool)
    is_first[1:] = groups[1:] != groups[:-1]
    group_numbers = is_first.cumsum() - 1
    sums = np.bincount(group_numbers, magnitudes)
    del group_numbers  # it has one entry per value
    columns, sign_bits = np.divmod(groups[is_first], 2)
    is_positive = sign_bits == 0

    # Write only the columns that have values, so that untouched pages need no memory.
    result = np.zeros(dimension)
    result[columns[is_positive]] = sums[is_positive]
    result[columns[~is_positive]] -= sums[~is_positive]
    result[columns] = result[columns] / (n - 2 * trim)
    return result


def _group_ids(columns: Indices, values: Floats) -> Indices:
    """The group of each value: 2 · column, plus 1 if the value is negative."""
    return 2 * columns + (values < 0)


def _kept_weights(
    columns: Indices, values: Floats, weights: Weights, total: int, trim: int
) -> Weights:
    """Return the weight that each value keeps when both ends of its column are trimmed.

    Args:
        columns: The coordinate of each value.
        values: The concatenated values of all sparse vectors.
        weights: The weight of each value, which is the weight of its vector.
        total: The total weight W of the vectors.
        trim: The weight to drop at each end.
    """
    groups = _group_ids(columns, values)
    order = np.lexsort((-np.abs(values), groups))
    groups = groups[order]
    sorted_weights = weights[order]

    # For each value, sum the weights of the larger magnitudes in its group: take a running sum over
    # all groups, and subtract that sum at the first value of the group.
    # The running sum may wrap around, but the differences stay correct.
    first_rank = sorted_weights.cumsum() - sorted_weights
    first_rank -= first_rank[np.searchsorted(groups, groups)]

    # Counted from its end of the column, a value occupies one rank per unit of weight, starting at
    # `first_rank`. It keeps the part of that interval that lies between `low` and `high`.
    low, high = trim, total - trim
    kept = np.empty_like(weights)
    kept[order] = (first_rank + sorted_weights).clip(low, high) - first_rank.clip(low, high)
    return kept


def _has_larger_values(groups: Indices, count: int) -> NDArray[np.bool_]:
    """Mark the values that have at least `count` larger magnitudes in their group.

    `groups` must be in the order that `_sort_by_group` returns.
    """
    has_larger = np.zeros(len(groups), bool)
    has_larger[count:] = groups[count:] == groups[: max(len(groups) - count, 0)]
    return has_larger


def _sort_by_group(columns: Indices, values: Floats) -> tuple[Indices, Floats]:
    """Sort by group, then by descending magnitude; return the groups and the magnitudes."""
    with np.errstate(over="ignore", under="ignore"):
        as_float32 = values.astype(np.float32)
    fits_in_64_bits = (as_float32 == values).all() and columns.max(initial=0) < 2**31
    if not fits_in_64_bits:
        groups = _group_ids(columns, values)
        magnitudes = np.abs(values)
        order = np.lexsort((-magnitudes, groups))
        return groups[order], magnitudes[order]

    # Sorting integers is many times faster. A key consists of the column, the sign bit, and the 31
    # magnitude bits of the float32. The magnitude bits are inverted, so that larger magnitudes sort
    # first.
    mask = _FLOAT32_MAGNITUDE_MASK
    keys = (columns << 32) | (as_float32.view(np.uint32) ^ np.uint32(mask))
    keys.sort()
    magnitude_bits = ((keys & mask) ^ mask).astype(np.uint32)
    return keys >> 31, magnitude_bits.view(np.float32).astype(np.float64)
