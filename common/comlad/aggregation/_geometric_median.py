"""The geometric median."""

import math
from dataclasses import dataclass
from typing import ClassVar, Literal

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation._blocks import by_columns, weighted_sum
from comlad.aggregation._columns import median_rule
from comlad.aggregation._copies import as_factors, of_rows
from comlad.aggregation._distances import (
    central_row,
    inner_products,
    norms,
    rows_in_range,
    squared_distances_to,
    squared_distances_to_mean,
)
from comlad.aggregation._protocol import Context, NeedsHonestMajority, checked_count
from comlad.config import require

# With this many steps the result counts as exact. Some dozens are usually enough, and each
# costs no more than a product with the n×n matrix.
_EXACT = 1000
# The largest relative change of a weight in the last step.
_TOLERANCE = 1e-12


@dataclass(frozen=True, slots=True)
class GeometricMedian(NeedsHonestMajority):
    """The point with the smallest sum of distances to all vectors (RFA, Pillutla et al., 2022).

    "Robust Aggregation for Federated Learning", IEEE Transactions on Signal Processing 70,
    Algorithm 2, the smoothed Weiszfeld algorithm: z ← Σ α_i x_i / Σ α_i with
    α_i = 1 / max(ν, ‖z − x_i‖), until no weight changes by more than 1e-12 of itself. ByzFL does
    3 iterations from zero with ν = 0.1.

    Needs n > 2f. Vectors whose squared norm overflows have weight 0.

    Args:
        iterations: The most steps.
        smoothing: ν; default: 1e-6 of the radius of the smallest ball about a vector that holds
            more than half of the vectors.
        start: The first z: "median", coordinate-wise, or "zero" as in ByzFL. Vectors at zero
            hold back the first steps from there.
    """

    iterations: int = _EXACT
    smoothing: float | None = None
    start: Literal["median", "zero"] = "median"

    uses_weights: ClassVar[bool] = True

    def __post_init__(self) -> None:
        require(self.iterations >= 1, "iterations", self.iterations, "must be at least 1")
        if self.smoothing is not None:
            right = "must be a positive number"
            require(0 < self.smoothing < math.inf, "smoothing", self.smoothing, right)

    def kappa(self, n: int, f: int) -> float:
        """4(1 + f/(n − 2f))², of the exact geometric median (Allouah et al., AISTATS 2023).

        Infinite where the result may not be exact: with fewer iterations, with a fixed ν, which
        may exceed all distances, and from zero.
        """
        exact = self.start == "median" and self.iterations >= _EXACT and self.smoothing is None
        if n <= 2 * f or not exact:
            return math.inf
        return 4 * (1 + f / (n - 2 * f)) ** 2

    def __call__(self, vectors: NDArray[np.floating], context: Context) -> NDArray[np.float64]:
        checked_count(self, vectors, context)
        gram = inner_products(vectors, context.weights)
        rows = rows_in_range(gram, context.weights)
        gram = gram[np.ix_(rows, rows)]
        row, square = central_row(gram, of_rows(context.weights, rows))
        if square == 0 and self.smoothing is None:  # more than half of the vectors are equal
            majority: NDArray[np.floating] = vectors[rows[row]]
            return majority.astype(np.float64)
        smoothing = self.smoothing or 1e-6 * math.sqrt(square)
        distances = self._distances_to_start(vectors, context)[rows]
        copies = as_factors(context.weights, len(vectors))[rows]
        weights = _normalized(copies / np.maximum(smoothing, distances))
        for _ in range(self.iterations - 1):
            # After the first step z is a weighted mean of the vectors.
            distances = np.sqrt(squared_distances_to_mean(gram, weights))
            former, weights = weights, _normalized(copies / np.maximum(smoothing, distances))
            if (np.abs(weights - former) <= _TOLERANCE * former).all():
                break
        all_weights = np.zeros(len(vectors))
        all_weights[rows] = weights
        return weighted_sum(all_weights, vectors)

    def _distances_to_start(
        self, vectors: NDArray[np.floating], context: Context
    ) -> NDArray[np.float64]:
        if self.start == "zero":
            return norms(vectors)
        median = by_columns(median_rule(context.count(vectors), context.weights), vectors)
        return np.sqrt(squared_distances_to(vectors, median))


def _normalized(weights: NDArray[np.float64]) -> NDArray[np.float64]:
    normalized: NDArray[np.float64] = weights / weights.sum()
    return normalized
