"""Krum, and the aggregators that build on its scores: Multi-Krum and Bulyan.

The `kappa` methods return the robustness coefficient κ for n vectors x_i, f of which may be
Byzantine; see `CertifiedAggregator`. In their proofs, x̄ is the mean of the honest vectors.
"""

import math
from dataclasses import dataclass
from typing import Literal

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.aggregation._blocks import Floats, Vectors, map_column_blocks
from comlad.algorithms.aggregation._columns import mean_around_reducer
from comlad.algorithms.aggregation._copies import first_copies
from comlad.algorithms.aggregation._distances import squared_distances
from comlad.algorithms.aggregation._influence import mean_around_coefficients
from comlad.algorithms.aggregation._interface import AggregatorCapabilities, Component, Context
from comlad.config.fields import PositiveInt


@dataclass(frozen=True, slots=True)
class _KrumScores(Component):
    """The ranking of vectors by their Krum scores.

    Args:
        neighbors: The number of nearest neighbors in a score. With sample weights, a vector counts
            as one neighbor per sample, and n and f are numbers of samples.
    """

    neighbors: Literal["n-f-2", "n-f-1"] = "n-f-2"

    def shortfall(self, n: int, f: int) -> str | None:
        if self.neighbors == "n-f-2":
            return None if 0 <= 2 * f < n - 2 else self._unmet("n > 2f + 2", n, f)
        return None if 0 <= 2 * f < n else self._unmet("n > 2f", n, f)

    def kappa(self, n: int, f: int) -> float:
        """Return κ = 6(n − f)/(m + 1 − f), where m is the number of neighbors in a score.

        V is the mean of ‖x_i − x̄‖² over the honest vectors, and x_k is the chosen vector.

        1. The mean of the honest scores is at most 2(n − f)V, so the score of x_k is too.
        2. Among x_k and its m neighbors, t ≥ m + 1 − f vectors x_i are honest.
        3. Summing ‖x_k − x̄‖² ≤ 2‖x_k − x_i‖² + 2‖x_i − x̄‖² over these t vectors gives
           t‖x_k − x̄‖² ≤ 6(n − f)V.
        """
        m = self._neighbor_count(n, f)
        t = m + 1 - f
        return 6 * (n - f) / t if t > 0 else math.inf

    def _neighbor_count(self, n: int, f: int) -> int:
        return n - f - 2 if self.neighbors == "n-f-2" else n - f - 1

    def _ranking(self, vectors: Vectors, context: Context) -> NDArray[np.intp]:
        """Return the row indices sorted by ascending Krum score, with ties in random order."""
        n = self._checked_count(vectors, context)
        weights = context.weights
        neighbor_count = self._neighbor_count(n, context.f)

        distances = squared_distances(vectors, weights)
        if weights is None:
            return context.ascending(_scores(distances, neighbor_count))

        # A vector with weight w counts as w copies. Take one copy more than there are neighbors,
        # because the nearest copy is the vector itself.
        nearest_first = np.argsort(distances, kind="stable")
        copies = first_copies(nearest_first, weights, neighbor_count + 1)
        # Mask the other distances, because 0 · inf would be NaN.
        scores = (copies / n * np.where(copies > 0, distances, 0)).sum(axis=1)
        return context.ascending(scores)


@dataclass(frozen=True, slots=True)
class Krum(_KrumScores):
    """The vector that is closest to its nearest neighbors (Blanchard et al., NeurIPS 2017).

    The score of a vector is the sum of its squared distances to its n − f − 2 nearest neighbors
    (Section 4), and the aggregate is the vector with the lowest score. Allouah et al. (AISTATS
    2023) and ByzFL use n − f − 1 neighbors instead. Ties are broken at random.

    Requires n > 2f + 2, or n > 2f with n − f − 1 neighbors.
    """

    capabilities = AggregatorCapabilities(
        uses_weights=True, ignores_zero_columns=True, tolerates_rounding=True
    )

    def __call__(self, vectors: Vectors, context: Context) -> Floats:
        best = self._ranking(vectors, context)[0]
        return context.select(best, vectors)


