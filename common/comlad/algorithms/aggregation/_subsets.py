"""Means of the most concentrated subset of n − f vectors: MDA and SMEA.

There are n vectors x_i, f of which may be Byzantine, and x̄ is the mean of the honest ones. The
`kappa` methods return the robustness coefficient κ: the squared distance between the aggregate and
x̄ is at most κ times the variance of the honest vectors.
"""

import itertools
import math
from bisect import bisect_left
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.aggregation._blocks import Floats, Vectors
from comlad.algorithms.aggregation._copies import order_statistic, select_weights
from comlad.algorithms.aggregation._distances import finite_gram, squared_distances
from comlad.algorithms.aggregation._interface import (
    AggregatorCapabilities,
    Context,
    NeedsHonestMajority,
)

# Exact MDA explores up to 1.47^f branches. For f = 50, the hardest input that we found took 0.6 s.
_MAX_EXACT_MDA_F = 50
# SMEA examines at most this many subsets, which keeps its search within a few seconds.
_MAX_SUBSETS = 200_000
# Each subset has a Gram matrix with (n − f)² entries. This limits their total over all subsets.
_MAX_TOTAL_ENTRIES = 200_000_000
# The Gram matrices that SMEA decomposes in one call have at most this many entries in total.
_MAX_BATCH_ENTRIES = 1_000_000
# Distances or eigenvalues within this relative difference are tied.
_TIE_TOLERANCE = 1e-12
# The relative margin for rounding errors when a lower bound rules out a subset.
_PRUNING_MARGIN = 1e-9
_SELECTS_DEVICES = "it selects a subset of whole devices; use caf, or mda with exact = false"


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

    capabilities = AggregatorCapabilities(
        uses_weights=True, ignores_zero_columns=True, tolerates_rounding=True
    )

    def shortfall(self, n: int, f: int) -> str | None:
        if self.exact and f > _MAX_EXACT_MDA_F:
            return f"exact MDA requires f ≤ {_MAX_EXACT_MDA_F}, but f is {f}; set exact = false"
        return NeedsHonestMajority.shortfall(self, n, f)

    def kappa(self, n: int, f: int) -> float:
        """Return κ = min(8f²/(n − f), ρ(1 + √(n − f))²), where ρ = f/(n − 2f).

        Without `exact`, κ = min(18f²/(n − f), ρ(2 + √(n − f))²). Let S be the chosen subset, with
        mean x̄_S and variance V_S. Let V be the variance of the n − f honest vectors. Their
        diameter D satisfies D² ≤ 2(n − f)V.

        Proof of the first term: S differs from the honest set in at most f vectors. The two sets
        intersect, so a vector of S is within diam(S) + D of any honest vector. Since diam(S) ≤ D
        (2D for a ball), (n − f)‖x̄_S − x̄‖ ≤ f · 2D (f · 3D for a ball).

        Proof of the second term: S shares at least n − 2f vectors with the honest set, which
        implies ‖x̄_S − x̄‖ ≤ √ρ (√V_S + √V); `SMEA.kappa` derives this inequality. Here V_S ≤
        diam(S)²/2 ≤ (n − f)V. For a ball, √V_S is at most its radius. The ball around the honest
        vector nearest to x̄ bounds that radius by √V + √((n − f)V).
        """
        if n <= 2 * f:
            return math.inf
        rho = f / (n - 2 * f)
        size = n - f
        if self.exact:
            return min(8 * f**2 / size, rho * (1 + math.sqrt(size)) ** 2)
        return min(18 * f**2 / size, rho * (2 + math.sqrt(size)) ** 2)

    def __call__(self, vectors: Vectors, context: Context) -> Floats:
        n = self._checked_count(vectors, context)
        size = n - context.f
        order = context.rng.permutation(len(vectors))  # breaks ties at random
        distances = squared_distances(vectors, context.weights)
        distances = distances[np.ix_(order, order)]
        ranks = _distance_ranks(distances)

        # Find the smallest ball that is centered on a vector and contains `size` vectors.
        shuffled_weights = select_weights(context.weights, order)
        radius_ranks = order_statistic(ranks, shuffled_weights, rank=size - 1)
        center = np.argmin(radius_ranks)
        nearest_first = np.argsort(ranks[center], kind="stable")
        if not self.exact:
            return context.mean_of_first(vectors, order[nearest_first], count=size)

        subset = _subset_with_smallest_diameter(ranks, size, ball=nearest_first[:size])
        return context.mean_of_first(vectors, order[subset], count=size)

    def weights_objection(self) -> str | None:
        return _SELECTS_DEVICES if self.exact else None


def _distance_ranks(distances: Floats) -> NDArray[np.intp]:
    """The rank of each distance; distances that differ only by rounding share a rank."""
    values = np.unique(distances)
    starts_new_rank = np.append(True, values[1:] > values[:-1] * (1 + _TIE_TOLERANCE))
    value_ranks = np.cumsum(starts_new_rank) - 1
    return np.asarray(value_ranks[np.searchsorted(values, distances)])


