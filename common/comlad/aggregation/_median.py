"""The coordinate-wise median."""

import math
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation._blocks import by_columns
from comlad.aggregation._columns import median_rule
from comlad.aggregation._protocol import (
    ColumnRule,
    Context,
    NeedsHonestMajority,
    checked_count,
)
from comlad.aggregation._trimmed_mean import trimmed_mean_of_sparse


@dataclass(frozen=True, slots=True)
class Median(NeedsHonestMajority):
    """The coordinate-wise median (Yin et al., ICML 2018, Definition 1).

    For an even number of vectors, it is the mean of the two middle values. The median is zero in
    every coordinate where most vectors are zero, as happens with aggressive random sparsification.
    Requires n > 2f.
    """

    uses_weights: ClassVar[bool] = True

    def kappa(self, n: int, f: int) -> float:
        """4(1 + ρ)² with ρ = f/(n − 2f) (Allouah et al., AISTATS 2023, Table 1)."""
        return 4 * (1 + f / (n - 2 * f)) ** 2 if 2 * f < n else math.inf

    def __call__(self, vectors: NDArray[np.floating], context: Context) -> NDArray[np.float64]:
        n = checked_count(self, vectors, context)
        return by_columns(median_rule(n, context.weights), vectors)

    def column_rule(self, n: int, f: int) -> ColumnRule:
        return median_rule(n)

    def aggregate_sparse(
        self,
        indices: NDArray[np.int64],
        values: NDArray[np.float64],
        n: int,
        dimension: int,
        context: Context,
    ) -> NDArray[np.float64]:
        # Trim all but the one or two middle values.
        return trimmed_mean_of_sparse(
            indices, values, n, dimension, (n - 1) // 2, weights=context.weights
        )
