"""Aggregate sparse vectors without a matrix of shape (n, Q), for which memory may not suffice."""

from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation import Context, PreAggregator, SparseAggregator

# Vectors are aggregated in blocks of coordinates, which have about so many values, or a sixteenth
# of the model's if that is more: temporaries stay small beside the model.
_BLOCK = 2**16


class SparseVector(NamedTuple):
    """Ascending indices and the values at these, both of shape (k,)."""

    indices: NDArray[Any]
    values: NDArray[Any]


def aggregate_sparse(
    rule: SparseAggregator, vectors: Sequence[SparseVector], dimension: int, context: Context
) -> NDArray[np.float64]:
    """The aggregate of the vectors, shape (Q,)."""
    sent = sum(len(vector.indices) for vector in vectors)
    blocks = 1 + sent // max(_BLOCK, dimension // 16)
    bounds = np.linspace(0, dimension, blocks + 1).astype(int).tolist()
    cuts = [(vector, np.searchsorted(vector.indices, bounds)) for vector in vectors]
    aggregates, previous = [], context.previous
    for block, (start, end) in enumerate(pairwise(bounds)):
        indices = [vector.indices[cut[block] : cut[block + 1]] for vector, cut in cuts]
        values = [vector.values[cut[block] : cut[block + 1]] for vector, cut in cuts]
        part = replace(context, previous=None if previous is None else previous[start:end])
        if context.weights is not None:
            part = replace(part, weights=context.weights.repeat([*map(len, values)]))
        aggregate = rule.aggregate_sparse(
            np.concatenate(indices, dtype=np.int64) - start,
            np.concatenate(values, dtype=np.float64),
            context.count(vectors),
            end - start,
            part,
        )
        aggregates.append(aggregate)
    return aggregates[0] if len(aggregates) == 1 else np.concatenate(aggregates)


def clipped(
    clipping: PreAggregator, vectors: Sequence[SparseVector], context: Context, dtype: np.dtype[Any]
) -> list[SparseVector]:
    """The vectors after a pre-aggregation that needs only their norms, which zeros leave alone."""
    rows = clipping(np.stack([vector.values for vector in vectors], dtype=dtype), context)
    return [SparseVector(vector.indices, row) for vector, row in zip(vectors, rows, strict=True)]


def sparse_squared_distances(
    vectors: Sequence[SparseVector], aggregate: NDArray[np.float64]
) -> NDArray[np.float64]:
    """‖v_i − g‖² of each vector, in time proportional to its values.

    Where a vector is zero, the aggregate adds ‖g‖² less its squares at the vector's indices. The
    distance is then exact to about 1e-8 ‖g‖.
    """
    whole, squares = float(aggregate @ aggregate), []
    for indices, values in vectors:
        there = aggregate[indices]
        rest = max(whole - float(there @ there), 0.0)
        there -= values
        squares.append(rest + there @ there)
    return np.array(squares)