def _subset_with_smallest_diameter(
    ranks: NDArray[np.intp], size: int, ball: NDArray[np.intp]
) -> list[int]:
    """Return the indices of the `size` vectors with the smallest diameter.

    If several subsets are tied, the first one in lexicographic order is returned.

    Args:
        ranks: The rank of each pairwise distance, shape (n, n). Diameters are ranks too.
        size: The number of vectors in the subset.
        ball: The indices of any subset of that size. Its diameter is the upper limit of the search.
    """

    def is_feasible(diameter: int) -> bool:
        conflicts = Conflicts(ranks > diameter)
        return conflicts.cover(budget=len(ranks) - size) is not None

    # Each member of the subset has `size` vectors within one diameter of it, including itself. So
    # the radius of the smallest ball with `size` vectors is a lower bound on the diameter.
    ball_radii = np.partition(ranks, size - 1, axis=1)[:, size - 1]
    low = int(ball_radii.min())
    high = int(ranks[np.ix_(ball, ball)].max())

    # Bisect for the smallest feasible diameter. If none below `high` is feasible, `bisect_left`
    # returns the length of the range, which is `high`.
    diameter = bisect_left(range(high), True, lo=low, key=is_feasible)

    clique = Conflicts(ranks > diameter).first_clique(size)
    assert clique is not None
    return clique


class Conflicts:
    """A graph of the pairs of vectors that are too far apart to be in the same subset.

    Each vector is a vertex, and each such pair is a *conflict*. A *clique* is a set of vertices
    without any conflict. A *cover* (a vertex cover) is a set that contains at least one vertex of
    every conflict. A set is a clique exactly if the other vertices form a cover, so a clique of n −
    f vertices can be found by searching for a cover of only f vertices.

    That search is recursive. For any vertex, a cover must contain either the vertex itself or all
    the vertices that conflict with it, and the search tries both cases. Sets of vertices are stored
    as integer bitmasks.

    Args:
        matrix: A symmetric matrix, shape (n, n), that is true for each conflict.
    """

    def __init__(self, matrix: NDArray[np.bool_]) -> None:
        off_diagonal = matrix & ~np.eye(len(matrix), dtype=bool)
        rows = np.packbits(off_diagonal, axis=1, bitorder="little")
        # For each vertex, the set of the vertices that conflict with it.
        self._conflicting = [int.from_bytes(row.tobytes(), "little") for row in rows]
        self._all_vertices = (1 << len(matrix)) - 1

    def cover(self, budget: int) -> int | None:
        """A set of at most `budget` vertices that covers all conflicts; None if there is none."""
        return self._cover(self._all_vertices, budget)

    def first_clique(self, size: int) -> list[int] | None:
        """The first clique of `size` vertices in lexicographic order; None if there is none."""
        clique: list[int] = []
        candidates = self._all_vertices
        # The latest cover that was found proves that the candidates outside of it can complete the
        # clique, so they are added without a search. Initially, no candidate has such a proof.
        known_cover = self._all_vertices
        for index, conflicting in enumerate(self._conflicting):
            vertex = 1 << index
            if len(clique) == size or not (candidates & vertex):
                continue
            candidates ^= vertex
            compatible = candidates & ~conflicting

            if known_cover & vertex:
                still_needed = size - len(clique) - 1
                cover = self._cover(compatible, budget=compatible.bit_count() - still_needed)
                if cover is None:
                    continue
                known_cover = cover
            clique.append(index)
            candidates = compatible
        return clique if len(clique) == size else None

    def _cover(self, vertices: int, budget: int) -> int | None:
        """Like `cover`, but consider only the conflicts within the set `vertices`."""
        # First collect the vertices that need no branching, until a pass finds no more of them.
        forced = 0
        has_changed = True
        while has_changed:
            has_changed = False
            unvisited = vertices
            degrees = {}
            while unvisited:
                vertex = unvisited & -unvisited  # the lowest bit
                conflicting = self._conflicting[vertex.bit_length() - 1] & vertices
                degree = conflicting.bit_count()
                if degree == 0:
                    vertices ^= vertex
                elif degree > budget or degree == 1:
                    # A vertex with more conflicts than the budget is in every cover. If a vertex
                    # has a single conflict, some smallest cover contains its neighbor.
                    required = vertex if degree > budget else conflicting
                    forced |= required
                    vertices &= ~forced
                    budget -= 1
                    has_changed = True
                else:
                    degrees[vertex] = degree
                unvisited &= ~vertex
                unvisited &= vertices  # skip the vertices that were just forced into the cover
            if budget < 0:
                return None

        if not degrees:
            return forced
        cover = self._branch(vertices, budget, degrees)
        return None if cover is None else forced | cover

    def _branch(self, vertices: int, budget: int, degrees: dict[int, int]) -> int | None:
        """Try a cover with the vertex that has the most conflicts, and then a cover without it.

        `degrees` maps each of the `vertices`, as a bitmask, to its number of conflicts.
        """
        vertex, degree = max(degrees.items(), key=lambda item: item[1])
        # No vertex covers more than `degree` conflicts, and the sum counts each conflict twice.
        if sum(degrees.values()) > 2 * budget * degree:
            return None

        cover = self._cover(vertices & ~vertex, budget - 1)
        if cover is not None:
            return vertex | cover
        if degree == 2:  # only cycles remain, and all vertices of a cycle are equivalent
            return None

        conflicting = self._conflicting[vertex.bit_length() - 1] & vertices
        cover = self._cover(vertices & ~(vertex | conflicting), budget - degree)
        return None if cover is None else conflicting | cover


