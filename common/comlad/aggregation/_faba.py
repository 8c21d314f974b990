"""FABA, which repeatedly removes the vector farthest from the mean."""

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
