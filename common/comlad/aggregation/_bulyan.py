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

    "The Hidden Vulnerability of Distributed Learning in Byzantium", ICML 2018. Krum selects one
    of the remaining vectors, θ = n − 2f times. Then in every coordinate the θ − 2f selected
    values nearest to their median are averaged. With r vectors remaining, a score has the
    r − f − 2 nearest others, at least one. Ties of scores are broken at random; of two values
    equally near to the median the lesser is taken first.

    Needs n ≥ 4f + 3.
    """

    def shortfall(self, n: int, f: int) -> str | None:
        return None if 0 <= 4 * f <= n - 3 else unmet(self, "n ≥ 4f + 3", n, f)

    def kappa(self, n: int, f: int) -> float:
        """(√((n − f)/(n − 3f)) · (√(1 + m) + √m) + √(2f/(n − 3f)))², or 0 for f = 0.

        m is κ of the median of n − 2f vectors, 4(1 + f/(n − 4f))². The proof does not depend on
        how they are selected: n − 3f of them, T, are honest, with variance V_T and mean x̄_T.
        Their median c has ‖c − x̄_T‖² ≤ m V_T. The averaged values are, in squares, no farther
        from c than those of T on average, so the aggregate is within √((1 + m)V_T) of c. T is a
        part of the n − f honest vectors, whose variance is V, so V_T ≤ (n − f)/(n − 3f) · V and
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
        rule = SortedColumns(partial(mean_around_median, count=n - 4 * context.f))
        return by_columns(lambda block: rule(block[selected], True), vectors, rows=len(selected))


def _select(distances: NDArray[np.float64], f: int) -> list[int]:
    """The n − 2f rows that Krum selects one after the other."""
    n = len(distances)
    remaining = np.arange(n)
    selected = []
    for _ in range(n - 2 * f):
        count = min(max(len(remaining) - f - 2, 1), len(remaining) - 1)
        place = np.argmin(krum_scores(distances[np.ix_(remaining, remaining)], count))
        selected.append(int(remaining[place]))
        remaining = np.delete(remaining, place)
    return selected
