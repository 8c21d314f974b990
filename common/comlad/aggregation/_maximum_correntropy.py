"""Maximum correntropy aggregation."""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation._blocks import Floats, weighted_sum
from comlad.aggregation._copies import as_factors, median_of
from comlad.aggregation._distances import finite_gram, median_and_squares, squared_distances_to_mean
from comlad.aggregation._protocol import Context, NeedsHonestMajority, checked_count
from comlad.config import PositiveFloat, PositiveInt, Validated

# The iteration stops when the norm of a step is at most this fraction of the bandwidth.
_TOLERANCE = 1e-8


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
            if step @ gram @ step <= _TOLERANCE**2 * variance:
                break
        return weighted_sum(weights, vectors, rows)


def _kernel(squares: Floats, variance: float, copies: Floats) -> Floats:
    """The normalized kernel weights k_i / Σ k_j."""
    # Divide by the kernel of the nearest vector, because all k_i could underflow.
    with np.errstate(over="ignore"):
        kernel = np.exp((squares.min() - squares) / (2 * variance)) * copies
    return np.asarray(kernel / kernel.sum())
