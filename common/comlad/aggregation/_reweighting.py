"""Iteratively reweighted means: geometric median, maximum correntropy and centered clipping."""

import math
from dataclasses import dataclass
from typing import Annotated, Literal

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation._blocks import Floats, weighted_sum
from comlad.aggregation._copies import as_factors, median_of, of_rows, order_statistic
from comlad.aggregation._distances import (
    central_row,
    finite_gram,
    median_and_squares,
    norms,
    squared_distances_to,
    squared_distances_to_mean,
)
from comlad.aggregation._gram import FactoredGram
from comlad.aggregation._protocol import Context, NeedsHonestMajority, checked_count
from comlad.aggregation._trimmed_mean import Median
from comlad.config import PositiveFloat, PositiveInt, Validated

# The geometric median counts as exact with this many iterations. A few dozen usually suffice.
_EXACT = 1000
# The geometric median stops when no weight changes by more than this fraction.
_WEIGHT_TOLERANCE = 1e-12
# Maximum correntropy stops when the norm of a step is at most this fraction of the bandwidth.
_STEP_TOLERANCE = 1e-8
_Radius = Annotated[float, lambda x: x > 0, "must be positive"]  # infinity clips nothing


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
        copies, weights = as_factors(context.weights, len(vectors))[rows], np.zeros(len(rows))
        for _ in range(self.iterations):
            previous, weights = weights, copies / np.maximum(smoothing, distances)
            weights /= weights.sum()
            if (np.abs(weights - previous) <= _WEIGHT_TOLERANCE * previous).all():
                break
            # From now on, z is a weighted mean of the vectors.
            distances = np.sqrt(squared_distances_to_mean(gram, weights))
        return weighted_sum(weights, vectors, rows)


@dataclass(frozen=True, slots=True)
class MaximumCorrentropy(NeedsHonestMajority, Validated):
    """A local maximum of Σ exp(−‖z − x_i‖² / 2σ²) (Luan, Li, Liu and Chen, TNNLS 36(1), 2025).

    "Robust federated learning: maximum correntropy aggregation against Byzantine attacks". Starting
    from the coordinate-wise median, it repeats z ← Σ k_i x_i / Σ k_i, where k_i is the kernel at z,
    until z moves by less than 1e-8 σ. The default σ is our own, because we could not verify the
    paper's choice.

    Requires n > 2f. Vectors whose squared norm overflows get weight 0.

    Args:
        bandwidth: σ (default: the square root of the median squared distance to the coordinate-wise
            median).
        iterations: The maximum number of iterations.
    """

    bandwidth: PositiveFloat | None = None
    iterations: PositiveInt = 50

    uses_weights = True

    def __call__(self, vectors: NDArray[np.floating], context: Context) -> NDArray[np.float64]:
        checked_count(self, vectors, context)
        start, squares = median_and_squares(vectors, context.weights)
        if self.bandwidth is None:
            variance = median_of(squares, context.weights)
        else:
            variance = self.bandwidth * self.bandwidth  # may be infinite; ** would raise
        if variance == 0:  # most vectors are equal to the start
            return start
        rows, gram = finite_gram(vectors, context.weights)
        copies = as_factors(context.weights, len(vectors))[rows]
        weights = _kernel(squares[rows], variance, copies)
        for _ in range(self.iterations - 1):
            squares = squared_distances_to_mean(gram, weights)
            previous, weights = weights, _kernel(squares, variance, copies)
            step = weights - previous
            if step @ gram @ step <= _STEP_TOLERANCE**2 * variance:
                break
        return weighted_sum(weights, vectors, rows)


def _kernel(squares: Floats, variance: float, copies: Floats) -> Floats:
    """The normalized kernel weights k_i / Σ k_j."""
    # Divide by the kernel of the nearest vector, because all k_i could underflow.
    with np.errstate(over="ignore"):
        kernel = np.exp((squares.min() - squares) / (2 * variance)) * copies
    return np.asarray(kernel / kernel.sum())


@dataclass(frozen=True, slots=True)
class CenteredClipping(NeedsHonestMajority, Validated):
    """The mean of vectors clipped around the previous aggregate (Karimireddy et al., ICML 2021).

    Karimireddy, He and Jaggi, "Learning from History for Byzantine Robust Optimization". It repeats
    v ← v + (1/n) Σ (x_i − v) · min(1, τ / ‖x_i − v‖) for L iterations. v starts at the previous
    aggregate, or at 0 in the first round.

    The paper sets τ in proportion to the standard deviation of the honest vectors, which is
    unknown, and a fixed τ (100 in ByzFL) suits only one gradient scale. Our default, which is not
    from a paper, is the median of ‖x_i − v‖, recomputed in each iteration. It is at most the
    largest honest distance, so Byzantine vectors move v by at most f/n of that distance per
    iteration.

    Requires n > 2f. It has no κ, because the result depends on the previous aggregate.

    Args:
        radius: τ, the clipping radius (default: the median distance).
        iterations: L, the number of iterations.
    """

    radius: _Radius | None = None
    iterations: PositiveInt = 3

    uses_previous = True
    uses_weights = True

    def __call__(self, vectors: NDArray[np.floating], context: Context) -> NDArray[np.float64]:
        n, dimension = checked_count(self, vectors, context), vectors.shape[1]
        center = np.zeros(dimension) if context.previous is None else context.previous
        for _ in range(self.iterations):
            distances = np.sqrt(squared_distances_to(vectors, center))
            radius = median_of(distances, context.weights) if self.radius is None else self.radius
            factors = as_factors(context.weights, len(vectors))
            far = distances > radius
            factors[far] *= radius / distances[far]
            center = weighted_sum(factors / n, vectors) + (1 - factors.sum() / n) * center
        return center
