"""Filters, which repeatedly remove the most outlying vector: FABA and CAF."""

import math
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation._blocks import weighted_sum
from comlad.aggregation._copies import as_factors
from comlad.aggregation._distances import finite_gram, squared_distances_to_mean
from comlad.aggregation._protocol import Context, NeedsHonestMajority, checked_count


@dataclass(frozen=True, slots=True)
class FABA(NeedsHonestMajority):
    """Remove the vector farthest from the mean f times, then average (Xia et al., IJCAI 2019).

    "FABA: An Algorithm for Fast Aggregation against Byzantine Attacks in Distributed Neural
    Networks". The mean is recomputed after each removal. Ties are broken at random.

    Requires n > 2f.
    """

    uses_weights = True

    def kappa(self, n: int, f: int) -> float:
        """(f(1 + 2ρ) + √f)² / (n − f), where ρ = f/(n − 2f).

        Let V be the mean of ‖x_i − x̄‖² over the n − f honest vectors, and x_h the first honest
        vector that is removed; if there is none, the aggregate is x̄. At that point all honest and
        b ≤ f Byzantine vectors remain, with mean µ, and none is farther from µ than D = ‖x_h − µ‖.
        So ‖µ − x̄‖ ≤ b/(n − f) · D and D ≤ ‖x_h − x̄‖ + ‖µ − x̄‖. With ‖x_h − x̄‖² ≤ (n − f)V, this
        gives D ≤ (1 + ρ)√((n − f)V) and ‖µ − x̄‖ ≤ ρ√((n − f)V). In the end, k ≤ f Byzantine
        vectors within D of µ replace k honest x_j, so
        (n − f)‖aggregate − x̄‖ ≤ kD + k‖µ − x̄‖ + Σ‖x_j − x̄‖. The sum is at most √(k(n − f)V).
        """
        if n <= 2 * f:
            return math.inf
        return (f * (1 + 2 * f / (n - 2 * f)) + math.sqrt(f)) ** 2 / (n - f)

    def __call__(self, vectors: NDArray[np.floating], context: Context) -> NDArray[np.float64]:
        n = checked_count(self, vectors, context)
        # Vectors whose norms overflow are the farthest from any mean, so they are removed first.
        order, gram = finite_gram(vectors, context.weights, context.rng.permutation(len(vectors)))
        copies = as_factors(context.weights, len(vectors))[order]
        count = sum(map(int, copies.tolist()))  # a sum of floats is not exact above 2^53
        while count > n - context.f:
            # Recompute the mean: subtracting a huge vector would leave its rounding error behind.
            squares = squared_distances_to_mean(gram, copies / count)
            farthest = np.argmax(np.where(copies, squares, -1))
            # The farthest vector stays the farthest after one of its copies is removed.
            removed = min(int(copies[farthest]), count - (n - context.f))
            copies[farthest] -= removed
            count -= removed
        return weighted_sum(copies / count, vectors, order)


@dataclass(frozen=True, slots=True)
class CAF(NeedsHonestMajority):
    """The covariance-bound-agnostic filter (Allouah, Guerraoui and Stephan, ICML 2025).

    "Towards Trustworthy Federated Learning with Untrusted Participants". The weights c_i start at
    1. While Σ c_i > n − 2f, each c_i is multiplied by 1 − τ_i / max τ, where τ_i = ⟨v, x_i − µ⟩².
    Here µ is the weighted mean, and v is the top eigenvector of the weighted covariance, with
    eigenvalue λ. The maximum is over the vectors with c_i > 0, so each step removes one vector. The
    aggregate is the µ with the lowest λ. We compute v exactly from the n×n Gram matrix; ByzFL runs
    one power iteration from a random vector.

    Requires n > 2f. Vectors whose squared norm overflows start with weight 0.
    """

    uses_weights = True

    def kappa(self, n: int, f: int) -> float:
        """2f/(n − 3f) · (1 + √(2(1 + ρ)))², where ρ = f/(n − 2f); infinite for n ≤ 3f.

        Let λ_H be the top eigenvalue of the honest vectors, which is at most their variance. A step
        removes weight from each vector in proportion to c_i τ_i. If every step removed more
        Byzantine than honest weight, less than 2f would be removed in total and the loop would
        never end. In the first step that does not, the honest terms make up at least half of
        Σ c_i τ_i = λ Σ c_i. They sum to at most (n − f)λ_H + (Σ of the Byzantine c_i) · λ, because
        the mean of a subset with relative weight p is within √(λ(1 − p)/p) of µ along v. At least
        as much Byzantine as honest weight has been removed so far, so λ ≤ 2(n − f)λ_H/(n − 2f),
        which also bounds the lowest λ. The weights at the lowest λ sum to more than n − 2f, and the
        honest ones to more than n − 3f. They therefore overlap with uniform weights on the honest
        vectors by s > (n − 3f)/(n − f), and ‖µ − x̄‖ ≤ √((1 − s)/s) (√λ + √λ_H).
        """
        if n <= 3 * f:
            return math.inf
        return 2 * f / (n - 3 * f) * (1 + math.sqrt(2 * (n - f) / (n - 2 * f))) ** 2

    def __call__(self, vectors: NDArray[np.floating], context: Context) -> NDArray[np.float64]:
        n = checked_count(self, vectors, context)
        rows, gram = finite_gram(vectors, context.weights)
        weights = best = as_factors(context.weights, len(vectors))[rows]
        lowest = math.inf
        while weights.sum() > n - 2 * context.f:
            eigenvalue, scores = _top_direction(np.asarray(gram), weights)
            if eigenvalue < lowest:
                lowest, best = eigenvalue, weights
            if not scores.any():  # all remaining vectors are equal
                break
            weights = weights * (1 - scores)
        return weighted_sum(best / best.sum(), vectors, rows)


def _top_direction(
    gram: NDArray[np.float64], weights: NDArray[np.float64]
) -> tuple[float, NDArray[np.float64]]:
    """Compute λ and each vector's τ_i / max τ, which is 0 for a vector of weight 0."""
    shares = weights / weights.sum()
    to_mean = gram @ shares
    centered = gram - to_mean[:, None] - to_mean + shares @ to_mean
    # The covariance Σ p_i y_i y_iᵀ has the eigenvalues of the n×n matrix √p_i ⟨y_i, y_j⟩ √p_j,
    # and v = Σ √p_i u_i y_i / √λ for an eigenvector u of that matrix.
    roots = np.sqrt(shares)
    values, bases = np.linalg.eigh(roots[:, None] * centered * roots)
    along = np.where(weights > 0, np.abs(centered @ (roots * bases[:, -1])), 0)
    if (farthest := along.max()) > 0:
        along /= farthest  # before squaring, which could overflow
    return float(values[-1]), along**2
