"""Means of the values around a robust center: Meamed and Phocas."""

import math
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation._blocks import by_columns
from comlad.aggregation._columns import mean_around_reducer
from comlad.aggregation._protocol import ColumnReducer, Context, NeedsHonestMajority, checked_count
from comlad.aggregation._trimmed_mean import Median, TrimmedMean, Trimming


@dataclass(frozen=True, slots=True)
class MeanAroundMedian(NeedsHonestMajority):
    """The mean of the values nearest to the median ("Meamed", Xie et al., arXiv 1802.10116).

    In every coordinate, it averages the n − f values nearest to the median. Ties go to the smaller
    value; in ByzFL they depend on the order of the vectors and on the CPU. Requires n > 2f.
    """

    uses_weights = True

    def kappa(self, n: int, f: int) -> float:
        """4f/(n − f) · (1 + κ of the median)."""
        return _kappa_around(Median().kappa(n, f), n, f)

    def __call__(self, vectors: NDArray[np.floating], context: Context) -> NDArray[np.float64]:
        n, f = checked_count(self, vectors, context), context.f
        return by_columns(mean_around_reducer((n - 1) // 2, n - f, context.weights), vectors)

    def column_reducer(self, n: int, f: int) -> ColumnReducer:
        return mean_around_reducer((n - 1) // 2, n - f)


@dataclass(frozen=True, slots=True)
class Phocas(Trimming):
    """The mean of the values nearest to the trimmed mean (Xie et al., arXiv 1805.09682).

    In every coordinate, it computes the mean without the b largest and the b smallest values, and
    then averages the n − b values nearest to that mean. Ties go to the smaller value. The
    robustness guarantee requires b ≥ f.
    """

    uses_weights = True

    def kappa(self, n: int, f: int) -> float:
        """4f/(n − f) · (1 + κ of the trimmed mean), if b = f."""
        return _kappa_around(TrimmedMean(self.trim).kappa(n, f), n, f)

    def __call__(self, vectors: NDArray[np.floating], context: Context) -> NDArray[np.float64]:
        b = self.removed_count(n := checked_count(self, vectors, context), context.f)
        return by_columns(mean_around_reducer(b, n - b, context.weights), vectors)

    def column_reducer(self, n: int, f: int) -> ColumnReducer:
        b = self.removed_count(n, f)
        return mean_around_reducer(b, n - b)


def _kappa_around(kappa: float, n: int, f: int) -> float:
    """The κ of averaging the n − f values nearest to a center c whose own κ is `kappa`.

    Let S be any n − f values, with mean x̄ and variance V. The averaged set replaces at most f
    values of S with values that are no farther from c. So
    |aggregate − x̄| ≤ 2/(n − f) · Σ|x − c|, summed over the replaced values. Its square is at most
    4f/(n − f) times the mean of (x − c)² over S, which is V + (c − x̄)².
    """
    return 4 * f / (n - f) * (1 + kappa) if math.isfinite(kappa) else math.inf
