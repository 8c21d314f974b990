"""Pre-aggregators: nearest-neighbor mixing (NNM), bucketing and norm clipping.

A pre-aggregator transforms the n vectors, f of which may be Byzantine, before the aggregator sees
them. The `PreAggregator` protocol documents the methods that these classes share:

- `__call__` maps vectors of shape (n, Q) to shape (n', Q), where n' is the number of outputs.
- `column_transform` returns the same map as a function of a block of w columns, shape (n, w).
- `shortfall` returns an error message if n is too small for f. The two methods above then raise it
  as a ConfigError.
- `kappa_before` returns the combined robustness coefficient κ of this pre-aggregator when it runs
  before an aggregator whose own coefficient is `kappa`; see `CertifiedAggregator`.

If the vectors have sample weights, a vector with weight w counts as w copies, and n and f count
copies. `Vectors` is a float32 or float64 array, `Floats` is a float64 array, and a `Matrix` is
either `Vectors` or a lazy matrix.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.aggregation._blocks import Floats, Matrix, Vectors, map_column_blocks
from comlad.algorithms.aggregation._copies import first_copies, order_statistic
from comlad.algorithms.aggregation._distances import distance_order, norms
from comlad.algorithms.aggregation._interface import (
    ColumnTransform,
    Component,
    Context,
    NeedsHonestMajority,
    PreAggregatorCapabilities,
)
from comlad.config.checks import require
from comlad.config.fields import PositiveInt

# Bucketing always reports its coefficients for up to this many vectors.
_MAX_REPORTED_ROWS = 1000


@dataclass(frozen=True, slots=True)
class NearestNeighborMixing(Component):
    """Replace each vector with the mean of its n − f nearest neighbors, including itself (NNM).

    Allouah, Farhadkhani, Guerraoui, Gupta, Pinot and Stephan, "Fixing by Mixing", AISTATS 2023.
    Ties are broken at random rather than by device ID, which an attacker may have chosen.

    NNM raises the accuracy on non-IID data, but it also mixes nearby Byzantine vectors into the
    honest ones. It can therefore let through backdoors that the aggregator alone would stop.
    """

    capabilities = PreAggregatorCapabilities(
        uses_weights=True,
        ignores_zero_columns=True,
        blockwise=True,
        averages=True,
        tolerates_rounding=True,
    )

    def shortfall(self, n: int, f: int) -> str | None:
        return None if 0 <= f < n else self._unmet("n > f", n, f)

    def output_counts(self, n: int, f: int) -> tuple[int, int]:
        return n, f

    def kappa_before(self, kappa: float, n: int, f: int) -> float:
        """Return 8f/(n − f) · (1 + κ), the κ of NNM followed by the aggregator (Lemma 1)."""
        if not math.isfinite(kappa):
            return math.inf
        return 8 * f / (n - f) * (1 + kappa)

    def __call__(self, vectors: Vectors, context: Context) -> Vectors:
        # Draw even if there are no ties, because the aggregator may use the generator next.
        order = context.rng.permutation(len(vectors))
        return map_column_blocks(self._mixing(vectors, context, lambda: order), vectors)

    def column_transform(self, vectors: Matrix, context: Context) -> ColumnTransform:
        # Most rounds have no ties, so draw the order only if it is needed. Skipping the draw is
        # safe: only coordinate-wise aggregators, which draw nothing, follow a column transform.
        return self._mixing(vectors, context, lambda: context.rng.permutation(len(vectors)))

    def _mixing(
        self, vectors: Matrix, context: Context, draw_order: Callable[[], NDArray[np.intp]]
    ) -> Mixing:
        """Compute and report the n×n mixing matrix.

        Row i holds the coefficients with which the vectors are averaged into output i. `draw_order`
        returns the permutation of the vectors that breaks ties.
        """
        n = self._checked_count(vectors, context)  # the total weight, if there are weights
        neighbor_count = n - context.f
        distances = distance_order(vectors, context.weights)
        if context.weights is None:
            share = vectors.dtype.type(1 / neighbor_count)
            is_neighbor = _mark_smallest(distances, neighbor_count, draw_order)
            coefficients = is_neighbor * share  # 0 for the vectors that are not neighbors
        else:
            order = draw_order()
            shuffled_positions = np.argsort(distances[:, order], kind="stable")
            nearest_first = order[shuffled_positions]
            copies = first_copies(nearest_first, context.weights, neighbor_count)
            coefficients = (copies / neighbor_count).astype(vectors.dtype)

        context.report_coefficients(coefficients)
        # Use a matrix product: gathering the neighbors would copy n × (n − f) × Q values.
        return Mixing(coefficients)


@dataclass(frozen=True, slots=True, eq=False)
class Mixing:
    """A `ColumnTransform` that multiplies a block of shape (n, w) by a matrix of shape (n', n)."""

    weights: Vectors

    def __call__(self, block: Vectors) -> Vectors:
        return self.weights @ block  # type: ignore[no-any-return]


def _mark_smallest(
    distances: Floats, count: int, draw_order: Callable[[], NDArray[np.intp]]
) -> NDArray[np.bool_]:
    """Mark the `count` smallest values of every row, breaking ties in a random order."""
    # The threshold of a row is its `count`-th smallest value.
    thresholds = np.partition(distances, count - 1, axis=1)[:, count - 1]
    thresholds = thresholds[:, None]
    smallest: NDArray[np.bool_] = distances <= thresholds
    # A row has more than `count` marks only if it has ties, and then the total is too large.
    has_no_surplus = np.count_nonzero(smallest) == count * len(smallest)
    if has_no_surplus:
        return smallest

    # In some rows, too many values equal the threshold. Shuffle the columns of those rows, and keep
    # only as many of the tied values as are needed.
    rows = np.flatnonzero(np.count_nonzero(smallest, axis=1) > count)
    order = draw_order()
    shuffled = distances[rows][:, order]
    is_below = shuffled < thresholds[rows]
    is_tied = shuffled == thresholds[rows]
    ties_needed = count - np.count_nonzero(is_below, axis=1, keepdims=True)
    is_needed_tie = is_tied & (np.cumsum(is_tied, axis=1) <= ties_needed)
    # Assigning to the columns in `order` undoes the shuffle.
    smallest[rows[:, None], order] = is_below | is_needed_tie
    return smallest


@dataclass(frozen=True, slots=True)
class Bucketing(Component):
    """Replace random groups of s vectors with their means (Karimireddy et al., ICLR 2022).

    "Byzantine-Robust Learning on Heterogeneous Datasets via Bucketing", Algorithm 1. The last
    bucket may have fewer than s vectors. Up to f of the ⌈n/s⌉ buckets contain a Byzantine vector.
    Honest buckets must be the majority, which limits s to about n/(2f).

    Args:
        size: s, the number of vectors in a bucket.
    """

    size: PositiveInt = 2

    capabilities = PreAggregatorCapabilities(
        ignores_zero_columns=True, blockwise=True, averages=True, tolerates_rounding=True
    )

    def shortfall(self, n: int, f: int) -> str | None:
        buckets, byzantine = self.output_counts(n, f)
        if 0 <= 2 * byzantine < buckets:
            return None
        return (
            f"Bucketing with size = {self.size} puts {n} vectors into {buckets} buckets, and "
            f"{byzantine} of the buckets may be Byzantine; it requires an honest majority"
        )

    def output_counts(self, n: int, f: int) -> tuple[int, int]:
        buckets = (n + self.size - 1) // self.size
        return buckets, min(f, buckets)

    def __call__(self, vectors: Vectors, context: Context) -> Vectors:
        return map_column_blocks(self.column_transform(vectors, context), vectors)

    def column_transform(self, vectors: Matrix, context: Context) -> ColumnTransform:
        n = self._checked_count(vectors, context)
        if self.size == 1:
            # Do not shuffle, so that each row still belongs to its device. The transform copies
            # the block, because a `ColumnTransform` must return a new array.
            context.report_coefficients(np.ones(n))
            return np.copy
        order = context.rng.permutation(n)
        buckets = [order[start : start + self.size] for start in range(0, n, self.size)]
        # For thousands of short vectors, the report would take far more memory than they do.
        is_affordable = n <= _MAX_REPORTED_ROWS or n < 2 * vectors.shape[1]
        if context.reports is not None and is_affordable:
            context.report_coefficients(_averaging_matrix(buckets, n))

        def bucket_means(block: Vectors) -> Vectors:
            means = np.empty((len(buckets), block.shape[1]), block.dtype)
            for index, bucket in enumerate(buckets):
                total = block[bucket[0]].astype(np.float64)  # float32 sums of huge vectors overflow
                for row in bucket[1:]:
                    total += block[row]
                np.divide(total, len(bucket), out=means[index], casting="same_kind")
            return means

        return bucket_means

    def weights_objection(self) -> str | None:
        return "a small Byzantine device would corrupt the bucket of a large one; use nnm"


def _averaging_matrix(buckets: list[NDArray[np.intp]], n: int) -> Floats:
    """The matrix that maps n vectors to the means of their buckets, shape (buckets, n)."""
    matrix = np.zeros((len(buckets), n))
    for row, bucket in zip(matrix, buckets, strict=True):
        row[bucket] = 1 / len(bucket)
    return matrix


class _Clipper(Component, ABC):
    """A base class that scales each vector down to a maximum norm.

    A vector with an infinite norm becomes 0.
    """

    __slots__ = ()

    capabilities = PreAggregatorCapabilities(uses_weights=True)

    @abstractmethod
    def _limit(self, row_norms: Floats, context: Context) -> float:
        """The maximum norm in this round, given the norms of all vectors, shape (n,)."""

    def output_counts(self, n: int, f: int) -> tuple[int, int]:
        return n, f

    def __call__(self, vectors: Vectors, context: Context) -> Vectors:
        return map_column_blocks(self.column_transform(vectors, context), vectors)

    def column_transform(self, vectors: Matrix, context: Context) -> ColumnTransform:
        self._checked_count(vectors, context)
        row_norms = norms(vectors)
        limit = self._limit(row_norms, context)

        is_clipped = row_norms > limit
        factors = np.ones(len(vectors))
        factors[is_clipped] = limit / row_norms[is_clipped]
        context.report_coefficients(factors)
        return lambda block: block * factors[:, None].astype(block.dtype)


@dataclass(frozen=True, slots=True)
class Clipping(_Clipper):
    """Clip vectors to the median norm or a fixed norm (Pascanu et al., ICML 2013, Algorithm 1).

    Each vector x becomes x · min(1, limit/‖x‖₂). Clipping has no robustness coefficient κ, because
    honest vectors may be clipped too. Clipping to the median norm does not need to know f.

    Suppose that a minority of the devices is Byzantine, and holds a fraction w of the total weight.
    After clipping to the median norm, their contribution to the mean has a norm of at most w times
    the largest honest norm. This does not bound the damage: a few updates of honest length can ruin
    a model, as in the attack `max-loss`.

    Args:
        limit: The maximum norm, or "median" for the median norm of each round. Each device counts
            once in that median, even with sample weights.
    """

    limit: float | Literal["median"]

    capabilities = PreAggregatorCapabilities(
        ignores_zero_columns=True, blockwise=True, sparse=True, clips=True, tolerates_rounding=True
    )

    def __post_init__(self) -> None:
        is_positive = not isinstance(self.limit, str) and 0 < self.limit < math.inf
        requirement = 'must be a positive number or "median"'
        require(is_positive or self.limit == "median", "limit", self.limit, requirement)

    def _limit(self, row_norms: Floats, context: Context) -> float:
        return float(np.median(row_norms)) if self.limit == "median" else self.limit


@dataclass(frozen=True, slots=True)
class AdaptiveRobustClipping(NeedsHonestMajority, _Clipper):
    """Clip the k largest vectors to the next largest norm (ARC, Allouah et al., ICLR 2025).

    "Adaptive Gradient Clipping for Robust Federated Learning", arXiv 2405.14432. The number of
    clipped vectors is k = ⌊2f(n − f)/n⌋. Requires n > 2f.
    """

    capabilities = PreAggregatorCapabilities(
        ignores_zero_columns=True, blockwise=True, sparse=True, clips=True, tolerates_rounding=True
    )

    def kappa_before(self, kappa: float, n: int, f: int) -> float:
        """Return the combined coefficient κ + k/(n − f − k), which is at most κ + 2f/(n − 2f).

        The n − f honest vectors have the mean x̄ and the variance V before clipping, and x̄' and V'
        after it. Of these vectors, c ≤ k are clipped. D is the sum of the squared reductions of
        their norms. The proof has four steps:

        1. Clipping projects onto a ball, so no distance grows. The squared distance between a
           clipped and an unclipped vector shrinks by at least the squared reduction of the norm.
           Hence V − V' ≥ (n − f − c)D/(n − f)².
        2. By Cauchy–Schwarz and step 1, ‖x̄ − x̄'‖² ≤ cD/(n − f)² ≤ c/(n − f − c) · (V − V').
        3. For any a > 0, ‖aggregate − x̄‖² ≤ (1 + a)κV' + (1 + 1/a)‖x̄ − x̄'‖².
        4. With a = c/(κ(n − f − c)), the bound of step 3 is at most (κ + c/(n − f − c))V.
        """
        clipped = _clipped_count(n, f)
        return kappa + clipped / (n - f - clipped)

    def _limit(self, row_norms: Floats, context: Context) -> float:
        n = context.count(row_norms)
        unclipped_count = n - _clipped_count(n, context.f)
        # The limit is the largest unclipped norm. Ranks ascend, and start at 0.
        return float(order_statistic(row_norms, context.weights, rank=unclipped_count - 1))


def _clipped_count(n: int, f: int) -> int:
    """Return k = ⌊2f(n − f)/n⌋, the number of vectors that ARC clips if all norms differ."""
    return 2 * f * (n - f) // n