@dataclass(frozen=True, slots=True)
class SMEA(NeedsHonestMajority):
    """The mean of the n − f vectors with the least spread in any direction (Allouah et al., 2023).

    Smallest maximum eigenvalue averaging, from "On the Privacy-Robustness-Utility Trilemma in
    Distributed Learning", ICML 2023. Among all subsets of n − f vectors, it selects the one that
    minimizes the top eigenvalue of the covariance. Eigenvalues that agree to 12 digits are tied,
    and ties are broken at random.

    Requires n > 2f. The search is exhaustive. To keep it within seconds, f is limited: for example,
    to 9 for 20 vectors and to 2 for 100 vectors.
    """

    capabilities = AggregatorCapabilities(ignores_zero_columns=True, tolerates_rounding=True)

    def shortfall(self, n: int, f: int) -> str | None:
        reason = NeedsHonestMajority.shortfall(self, n, f)
        if reason is not None:
            return reason
        if _can_search_all_subsets(n, f):
            return None

        return f"SMEA cannot search all subsets of {n} vectors with f = {f}"

    def kappa(self, n: int, f: int) -> float:
        """Return κ = 4f/(n − 2f).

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
        chosen = rows[_subset_with_smallest_top_eigenvalue(gram, size)]
        return context.mean_of_first(vectors, chosen, count=len(chosen))

    def weights_objection(self) -> str | None:
        return _SELECTS_DEVICES


def _can_search_all_subsets(n: int, f: int) -> bool:
    """Return True if all subsets of n − f vectors can be searched within a few seconds."""
    subsets = math.comb(n, f)
    return f == 0 or (subsets <= _MAX_SUBSETS and subsets * (n - f) ** 2 <= _MAX_TOTAL_ENTRIES)


def _subset_with_smallest_top_eigenvalue(gram: Floats, size: int) -> NDArray[np.intp]:
    """Return the indices of the `size` vectors whose covariance has the smallest top eigenvalue.

    If several subsets are tied, the first one in lexicographic order is returned.
    """
    n = len(gram)
    if size == n:
        return np.arange(n)

    count = math.comb(n, size)
    members = itertools.chain.from_iterable(itertools.combinations(range(n), size))
    subsets = np.fromiter(members, np.intp, count * size).reshape(count, size)

    # The variance along any direction is a lower bound on the top eigenvalue. Byzantine vectors
    # stand out along the top eigenvector of all vectors, so that direction prunes most subsets.
    projections = _top_eigenvector_projections(gram)
    lower_bounds = projections[subsets].var(axis=1)
    order = np.argsort(lower_bounds, kind="stable")

    eigenvalues = np.full(count, np.inf)
    batch_size = max(_MAX_BATCH_ENTRIES // size**2, 1)
    for start in range(0, count, batch_size):
        batch = order[start : start + batch_size]
        if lower_bounds[batch[0]] > eigenvalues.min() * (1 + _PRUNING_MARGIN):
            break  # no remaining subset can be better
        batch_subsets = subsets[batch]  # shape (batch, size)
        # Gather the Gram matrix of each subset, shape (batch, size, size).
        subset_grams = gram[batch_subsets[:, :, None], batch_subsets[:, None, :]]
        top_eigenvalues = np.linalg.eigvalsh(_centered(subset_grams))[:, -1]
        eigenvalues[batch] = np.maximum(top_eigenvalues / size, 0)

    is_smallest = eigenvalues <= eigenvalues.min() * (1 + _TIE_TOLERANCE)
    return np.asarray(subsets[np.argmax(is_smallest)])


def _top_eigenvector_projections(gram: Floats) -> Floats:
    """Project each vector onto the top eigenvector of the covariance of all vectors.

    The projections, shape (n,), may all be offset by the same constant.
    """
    _, eigenvectors = np.linalg.eigh(_centered(gram))
    top = eigenvectors[:, -1]
    # Use the uncentered products: next to a huge Byzantine vector, the centered products of honest
    # vectors are pure rounding error.
    projections = gram @ top
    norm = np.sqrt(max(top @ projections, 0))
    return projections / norm if norm > 0 else np.zeros(len(gram))


def _centered(gram: Floats) -> Floats:
    """The Gram matrix of the vectors after subtracting their mean."""
    means = gram.mean(axis=-1, keepdims=True)
    overall = means.mean(axis=-2, keepdims=True)
    return np.asarray(gram - means - means.swapaxes(-1, -2) + overall)
