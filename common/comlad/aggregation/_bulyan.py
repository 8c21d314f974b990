"""Bulyan."""

import math
from dataclasses import dataclass
from functools import partial

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation._blocks import by_columns
from comlad.aggregation._columns import SortedColumns, mean_around_median
from comlad.aggregation._distances import squared_distances
from comlad.aggregation._krum import krum_scores
from comlad.aggregation._protocol import Context, checked_count, unmet


@dataclass(frozen=True, slots=True)
class Bulyan:
    """Select n − 2f vectors by Krum and average them around their median (El Mhamdi et al., 2018).

    "The Hidden Vulnerability of Distributed Learning in Byzantium", ICML 2018. Krum selects one of
    the remaining vectors, θ = n − 2f times. Then, in every coordinate, the θ − 2f selected values
    nearest to their median are averaged. With r vectors remaining, a score uses r − f − 2
    neighbors, but at least one. Ties between scores are broken at random; ties between values go to
    the smaller value.

    Requires n ≥ 4f + 3.
    """

    def shortfall(self, n: int, f: int) -> str | None:
        return None if 0 <= 4 * f <= n - 3 else unmet(self, "n ≥ 4f + 3", n, f)

    def kappa(self, n: int, f: int) -> float:
        """(√((n − f)/(n − 3f)) · (√(1 + m) + √m) + √(2f/(n − 3f)))², or 0 for f = 0.

        m = 4(1 + f/(n − 4f))² is the κ of the median of n − 2f vectors. The proof holds for any
        selection. It contains a set T of n − 3f honest vectors, with variance V_T and mean x̄_T,
        so its median c satisfies ‖c − x̄_T‖² ≤ m V_T. The mean squared distance from c of the
        averaged values is at most that of T, so the aggregate is within √((1 + m)V_T) of c. T is a
        subset of the n − f honest vectors, whose variance is V, so V_T ≤ (n − f)/(n − 3f) · V and
        ‖x̄_T − x̄‖² ≤ 2f/(n − 3f) · V.
        """
        if f == 0:
            return 0.0
        if n <= 4 * f:
            return math.inf
        median = 4 * (1 + f / (n - 4 * f)) ** 2
        within = math.sqrt((n - f) / (n - 3 * f)) * (math.sqrt(1 + median) + math.sqrt(median))
        return (within + math.sqrt(2 * f / (n - 3 * f))) ** 2

    def __call__(self, vectors: NDArray[np.floating], context: Context) -> NDArray[np.float64]:
        n = checked_count(self, vectors, context)
        order = context.rng.permutation(n)
        distances = squared_distances(vectors)[np.ix_(order, order)]
        selected = np.sort(order[_select(distances, context.f)])
        mean = SortedColumns(partial(mean_around_median, count=n - 4 * context.f))
        return by_columns(lambda block: mean(block[selected], True), vectors, rows=len(selected))


def _select(distances: NDArray[np.float64], f: int) -> list[int]:
    """Select n − 2f rows by repeatedly applying Krum."""
    n = len(distances)
    remaining = np.arange(n)
    selected = []
    for _ in range(n - 2 * f):
        count = min(max(len(remaining) - f - 2, 1), len(remaining) - 1)
        place = np.argmin(krum_scores(distances[np.ix_(remaining, remaining)], count))
        selected.append(int(remaining[place]))
        remaining = np.delete(remaining, place)
    return selected
