"""MDA, minimum-diameter averaging."""

import math
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation._cliques import Conflicts
from comlad.aggregation._copies import mean_of_first, of_rows, order_statistic
from comlad.aggregation._distances import squared_distances
from comlad.aggregation._protocol import Context, NeedsHonestMajority, checked_count

# The search has up to 1.47^f branches. For f = 50, on the hardest graphs found, it had 30 000
# and took 0.6 s.
_MOST = 50


@dataclass(frozen=True, slots=True)
class MDA(NeedsHonestMajority):
    """The mean of the n − f vectors of smallest diameter (El Mhamdi et al., PODC 2020).

    Minimum-diameter averaging, of "Genuinely Distributed Byzantine Machine Learning". The
    diameter of a subset is the largest distance in it. Ties, to 12 digits, are broken at random.
    The search does not try all (n over f) subsets: those of diameter r are what is left of the
    graph of distances above r without f vertices that cover its edges. Such a small cover is
    quickly found or excluded, and r is found by bisection.

    Needs n > 2f, and f ≤ 50 with `exact`.

    Args:
        exact: Find the smallest diameter. If false, the subset is the smallest ball about a
            vector with n − f vectors, whose diameter is at most twice the smallest.
    """

    exact: bool = True

    uses_weights: ClassVar[bool] = True

    def shortfall(self, n: int, f: int) -> str | None:
        if self.exact and f > _MOST:
            return f"exact MDA requires f ≤ {_MOST}, but f is {f}; set exact = false to approximate"
        return NeedsHonestMajority.shortfall(self, n, f)

    def kappa(self, n: int, f: int) -> float:
        """The lesser of 8f²/(n − f) and ρ(1 + √(n − f))², where ρ = f/(n − 2f).

        For balls 18f²/(n − f) and ρ(2 + √(n − f))².

        Let V be the mean of ‖x_i − x̄‖² over the n − f honest vectors, so that their diameter D
        has D² ≤ 2(n − f)V, and S the chosen subset.

        (1) S and the honest vectors differ by at most f vectors each, and a vector of S is at
        most diam(S) + D from an honest one, by way of one in both. With diam(S) ≤ D, for a ball
        2D: (n − f)‖x̄_S − x̄‖ ≤ f · 2D, for a ball f · 3D.

        (2) As for SMEA, ‖x̄_S − x̄‖ ≤ √ρ (√V_S + √V), where V_S, the mean of ‖x_i − x̄_S‖² over S,
        is at most diam(S)²/2 ≤ (n − f)V. For a ball √V_S is at most its radius, and so at most
        that of the ball about the honest x_i nearest to x̄: √V + √((n − f)V).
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
        # The first of them are in the smallest ball about a vector.
        nearest = np.argsort(ranks[np.argmin(radii)], kind="stable")
        chosen = _smallest_diameter(ranks, size, nearest[:size]) if self.exact else nearest
        return mean_of_first(vectors, order[chosen], context.weights, size)


def _rank(distances: NDArray[np.float64]) -> NDArray[np.intp]:
    """The rank of each distance; distances that are equal but for rounding have the same."""
    values = np.unique(distances)
    new = np.append(True, values[1:] > values[:-1] * (1 + 1e-12))
    ranks: NDArray[np.intp] = (np.cumsum(new) - 1)[np.searchsorted(values, distances)]
    return ranks


def _smallest_diameter(ranks: NDArray[np.intp], size: int, ball: NDArray[np.intp]) -> list[int]:
    """The first subset of that size, in lexicographic order, with the smallest diameter."""
    budget = len(ranks) - size
    # A member of the subset has all others within the diameter.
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
