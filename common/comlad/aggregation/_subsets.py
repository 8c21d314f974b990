"""Means of the most concentrated subset of n − f vectors: MDA and SMEA."""

import itertools
import math
from bisect import bisect_left
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation._blocks import Floats, Vectors
from comlad.aggregation._copies import mean_of_first, of_rows, order_statistic
from comlad.aggregation._distances import finite_gram, squared_distances
from comlad.aggregation._protocol import Context, NeedsHonestMajority

# The search has up to 1.47^f branches. For f = 50, the hardest graph we found took 0.6 s.
_MAX_F = 50
# Limits on the number of subsets, and on that number times size², for a search of a few seconds.
_SUBSETS = 200_000
_WORK = 200_000_000
# The total size of the matrices that are decomposed in one call.
_BATCH = 1_000_000
# Distances or eigenvalues within this relative difference are tied.
_TIE_TOLERANCE = 1e-12
# The relative margin for rounding errors when a lower bound rules out a subset.
_PRUNING_MARGIN = 1e-9


@dataclass(frozen=True, slots=True)
class MDA(NeedsHonestMajority):
    """The mean of the n − f vectors with the smallest diameter (El Mhamdi et al., PODC 2020).

    Minimum-diameter averaging, from "Genuinely Distributed Byzantine Machine Learning". The
    diameter of a subset is its largest pairwise distance. Distances that agree to 12 digits are
    tied, and ties are broken at random. The search uses bisection on the diameter instead of trying
    all subsets.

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
        share = f / (n - 2 * f)
        size = n - f
        if self.exact:
            return min(8 * f**2 / size, share * (1 + math.sqrt(size)) ** 2)
        return min(18 * f**2 / size, share * (2 + math.sqrt(size)) ** 2)

    def __call__(self, vectors: Vectors, context: Context) -> Floats:
        n = self._checked_count(vectors, context)
        size = n - context.f
        order = context.rng.permutation(len(vectors))  # breaks ties at random
        ranks = _rank(squared_distances(vectors, context.weights)[np.ix_(order, order)])

        # The `size` vectors nearest to this center form the smallest ball.
        radii = order_statistic(ranks, of_rows(context.weights, order), size - 1)
        center = np.argmin(radii)
        nearest = np.argsort(ranks[center], kind="stable")

        chosen = _smallest_diameter(ranks, size, ball=nearest[:size]) if self.exact else nearest
        return mean_of_first(vectors, order[chosen], context.weights, size)


def _rank(distances: Floats) -> NDArray[np.intp]:
    """The rank of each distance; distances that differ only by rounding share a rank."""
    values = np.unique(distances)
    starts_new_rank = np.append(True, values[1:] > values[:-1] * (1 + _TIE_TOLERANCE))
    value_ranks = np.cumsum(starts_new_rank) - 1
    return np.asarray(value_ranks[np.searchsorted(values, distances)])


def _smallest_diameter(ranks: NDArray[np.intp], size: int, ball: NDArray[np.intp]) -> list[int]:
    """The first subset of `size` vectors, in lexicographic order, with the smallest diameter.

    `ranks` orders the pairwise distances, shape (n, n). `ball` is any subset of that size; its
    diameter is the upper limit of the search.
    """

    def is_feasible(diameter: int) -> bool:
        conflicts = Conflicts(ranks > diameter)
        return conflicts.cover(budget=len(ranks) - size) is not None

    # All members of the subset are within one diameter of each other.
    low = int(np.partition(ranks, size - 1, axis=1)[:, size - 1].min())
    high = int(ranks[np.ix_(ball, ball)].max())
    diameter = bisect_left(range(high), True, lo=low, key=is_feasible)  # the first feasible one

    clique = Conflicts(ranks > diameter).first_clique(size)
    assert clique is not None
    return clique


class Conflicts:
    """The pairs of n vertices that cannot share a clique, from a symmetric n×n matrix.

    A set of vertices is a clique exactly if the other vertices cover all conflicts. The search for
    a small cover branches: a cover contains either a given vertex or every vertex that conflicts
    with it. Sets of vertices are integer bitmasks.
    """

    def __init__(self, matrix: NDArray[np.bool_]) -> None:
        apart = matrix & ~np.eye(len(matrix), dtype=bool)
        rows = np.packbits(apart, axis=1, bitorder="little")
        self._neighbors = [int.from_bytes(row.tobytes(), "little") for row in rows]
        self._all_vertices = (1 << len(matrix)) - 1

    def cover(self, budget: int) -> int | None:
        """A set of at most `budget` vertices that covers all conflicts; None if there is none."""
        return self._cover(self._all_vertices, budget)

    def first_clique(self, size: int) -> list[int] | None:
        """The first clique of `size` vertices in lexicographic order; None if there is none."""
        clique: list[int] = []
        candidates = self._all_vertices
        # The candidates outside of this cover are known to complete the clique.
        known_cover = self._all_vertices
        for index, neighbors in enumerate(self._neighbors):
            vertex = 1 << index
            if len(clique) == size or not (candidates & vertex):
                continue
            candidates ^= vertex
            compatible = candidates & ~neighbors

            if known_cover & vertex:
                still_needed = size - len(clique) - 1
                cover = self._cover(compatible, budget=compatible.bit_count() - still_needed)
                if cover is None:
                    continue
                known_cover = cover
            clique.append(index)
            candidates = compatible
        return clique if len(clique) == size else None

    def _cover(self, among: int, budget: int) -> int | None:
        """Like `cover`, but only for the conflicts within the set `among`."""
        # First collect the vertices that need no branching, until a pass finds no more of them.
        forced = 0
        has_changed = True
        while has_changed:
            has_changed = False
            unvisited = among
            degrees = {}
            while unvisited:
                vertex = unvisited & -unvisited  # the lowest bit
                neighbors = self._neighbors[vertex.bit_length() - 1] & among
                degree = neighbors.bit_count()
                if degree == 0:
                    among ^= vertex
                elif degree > budget or degree == 1:
                    # A vertex with more conflicts than the budget is in every cover. If a vertex
                    # has a single conflict, some smallest cover contains its neighbor.
                    required = vertex if degree > budget else neighbors
                    forced |= required
                    among &= ~forced
                    budget -= 1
                    has_changed = True
                else:
                    degrees[vertex] = degree
                unvisited &= among & ~vertex
            if budget < 0:
                return None

        if not degrees:
            return forced
        cover = self._branch(among, budget, degrees)
        return None if cover is None else forced | cover

    def _branch(self, among: int, budget: int, degrees: dict[int, int]) -> int | None:
        """Find a cover with the vertex of the highest degree, or otherwise with its neighbors."""
        vertex, degree = max(degrees.items(), key=lambda item: item[1])
        # No vertex covers more than `degree` conflicts, and the sum counts each conflict twice.
        if sum(degrees.values()) > 2 * budget * degree:
            return None

        cover = self._cover(among & ~vertex, budget - 1)
        if cover is not None:
            return vertex | cover
        if degree == 2:  # only cycles remain, and all vertices of a cycle are equivalent
            return None

        neighbors = self._neighbors[vertex.bit_length() - 1] & among
        cover = self._cover(among & ~(vertex | neighbors), budget - degree)
        return None if cover is None else neighbors | cover


@dataclass(frozen=True, slots=True)
class SMEA(NeedsHonestMajority):
    """The mean of the n − f vectors with the smallest covariance (Allouah et al., ICML 2023).

    Smallest maximum eigenvalue averaging, from "On the Privacy-Robustness-Utility Trilemma in
    Distributed Learning". Among all subsets of n − f vectors, it selects the one that minimizes the
    top eigenvalue of the covariance. Eigenvalues that agree to 12 digits are tied, and ties are
    broken at random.

    Requires n > 2f. The search is exhaustive. To keep it within seconds, f is limited: for example,
    to 9 for 20 vectors and to 2 for 100 vectors.
    """

    def shortfall(self, n: int, f: int) -> str | None:
        reason = NeedsHonestMajority.shortfall(self, n, f)
        if reason is not None:
            return reason
        if _feasible(n, f):
            return None

        most = 0
        while _feasible(n, most + 1):
            most += 1
        return f"SMEA cannot search all subsets of {n} vectors with f = {f}; it requires f ≤ {most}"

    def kappa(self, n: int, f: int) -> float:
        """4f/(n − 2f).

        The chosen subset S and the honest set H share a set T of at least n − 2f vectors. Along any
        unit vector, the means of a set A and of its subset T differ by at most
        √((|A| − |T|) / |T| · λ_A), where λ_A is the top eigenvalue of A. Applying this to S and H
        along x̄_S − x̄_H gives ‖x̄_S − x̄_H‖ ≤ √ρ (√λ_S + √λ_H), with ρ = f/(n − 2f). Finally,
        λ_S ≤ λ_H, and λ_H is at most the honest variance.
        """
        return 4 * f / (n - 2 * f) if n > 2 * f else math.inf

    def __call__(self, vectors: Vectors, context: Context) -> Floats:
        n = self._checked_count(vectors, context)
        tie_order = context.rng.permutation(n)
        # A subset has no finite eigenvalue if the norm of one of its vectors overflows.
        rows, gram = finite_gram(vectors, order=tie_order)
        size = min(n - context.f, len(rows))
        chosen = rows[_smallest_eigenvalue(np.asarray(gram), size)]
        return mean_of_first(vectors, chosen, weights=None, count=len(chosen))


def _feasible(n: int, f: int) -> bool:
    """Return True if all subsets of n − f vectors can be searched within a few seconds."""
    subsets = math.comb(n, f)
    return f == 0 or (subsets <= _SUBSETS and subsets * (n - f) ** 2 <= _WORK)


def _smallest_eigenvalue(gram: Floats, size: int) -> NDArray[np.intp]:
    """The first subset, in lexicographic order, that minimizes the top eigenvalue."""
    n = len(gram)
    if size == n:
        return np.arange(n)

    count = math.comb(n, size)
    members = itertools.chain.from_iterable(itertools.combinations(range(n), size))
    subsets = np.fromiter(members, np.intp, count * size).reshape(count, size)

    # The variance along any direction is a lower bound on the top eigenvalue. Byzantine vectors
    # stand out along the top eigenvector of all vectors, so that direction prunes most subsets.
    bounds = _along_top(gram)[subsets].var(axis=1)
    order = np.argsort(bounds, kind="stable")

    eigenvalues = np.full(count, np.inf)
    batch = max(_BATCH // size**2, 1)
    for start in range(0, count, batch):
        rows = order[start : start + batch]
        if bounds[rows[0]] > eigenvalues.min() * (1 + _PRUNING_MARGIN):
            break
        centered = _centered(gram[subsets[rows, :, None], subsets[rows, None, :]])
        top_eigenvalues = np.linalg.eigvalsh(centered)[:, -1]
        eigenvalues[rows] = np.maximum(top_eigenvalues / size, 0)

    is_smallest = eigenvalues <= eigenvalues.min() * (1 + _TIE_TOLERANCE)
    return np.asarray(subsets[np.argmax(is_smallest)])


def _along_top(gram: Floats) -> Floats:
    """⟨v, x_i⟩ up to a constant, where v is the top eigenvector of the overall covariance."""
    _, eigenvectors = np.linalg.eigh(_centered(gram))
    top = eigenvectors[:, -1]
    # Use the uncentered products: next to a huge Byzantine vector, the centered products of honest
    # vectors are pure rounding error.
    along = gram @ top
    norm = np.sqrt(max(top @ along, 0))
    return along / norm if norm > 0 else np.zeros(len(gram))


def _centered(gram: Floats) -> Floats:
    """The Gram matrix of the vectors after subtracting their mean."""
    means = gram.mean(axis=-1, keepdims=True)
    overall = means.mean(axis=-2, keepdims=True)
    return np.asarray(gram - means - means.swapaxes(-1, -2) + overall)
