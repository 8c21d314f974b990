"""Centered clipping."""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation._blocks import weighted_sum
from comlad.aggregation._copies import as_factors, median_of
from comlad.aggregation._distances import squared_distances_to
from comlad.aggregation._protocol import Context, NeedsHonestMajority, checked_count
from comlad.config import require


@dataclass(frozen=True, slots=True)
class CenteredClipping(NeedsHonestMajority):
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

    radius: float | None = None
    iterations: int = 3

    uses_previous = True
    uses_weights = True

    def __post_init__(self) -> None:
        require(self.radius is None or self.radius > 0, "radius", self.radius, "must be positive")
        require(self.iterations >= 1, "iterations", self.iterations, "must be at least 1")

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
