"""The geometric median."""

import math
from dataclasses import dataclass
from typing import Literal

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation._blocks import weighted_sum
from comlad.aggregation._copies import as_factors, of_rows, order_statistic
from comlad.aggregation._distances import (
    central_row,
    finite_gram,
    median_and_squares,
    norms,
    squared_distances_to_mean,
)
from comlad.aggregation._gram import FactoredGram
from comlad.aggregation._protocol import Context, NeedsHonestMajority, checked_count
from comlad.aggregation._trimmed_mean import Median
from comlad.config import PositiveFloat, PositiveInt, Validated

# The result counts as exact with this many iterations. A few dozen usually suffice.
_EXACT = 1000
# The iteration stops when no weight changes by more than this fraction.
_TOLERANCE = 1e-12


@dataclass(frozen=True, slots=True)
class GeometricMedian(NeedsHonestMajority, Validated):
    """The point with the smallest sum of distances to all vectors (RFA, Pillutla et al., 2022).

    "Robust Aggregation for Federated Learning", IEEE Transactions on Signal Processing 70,
    Algorithm 2. The smoothed Weiszfeld algorithm repeats z ← Σ α_i x_i / Σ α_i with
    α_i = 1 / max(ν, ‖z − x_i‖) until the relative change of every weight is at most 1e-12. ByzFL
    runs 3 iterations from zero with ν = 0.1.

    Requires n > 2f. Vectors whose squared norm overflows get weight 0.

    Args:
        iterations: The maximum number of iterations.
        smoothing: ν (default: 1e-6 times the radius of the smallest ball that is centered on a
            vector and contains more than half of the vectors). With more than 1,000 vectors and
            n ≥ 2Q, the ball is centered on the coordinate-wise median.
        start: The initial z: the coordinate-wise "median", or "zero" as in ByzFL. From "zero",
            vectors at the origin slow down the first iterations.
    """

    iterations: PositiveInt = _EXACT
    smoothing: PositiveFloat | None = None
    start: Literal["median", "zero"] = "median"

    uses_weights = True

    def kappa(self, n: int, f: int) -> float:
        """4(1 + f/(n − 2f))² for the exact geometric median (Allouah et al., AISTATS 2023).

        It is infinite if the result may be inexact: with fewer iterations, a fixed ν or a zero
        start.
        """
        exact = self.start == "median" and self.iterations >= _EXACT and self.smoothing is None
        return Median().kappa(n, f) if exact else math.inf

    def __call__(self, vectors: NDArray[np.floating], context: Context) -> NDArray[np.float64]:
        n = checked_count(self, vectors, context)
        rows, gram = finite_gram(vectors, context.weights)
        if self.start == "median" or isinstance(gram, FactoredGram):
            squares = median_and_squares(vectors, context.weights)[1]
        if isinstance(gram, FactoredGram):  # finding the central row would take n² distances
            row = int(squares[rows].argmin())
            square = float(order_statistic(squares, context.weights, n // 2))
        else:
            row, square = central_row(gram, of_rows(context.weights, rows))
        if square == 0 and self.smoothing is None:  # more than half of the vectors are equal
            majority: NDArray[np.floating] = vectors[rows[row]]
            return majority.astype(np.float64)
        smoothing = self.smoothing or 1e-6 * math.sqrt(square)
        distances = (norms(vectors) if self.start == "zero" else np.sqrt(squares))[rows]
        copies, weights = as_factors(context.weights, len(vectors))[rows], None
        for _ in range(self.iterations):
            previous, weights = weights, copies / np.maximum(smoothing, distances)
            weights /= weights.sum()
            if previous is not None and (np.abs(weights - previous) <= _TOLERANCE * previous).all():
                break
            # From now on, z is a weighted mean of the vectors.
            distances = np.sqrt(squared_distances_to_mean(gram, weights))
        assert weights is not None
        return weighted_sum(weights, vectors, rows)
