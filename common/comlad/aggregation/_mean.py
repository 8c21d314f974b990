"""The plain mean, and the mean of the nonzero values in each coordinate."""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation._blocks import Floats, Indices, by_columns, weighted_sum
from comlad.aggregation._copies import as_factors, times_weights
from comlad.aggregation._protocol import ColumnReducer, Context, NeedsOneVector, checked_count


@dataclass(frozen=True, slots=True)
class Mean(NeedsOneVector):
    """The mean of all vectors, which is not robust ("vanilla averaging", LAD, Section VII)."""

    uses_weights = True

    def __call__(self, vectors: NDArray[np.floating], context: Context) -> NDArray[np.float64]:
        n = checked_count(self, vectors, context)
        if context.weights is not None:
            return weighted_sum(context.weights / n, vectors)
        return by_columns(_mean, vectors)

    def column_reducer(self, n: int, f: int) -> ColumnReducer:
        return _mean

    def aggregate_sparse(
        self, indices: Indices, values: Floats, n: int, dimension: int, context: Context
    ) -> Floats:
        return np.bincount(indices, times_weights(values, context.weights), dimension) / n


@dataclass(frozen=True, slots=True)
class MeanOfSenders(NeedsOneVector):
    """The mean of the nonzero values in each coordinate, for sparse vectors; not robust.

    After top-k, most coordinates have at most one sender, and the plain mean would divide their
    values by n. Clipping to the median norm beforehand bounds the norm of a Byzantine vector, but
    that vector still decides every coordinate that no other device sends. DeMo combines sparse
    updates in the same way (Peng et al., arXiv 2411.19870).
    """

    uses_weights = True

    def __call__(self, vectors: NDArray[np.floating], context: Context) -> NDArray[np.float64]:
        checked_count(self, vectors, context)
        column = as_factors(context.weights, len(vectors))[:, None]

        def mean(block: NDArray[np.floating]) -> NDArray[np.float64]:
            sums: NDArray[np.float64] = (column * block).sum(axis=0)
            sums /= np.maximum((column * (block != 0)).sum(axis=0), 1)
            return sums

        return by_columns(mean, vectors)

    def aggregate_sparse(
        self, indices: Indices, values: Floats, n: int, dimension: int, context: Context
    ) -> Floats:
        senders = np.bincount(indices, times_weights(values != 0, context.weights), dimension)
        sums = np.bincount(indices, times_weights(values, context.weights), dimension)
        return sums / np.maximum(senders, 1)


def _mean(block: NDArray[np.floating]) -> NDArray[np.float64]:
    return np.asarray(block.mean(axis=0, dtype=np.float64))
