"""Norm clipping: to a fixed norm, to the median norm, or adaptively (ARC)."""

import math
from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import Literal

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation._blocks import Matrix, by_columns
from comlad.aggregation._copies import order_statistic
from comlad.aggregation._distances import norms
from comlad.aggregation._protocol import (
    ColumnTransform,
    Context,
    NeedsHonestMajority,
    NeedsOneVector,
    checked_count,
)
from comlad.config import require


class _Clipper(ABC):
    """Scales vectors down to a norm limit; a vector with an infinite norm becomes 0."""

    __slots__ = ()
    uses_weights = True

    @abstractmethod
    def _limit(self, row_norms: NDArray[np.float64], context: Context) -> float: ...

    def output_counts(self, n: int, f: int) -> tuple[int, int]:
        return n, f

    def __call__(self, vectors: NDArray[np.floating], context: Context) -> NDArray[np.floating]:
        return by_columns(self.column_transform(vectors, context), vectors)

    def column_transform(self, vectors: Matrix, context: Context) -> ColumnTransform:
        checked_count(self, vectors, context)
        factors, row_norms = np.ones(len(vectors)), norms(vectors)
        limit = self._limit(row_norms, context)
        large = row_norms > limit
        factors[large] = limit / row_norms[large]
        return lambda block: block * factors[:, None].astype(block.dtype)


@dataclass(frozen=True, slots=True)
class Clipping(NeedsOneVector, _Clipper):
    """Clip vectors to the median norm or a fixed norm (Pascanu et al., ICML 2013, Algorithm 1).

    x ← x · min(1, limit/‖x‖₂) bounds the effect of a Byzantine vector. It has no κ, because honest
    vectors may be clipped too. Clipping to the median norm before `mean` does not depend on f: a
    minority of the devices with a fraction δ of the weight adds at most δ times an honest norm to
    the aggregate.

    Args:
        limit: The maximum norm, or "median" for the median norm of each round. Each device counts
            once in that median, even with sample weights.
    """

    limit: float | Literal["median"]

    def __post_init__(self) -> None:
        is_valid = not isinstance(self.limit, str) and 0 < self.limit < math.inf
        requirement = 'must be a positive number or "median"'
        require(is_valid or self.limit == "median", "limit", self.limit, requirement)

    def _limit(self, row_norms: NDArray[np.float64], context: Context) -> float:
        return float(np.median(row_norms)) if self.limit == "median" else self.limit


@dataclass(frozen=True, slots=True)
class AdaptiveRobustClipping(NeedsHonestMajority, _Clipper):
    """Clip the k largest vectors to the next largest norm (ARC, Allouah et al., ICLR 2025).

    k = ⌊2f(n − f)/n⌋. Allouah, Guerraoui, Gupta, Jellouli, Rizk and Stephan, "Adaptive Gradient
    Clipping for Robust Federated Learning", arXiv 2405.14432. Requires n > 2f.
    """

    def kappa_before(self, kappa: float, n: int, f: int) -> float:
        """κ + k/(n − f − k), which is at most κ + 2f/(n − 2f).

        Let V be the mean of ‖x_i − x̄‖² over the n − f honest vectors, and V' and x̄' their
        variance and mean after clipping. Let c ≤ k of them be clipped, and let D be the sum of the
        squared reductions of their norms. Clipping is a projection onto a ball. It never increases
        a distance, and it reduces the squared distance between a clipped and an unclipped vector by
        at least the squared reduction of the norm. So V − V' ≥ (n − f − c)D/(n − f)², and by
        Cauchy–Schwarz ‖x̄ − x̄'‖² ≤ cD/(n − f)² ≤ c/(n − f − c) · (V − V'). For any a > 0, the
        squared error is at most (1 + a)κV' + (1 + 1/a)‖x̄ − x̄'‖². Choosing a = c/(κ(n − f − c))
        gives (κ + c/(n − f − c))V.
        """
        clipped = _clipped_count(n, f)
        return kappa + clipped / (n - f - clipped)

    def _limit(self, row_norms: NDArray[np.float64], context: Context) -> float:
        n = context.count(row_norms)
        rank = n - _clipped_count(n, context.f) - 1
        return float(order_statistic(row_norms, context.weights, rank))


def _clipped_count(n: int, f: int) -> int:
    """k, in integer arithmetic. Fewer vectors are clipped if several norms equal the limit."""
    return 2 * f * (n - f) // n
