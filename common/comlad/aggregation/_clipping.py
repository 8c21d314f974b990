"""Clipping of vectors to a norm: a fixed one, the median one, or that of ARC."""

import math
from dataclasses import dataclass
from typing import ClassVar, Literal

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation._blocks import by_columns
from comlad.aggregation._copies import order_statistic
from comlad.aggregation._distances import norms
from comlad.aggregation._protocol import (
    ColumnTransform,
    Context,
    NeedsHonestMajority,
    checked_count,
    unmet,
)
from comlad.aggregation._rows import Matrix
from comlad.config import require


@dataclass(frozen=True, slots=True)
class Clipping:
    """Clip vectors to the median norm, or a fixed one (Pascanu et al., ICML 2013, Algorithm 1).

    x ← x · min(1, limit/‖x‖₂) bounds the effect of a Byzantine vector. It has no κ, as honest
    vectors may be clipped too. With the median as limit and `mean` as the rule it needs no f:
    fewer than half of the devices, with a share δ of the weight, add at most δ times an honest
    norm to the aggregate.

    Args:
        limit: The largest norm that is not clipped, or "median": the median of the norms in each
            round. Each device counts once in it, also with weights.
    """

    limit: float | Literal["median"]

    uses_weights: ClassVar[bool] = True

    def __post_init__(self) -> None:
        right = 'must be above 0 and finite, or "median"'
        is_valid = (
            self.limit == "median" if isinstance(self.limit, str) else 0 < self.limit < math.inf
        )
        require(is_valid, "limit", self.limit, right)

    def shortfall(self, n: int, f: int) -> str | None:
        return None if n >= 1 else unmet(self, "n ≥ 1", n, f)

    def output_counts(self, n: int, f: int) -> tuple[int, int]:
        return n, f

    def __call__(self, vectors: NDArray[np.floating], context: Context) -> NDArray[np.floating]:
        return by_columns(self.column_transform(vectors, context), vectors)

    def column_transform(self, vectors: Matrix, context: Context) -> ColumnTransform:
        checked_count(self, vectors, context)
        lengths = norms(vectors)
        return _clip(lengths, float(np.median(lengths)) if self.limit == "median" else self.limit)


@dataclass(frozen=True, slots=True)
class AdaptiveRobustClipping(NeedsHonestMajority):
    """Clip the k largest vectors to the norm of the next one (ARC, Allouah et al., ICLR 2025).

    k = ⌊2f(n − f)/n⌋. Allouah, Guerraoui, Gupta, Jellouli, Rizk and Stephan, "Adaptive
    Gradient Clipping for Robust Federated Learning" (arXiv 2405.14432). Needs n > 2f.
    """

    uses_weights: ClassVar[bool] = True

    def output_counts(self, n: int, f: int) -> tuple[int, int]:
        return n, f

    def kappa_before(self, kappa: float, n: int, f: int) -> float:
        """κ + k/(n − f − k), which is at most κ + 2f/(n − 2f).

        Let V be the mean of ‖x_i − x̄‖² over the n − f honest vectors, c ≤ k of which are
        clipped, V' the same after clipping, with mean x̄', and D the sum of the squared
        reductions of their norms. Clipping is a projection onto a ball: it increases no
        distance, and reduces the squared distance between a clipped and an unclipped vector by
        at least the squared reduction of the norm. So V − V' ≥ (n − f − c)D/(n − f)², and by
        Cauchy–Schwarz ‖x̄ − x̄'‖² ≤ cD/(n − f)² ≤ c/(n − f − c) · (V − V').
        For any a > 0 the squared error is at most (1 + a)κV' + (1 + 1/a)‖x̄ − x̄'‖², and
        a = c/(κ(n − f − c)) makes that (κ + c/(n − f − c))V.
        """
        clipped = _most_clipped(n, f)
        return kappa + clipped / (n - f - clipped)

    def __call__(self, vectors: NDArray[np.floating], context: Context) -> NDArray[np.floating]:
        return by_columns(self.column_transform(vectors, context), vectors)

    def column_transform(self, vectors: Matrix, context: Context) -> ColumnTransform:
        n, lengths = checked_count(self, vectors, context), norms(vectors)
        limit = order_statistic(lengths, context.weights, n - _most_clipped(n, context.f) - 1)
        return _clip(lengths, float(limit))


def _most_clipped(n: int, f: int) -> int:
    """k; fewer are clipped if several have the norm of the limit."""
    # In whole numbers: a product of floats may be just below one.
    return 2 * f * (n - f) // n


def _clip(lengths: NDArray[np.float64], limit: float) -> ColumnTransform:
    """Scale vectors longer than the limit down to it; those of infinite length to 0."""
    factors = np.ones(len(lengths))
    long = lengths > limit
    factors[long] = limit / lengths[long]
    return lambda block: block * factors[:, None].astype(block.dtype)
