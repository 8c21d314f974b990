"""FABA."""

import math
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation._blocks import weighted_sum
from comlad.aggregation._copies import as_factors, of_rows
from comlad.aggregation._distances import inner_products, rows_in_range, squared_distances_to_mean
from comlad.aggregation._protocol import Context, NeedsHonestMajority, checked_count


@dataclass(frozen=True, slots=True)
class FABA(NeedsHonestMajority):
    """The mean after removing, f times, the vector farthest from the mean (Xia et al., IJCAI 2019).

    The mean is computed again after each removal. "FABA: An Algorithm for Fast Aggregation
    against Byzantine Attacks in Distributed Neural Networks". Ties are broken at random.

    Needs n > 2f.
    """

    uses_weights: ClassVar[bool] = True

    def kappa(self, n: int, f: int) -> float:
        """(f(1 + 2ρ) + √f)² / (n − f), where ρ = f/(n − 2f).

        Let V be the mean of ‖x_i − x̄‖² over the n − f honest vectors. Unless exactly the f
        Byzantine vectors are removed, an honest x_h is. Take the first: it is removed from
        among all honest and b ≤ f Byzantine vectors with mean µ, none of which is farther from
        µ than D = ‖x_h − µ‖. So ‖µ − x̄‖ ≤ b/(n − f) · D and D ≤ ‖x_h − x̄‖ + ‖µ − x̄‖; with
        ‖x_h − x̄‖² ≤ (n − f)V that is D ≤ (1 + ρ)√((n − f)V) and ‖µ − x̄‖ ≤ ρ√((n − f)V). In
        the end k ≤ f Byzantine vectors, no farther than D from µ, are left in place of k honest
        x_j, and (n − f)‖aggregate − x̄‖ ≤ kD + k‖µ − x̄‖ + Σ‖x_j − x̄‖, where the sum is at most
        √(k(n − f)V).
        """
        if n <= 2 * f:
            return math.inf
        return (f * (1 + 2 * f / (n - 2 * f)) + math.sqrt(f)) ** 2 / (n - f)

    def __call__(self, vectors: NDArray[np.floating], context: Context) -> NDArray[np.float64]:
        n = checked_count(self, vectors, context)
        order = context.rng.permutation(len(vectors))
        gram = inner_products(vectors, context.weights)[np.ix_(order, order)]
        # Vectors that are out of range are the farthest from any mean: they are removed first.
        rows = rows_in_range(gram, of_rows(context.weights, order))
        gram, order = gram[np.ix_(rows, rows)], order[rows]
        left = as_factors(context.weights, len(vectors))[order]
        count = sum(map(int, left.tolist()))  # a sum of floats is not exact above 2^53
        while count > n - context.f:
            # Computed again each time: subtracting the removed vector from the mean would
            # leave its rounding errors there.
            squares = squared_distances_to_mean(gram, left / count)
            farthest = np.argmax(np.where(left, squares, -1))
            # Without one of its copies the farthest vector is still the farthest.
            removed = min(int(left[farthest]), count - (n - context.f))
            left[farthest] -= removed
            count -= removed
        weights = np.zeros(len(vectors))
        weights[order] = left / count
        return weighted_sum(weights, vectors)
