"""Nearest-neighbor mixing (NNM)."""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cache

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation._blocks import Matrix, by_columns
from comlad.aggregation._copies import first_copies
from comlad.aggregation._distances import distance_blocks
from comlad.aggregation._gram import is_tall
from comlad.aggregation._protocol import ColumnTransform, Context, checked_count, unmet


@dataclass(frozen=True, slots=True)
class NearestNeighborMixing:
    """Replace each vector with the mean of its n − f nearest neighbors, including itself (NNM).

    Allouah, Farhadkhani, Guerraoui, Gupta, Pinot and Stephan, "Fixing by Mixing", AISTATS 2023.
    Ties are broken at random rather than by device ID, which an attacker may have chosen.

    NNM raises the accuracy on non-IID data, but it admits backdoors that the aggregator alone would
    stop: it mixes a nearby Byzantine vector into the honest ones.
    """

    uses_weights = True

    def shortfall(self, n: int, f: int) -> str | None:
        return None if 0 <= f < n else unmet(self, "n > f", n, f)

    def output_counts(self, n: int, f: int) -> tuple[int, int]:
        return n, f

    def kappa_before(self, kappa: float, n: int, f: int) -> float:
        """8f/(n − f) · (1 + κ), from Lemma 1 of the paper."""
        return 8 * f / (n - f) * (1 + kappa) if math.isfinite(kappa) else math.inf

    def __call__(self, vectors: NDArray[np.floating], context: Context) -> NDArray[np.floating]:
        # Draw even if there are no ties, because the aggregator may use the generator next.
        order = context.rng.permutation(len(vectors))
        blocks = self._weights(vectors, context, lambda: order)
        if not is_tall(vectors):
            [(_, weights)] = blocks
            return by_columns(Mixing(weights), vectors)
        mixed = np.empty(vectors.shape, vectors.dtype)
        for rows, weights in blocks:
            np.matmul(weights, vectors, out=mixed[rows])
        return mixed

    def column_transform(self, vectors: Matrix, context: Context) -> ColumnTransform:
        order = cache(lambda: context.rng.permutation(len(vectors)))
        return Mixing(np.vstack([block for _, block in self._weights(vectors, context, order)]))

    def _weights(
        self, vectors: Matrix, context: Context, order: Callable[[], NDArray[np.intp]]
    ) -> Iterator[tuple[slice, NDArray[np.floating]]]:
        """Yield consecutive rows of the n×n mixing matrix and their entries."""
        count = checked_count(self, vectors, context) - context.f
        # Use a matrix product: gathering the neighbors would copy n × (n − f) × Q values.
        for rows, distances in distance_blocks(vectors, context.weights, only_order=True):
            if context.weights is None:
                yield rows, _smallest(distances, count, order) * vectors.dtype.type(1 / count)
            else:
                drawn = order()
                nearest = drawn[np.argsort(distances[:, drawn], kind="stable")]
                copies = first_copies(nearest, context.weights, count)
                yield rows, (copies / count).astype(vectors.dtype)


@dataclass(frozen=True, slots=True, eq=False)
class Mixing:
    """A `ColumnTransform` that multiplies a block by a matrix of shape (n', n)."""

    weights: NDArray[np.floating]

    def __call__(self, block: NDArray[np.floating]) -> NDArray[np.floating]:
        return self.weights @ block

    def without_copies(self) -> tuple["Mixing", tuple[int, ...]]:
        """Deduplicate the rows; return the new mixing and the row counts, in ascending order.

        In high dimensions, most vectors share the same neighbors: those with the smallest norms.
        """
        distinct, copies = np.unique(self.weights, axis=0, return_counts=True)
        order = copies.argsort(kind="stable")
        return Mixing(distinct[order]), tuple(copies[order].tolist())


def _smallest(
    distances: NDArray[np.float64], count: int, draw_order: Callable[[], NDArray[np.intp]]
) -> NDArray[np.bool_]:
    """Mark the `count` smallest values of every row, breaking ties in a random order."""
    thresholds = np.partition(distances, count - 1, axis=1)[:, count - 1, None]
    smallest: NDArray[np.bool_] = distances <= thresholds
    if np.count_nonzero(smallest) == count * len(smallest):
        return smallest
    # In these rows too many values are equal to the threshold.
    rows, order = (np.count_nonzero(smallest, axis=1) > count).nonzero()[0], draw_order()
    ordered, threshold = distances[rows][:, order], thresholds[rows]
    less, equal = ordered < threshold, ordered == threshold
    ties_kept = count - np.count_nonzero(less, axis=1, keepdims=True)
    kept = less | (equal & (np.cumsum(equal, axis=1) <= ties_kept))
    smallest[rows[:, None], order] = kept
    return smallest
