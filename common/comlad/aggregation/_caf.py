"""CAF, the covariance-bound-agnostic filter."""

import math
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation._blocks import weighted_sum
from comlad.aggregation._copies import as_factors
from comlad.aggregation._distances import inner_products, rows_in_range
from comlad.aggregation._protocol import Context, NeedsHonestMajority, checked_count


@dataclass(frozen=True, slots=True)
class CAF(NeedsHonestMajority):
    """The covariance-bound-agnostic filter (Allouah, Guerraoui and Stephan, ICML 2025).

    "Towards Trustworthy Federated Learning with Untrusted Participants". The weights c_i start
    at 1. While Σ c_i > n − 2f, each c_i is multiplied by 1 − τ_i / max τ, where
    τ_i = ⟨v, x_i − µ⟩², µ is the weighted mean, and v the eigenvector of the largest eigenvalue
    λ of the weighted covariance. The maximum is over the vectors that still have c_i > 0, so that
    each step removes one. The aggregate is the µ with the lowest λ. The eigenvector is exact, from
    the n×n matrix of inner products; ByzFL does one step of the power method from a random vector.

    Needs n > 2f. Vectors whose squared norm overflows start with weight 0.
    """

    uses_weights: ClassVar[bool] = True

    def kappa(self, n: int, f: int) -> float:
        """2f/(n − 3f) · (1 + √(2(1 + ρ)))², where ρ = f/(n − 2f); infinite for n ≤ 3f.

        Let λ_H be the honest vectors' largest eigenvalue, at most their variance. A step
        takes weight from each vector in proportion to c_i τ_i. If every step took more from
        the Byzantine vectors than from the honest ones, less than 2f would be taken in all and
        the steps would never end. At the first step that does not, the honest part of
        Σ c_i τ_i = λ Σ c_i is at least half of it. It is at most
        (n − f)λ_H + (Σ of the Byzantine c_i) · λ, as the mean of a part of weight p is off µ
        along v by at most √(λ(1 − p)/p). As no less was taken from the Byzantine vectors so
        far, λ ≤ 2(n − f)λ_H/(n − 2f) follows, and the lowest λ is no greater. The weights there
        add up to more than n − 2f, the honest ones to more than n − 3f. They share a part
        s > (n − 3f)/(n − f) with equal weights of the honest vectors, and
        ‖µ − x̄‖ ≤ √((1 − s)/s) (√λ + √λ_H).
        """
        if n <= 3 * f:
            return math.inf
        return 2 * f / (n - 3 * f) * (1 + math.sqrt(2 * (n - f) / (n - 2 * f))) ** 2

    def __call__(self, vectors: NDArray[np.floating], context: Context) -> NDArray[np.float64]:
        n = checked_count(self, vectors, context)
        gram = inner_products(vectors, context.weights)
        rows = rows_in_range(gram, context.weights)
        gram = gram[np.ix_(rows, rows)]
        weights = best = as_factors(context.weights, len(vectors))[rows]
        lowest = math.inf
        while weights.sum() > n - 2 * context.f:
            eigenvalue, scores = _top_direction(gram, weights)
            if eigenvalue < lowest:
                lowest, best = eigenvalue, weights
            if not scores.any():  # all vectors with a weight are equal
                break
            weights = weights * (1 - scores)
        all_weights = np.zeros(len(vectors))
        all_weights[rows] = best / best.sum()
        return weighted_sum(all_weights, vectors)


def _top_direction(
    gram: NDArray[np.float64], weights: NDArray[np.float64]
) -> tuple[float, NDArray[np.float64]]:
    """λ, and τ_i / max τ of each vector; 0 for vectors of weight 0."""
    shares = weights / weights.sum()
    to_mean = gram @ shares
    centered = gram - to_mean[:, None] - to_mean + shares @ to_mean
    # The covariance Σ p_i y_i y_iᵀ has the eigenvalues of the n×n matrix √p_i ⟨y_i, y_j⟩ √p_j,
    # and v = Σ √p_i u_i y_i / √λ for an eigenvector u of that matrix.
    roots = np.sqrt(shares)
    values, bases = np.linalg.eigh(roots[:, None] * centered * roots)
    along = np.where(weights > 0, np.abs(centered @ (roots * bases[:, -1])), 0)
    if (farthest := along.max()) > 0:
        along /= farthest  # before the square, which might overflow
    return float(values[-1]), along**2