@dataclass(frozen=True, slots=True)
class MultiKrum(_KrumScores):
    """The mean of the vectors with the lowest Krum scores (Blanchard et al., NeurIPS 2017).

    The paper does not specify how many vectors to average. ByzFL averages n − f vectors and uses
    n − f − 1 neighbors.

    Args:
        select: The number of vectors to average, capped at n (default: n − f).
    """

    select: PositiveInt | None = None

    capabilities = AggregatorCapabilities(
        uses_weights=True, ignores_zero_columns=True, tolerates_rounding=True
    )

    def kappa(self, n: int, f: int) -> float:
        """The κ of Krum, provided that at most n − f vectors are averaged.

        The mean of the q ≤ n − f lowest scores is at most the mean of the honest scores, so Krum's
        bound also holds for the mean of ‖x_k − x̄‖² over the q selected vectors.
        """
        if self.removed_count(n, f) < f:
            return math.inf
        return _KrumScores.kappa(self, n, f)

    def __call__(self, vectors: Vectors, context: Context) -> Floats:
        n = context.count(vectors)
        count = n - self.removed_count(n, context.f)
        ranking = self._ranking(vectors, context)
        return context.mean_of_first(vectors, ranking, count)

    def removed_count(self, n: int, f: int) -> int:
        return f if self.select is None else max(n - self.select, 0)

    def weights_objection(self) -> str | None:
        if self.select is None:
            return None
        return "select counts vectors, not samples; remove it"


@dataclass(frozen=True, slots=True)
class Bulyan(Component):
    """Select n − 2f vectors by Krum and average them around their median (El Mhamdi et al., 2018).

    "The Hidden Vulnerability of Distributed Learning in Byzantium", ICML 2018. Krum runs θ = n − 2f
    times, and each run selects one of the remaining vectors. Then, in every coordinate, the θ − 2f
    selected values nearest to their median are averaged. With r vectors remaining, a Krum score
    uses r − f − 2 neighbors, but at least one. Ties between scores are broken at random; ties
    between values are split evenly.

    Requires n ≥ 4f + 3.
    """

    capabilities = AggregatorCapabilities(ignores_zero_columns=True, tolerates_rounding=True)

    def shortfall(self, n: int, f: int) -> str | None:
        return None if 0 <= 4 * f <= n - 3 else self._unmet("n ≥ 4f + 3", n, f)

    def kappa(self, n: int, f: int) -> float:
        """Return κ = (√((n − f)/(n − 3f)) · (√(1 + m) + √m) + √(2f/(n − 3f)))², or 0 for f = 0.

        m = 4(1 + f/(n − 4f))² is the κ of the median of n − 2f vectors. The proof holds for any
        selection of n − 2f vectors. V is the variance of the n − f honest vectors.

        1. The selection contains a set T of n − 3f honest vectors, with mean x̄_T and variance V_T.
        2. So the median c of the selection satisfies ‖c − x̄_T‖² ≤ m V_T.
        3. In mean squared distance, the averaged values are no farther from c than T is. So the
           aggregate is within √((1 + m)V_T) of c.
        4. T is a subset of the honest vectors, so V_T ≤ (n − f)/(n − 3f) · V and
           ‖x̄_T − x̄‖² ≤ 2f/(n − 3f) · V.
        """
        if f == 0:
            return 0.0
        if n <= 4 * f:
            return math.inf
        m = 4 * (1 + f / (n - 4 * f)) ** 2
        to_subset_mean = math.sqrt((n - f) / (n - 3 * f)) * (math.sqrt(1 + m) + math.sqrt(m))
        between_means = math.sqrt(2 * f / (n - 3 * f))
        return (to_subset_mean + between_means) ** 2

    def __call__(self, vectors: Vectors, context: Context) -> Floats:
        n = self._checked_count(vectors, context)
        f = context.f
        order = context.rng.permutation(n)  # breaks ties at random
        distances = squared_distances(vectors)[np.ix_(order, order)]

        # Each step selects the vector with the lowest score, and removes it from `remaining`. The
        # entries of `remaining` are positions in `order`.
        remaining = np.arange(n)
        while len(remaining) > 2 * f:
            other_count = len(remaining) - 1
            neighbor_count = min(max(other_count - f - 1, 1), other_count)
            scores = _scores(distances[np.ix_(remaining, remaining)], neighbor_count)
            remaining = np.delete(remaining, np.argmin(scores))
        selected = np.sort(np.delete(order, remaining))

        median_trim = (len(selected) - 1) // 2
        count = n - 4 * f

        def coefficients(block: Floats) -> Floats:
            result = np.zeros(block.shape)
            result[selected] = mean_around_coefficients(block[selected], None, median_trim, count)
            return result

        context.report_coefficients(coefficients)
        reducer = mean_around_reducer(trim=median_trim, count=count)
        return map_column_blocks(
            lambda block: reducer(block[selected]), vectors, height=len(selected)
        )

    def weights_objection(self) -> str | None:
        return "it selects one vector at a time; use multi-krum"


def _scores(distances: Floats, count: int) -> Floats:
    """Sum each row's squared distances to its `count` nearest neighbors.

    `distances` has shape (m, n), and `count` is below n. The smallest entry of a row is the
    vector's distance to itself, and is skipped.
    """
    # A full sort sums equal distances in the same order, so ties are exact.
    return np.asarray(np.sort(distances, axis=1)[:, 1 : count + 1].sum(axis=1))
