"""Means of the values around a robust center: Meamed and Phocas."""

import math
from dataclasses import dataclass
from functools import partial
from typing import ClassVar

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation._blocks import by_columns
from comlad.aggregation._columns import (
    Columns,
    SortedColumns,
    column_means,
    mean_around_median,
    means_of_nearest,
    weighted_mean_around,
)
from comlad.aggregation._protocol import (
    ColumnRule,
    Context,
    NeedsHonestMajority,
    checked_count,
)
from comlad.aggregation._trimmed_mean import Median, TrimmedMean, Trimming


@dataclass(frozen=True, slots=True)
class MeanAroundMedian(NeedsHonestMajority):
    """The mean of the values nearest to the median ("Meamed", Xie et al., arXiv 1802.10116).

    In every coordinate, it averages the n − f values nearest to the median. Ties go to the smaller
    value; in ByzFL they depend on the order of the vectors and on the CPU. Requires n > 2f.
    """

    uses_weights: ClassVar[bool] = True

    def kappa(self, n: int, f: int) -> float:
        """4f/(n − f) · (1 + κ of the median)."""
        return _kappa(Median().kappa(n, f), n, f)

    def __call__(self, vectors: NDArray[np.floating], context: Context) -> NDArray[np.float64]:
        n, f = checked_count(self, vectors, context), context.f
        if (weights := context.weights) is None:
            return by_columns(self.column_rule(n, f), vectors)
        mean = partial(weighted_mean_around, weights=weights, trim=(n - 1) // 2, count=n - f)
        return by_columns(mean, vectors)

    def column_rule(self, n: int, f: int) -> ColumnRule:
        return SortedColumns(partial(mean_around_median, count=n - f))


@dataclass(frozen=True, slots=True)
class Phocas(Trimming):
    """The mean of the values nearest to the trimmed mean (Xie et al., arXiv 1805.09682).

    In every coordinate, it computes the mean without the b largest and the b smallest values, and
    then averages the n − b values nearest to that mean. Ties go to the smaller value. The
    robustness guarantee requires b ≥ f.
    """

    uses_weights: ClassVar[bool] = True

    def kappa(self, n: int, f: int) -> float:
        """4f/(n − f) · (1 + κ of the trimmed mean), if b = f."""
        return _kappa(TrimmedMean(self.trim).kappa(n, f), n, f)

    def __call__(self, vectors: NDArray[np.floating], context: Context) -> NDArray[np.float64]:
        n, f = checked_count(self, vectors, context), context.f
        if (weights := context.weights) is None:
            return by_columns(self.column_rule(n, f), vectors)
        trim = self.removed_count(n, f)
        mean = partial(weighted_mean_around, weights=weights, trim=trim, count=n - trim)
        return by_columns(mean, vectors)

    def column_rule(self, n: int, f: int) -> ColumnRule:
        return SortedColumns(partial(_mean_around_trimmed_mean, trim=self.removed_count(n, f)))


def _mean_around_trimmed_mean(columns: Columns, trim: int) -> NDArray[np.float64]:
    count = len(columns) - trim
    return means_of_nearest(columns, column_means(columns[trim:count]), count)


def _kappa(kappa: float, n: int, f: int) -> float:
    """The κ of averaging the n − f values nearest to a center c whose own κ is `kappa`.

    Let S be any n − f values, with mean x̄ and variance V. The averaged set replaces at most f
    values of S with values that are no farther from c. So
    |aggregate − x̄| ≤ 2/(n − f) · Σ|x − c|, summed over the replaced values. Its square is at most
    4f/(n − f) times the mean of (x − c)² over S, which is V + (c − x̄)².
    """
    return 4 * f / (n - f) * (1 + kappa) if math.isfinite(kappa) else math.inf
