"""MDA, minimum-diameter averaging."""

import math
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation._cliques import Conflicts
from comlad.aggregation._copies import mean_of_first, of_rows, order_statistic
from comlad.aggregation._distances import squared_distances
from comlad.aggregation._protocol import Context, NeedsHonestMajority, checked_count

# The search has up to 1.47^f branches. For f = 50, the hardest graph we found took 0.6 s.
_MAX_F = 50


@dataclass(frozen=True, slots=True)
class MDA(NeedsHonestMajority):
    """The mean of the n − f vectors with the smallest diameter (El Mhamdi et al., PODC 2020).

    Minimum-diameter averaging, from "Genuinely Distributed Byzantine Machine Learning". The
    diameter of a subset is its largest pairwise distance. Distances that agree to 12 digits are
    tied, and ties are broken at random. Instead of trying all subsets, the search bisects on the
    diameter r: a subset exists if f vertices cover all edges longer than r.

    Requires n > 2f, and f ≤ 50 with `exact`.

    Args:
        exact: Find the smallest diameter. If false, use the smallest ball that is centered on a
            vector and contains n − f vectors; its diameter is at most twice the optimum.
    """

    exact: bool = True

    uses_weights = True

    def shortfall(self, n: int, f: int) -> str | None:
        if self.exact and f > _MAX_F:
            return f"exact MDA requires f ≤ {_MAX_F}, but f is {f}; set exact = false"
        return NeedsHonestMajority.shortfall(self, n, f)

    def kappa(self, n: int, f: int) -> float:
        """The minimum of 8f²/(n − f) and ρ(1 + √(n − f))², where ρ = f/(n − 2f).

        Without `exact`, it is the minimum of 18f²/(n − f) and ρ(2 + √(n − f))². Let S be the chosen
        subset, and V the mean of ‖x_i − x̄‖² over the n − f honest vectors. Their diameter D
        satisfies D² ≤ 2(n − f)V.

        (1) S differs from the honest set in at most f vectors. The two sets intersect, so a vector
        of S is within diam(S) + D of any honest vector. Since diam(S) ≤ D (2D for a ball),
        (n − f)‖x̄_S − x̄‖ ≤ f · 2D (f · 3D for a ball).

        (2) As for SMEA, ‖x̄_S − x̄‖ ≤ √ρ (√V_S + √V), where the variance V_S of S is at most
        diam(S)²/2 ≤ (n − f)V. For a ball, √V_S is at most its radius. The ball around the honest
        vector nearest to x̄ bounds that radius by √V + √((n − f)V).
        """
        if n <= 2 * f:
            return math.inf
        share, size = f / (n - 2 * f), n - f
        if self.exact:
            return min(8 * f**2 / size, share * (1 + math.sqrt(size)) ** 2)
        return min(18 * f**2 / size, share * (2 + math.sqrt(size)) ** 2)

    def __call__(self, vectors: NDArray[np.floating], context: Context) -> NDArray[np.float64]:
        n = checked_count(self, vectors, context)
        order = context.rng.permutation(len(vectors))
        ranks = _rank(squared_distances(vectors, context.weights)[np.ix_(order, order)])
        size = n - context.f
        radii = order_statistic(ranks, of_rows(context.weights, order), size - 1)
        # The first `size` of these vectors form the smallest ball.
        nearest = np.argsort(ranks[np.argmin(radii)], kind="stable")
        chosen = _smallest_diameter(ranks, size, nearest[:size]) if self.exact else nearest
        return mean_of_first(vectors, order[chosen], context.weights, size)


def _rank(distances: NDArray[np.float64]) -> NDArray[np.intp]:
    """The rank of each distance; distances that differ only by rounding share a rank."""
    values = np.unique(distances)
    new = np.append(True, values[1:] > values[:-1] * (1 + 1e-12))
    return np.asarray((np.cumsum(new) - 1)[np.searchsorted(values, distances)])


def _smallest_diameter(ranks: NDArray[np.intp], size: int, ball: NDArray[np.intp]) -> list[int]:
    """The first subset of that size, in lexicographic order, with the smallest diameter."""
    budget = len(ranks) - size
    # All members of the subset are within one diameter of each other.
    low = int(np.partition(ranks, size - 1, axis=1)[:, size - 1].min())
    high = int(ranks[np.ix_(ball, ball)].max())
    while low < high:
        middle = (low + high) // 2
        if Conflicts(ranks > middle).cover(budget) is None:
            low = middle + 1
        else:
            high = middle
    clique = Conflicts(ranks > low).first_clique(size)
    assert clique is not None
    return clique
