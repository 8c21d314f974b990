"""Aggregate sparse vectors without building a dense (n, Q) matrix, which may not fit in memory."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation import Context, SparseAggregator
from comlad.steps import blocks

# The approximate number of values, and of coordinates, per block. Aggregating in blocks keeps
# temporary arrays small compared with the model.
_BLOCK = 2**16
_WIDTH = 2**18


class SparseVector(NamedTuple):
    """Ascending indices and their values, both of shape (k,)."""

    indices: NDArray[Any]
    values: NDArray[Any]


def aggregate_blocks(
    rule: SparseAggregator, vectors: Sequence[SparseVector], context: Context, dimension: int
) -> Iterator[tuple[int, NDArray[np.float64]]]:
    """Yield the first coordinate and the aggregate of each block."""
    sent = sum(len(vector.indices) for vector in vectors)
    count = 1 + max(sent // _BLOCK, dimension // _WIDTH)
    bounds = np.linspace(0, dimension, count + 1).astype(int).tolist()
    cuts = [(vector, np.searchsorted(vector.indices, bounds)) for vector in vectors]
    previous = context.previous
    n = context.count(vectors)
    for block, (start, end) in enumerate(pairwise(bounds)):
        indices = [vector.indices[cut[block] : cut[block + 1]] for vector, cut in cuts]
        values = [vector.values[cut[block] : cut[block + 1]] for vector, cut in cuts]
        part = replace(context, previous=None if previous is None else previous[start:end])
        if context.weights is not None:
            part = replace(part, weights=context.weights.repeat([*map(len, values)]))
        columns = np.concatenate(indices, dtype=np.int64) - start
        numbers = np.concatenate(values, dtype=np.float64)
        yield start, rule.aggregate_sparse(columns, numbers, n, end - start, part)


def is_mostly_zero(vectors: Sequence[SparseVector], dimension: int) -> bool:
    """Return True if the aggregate is long and sparse enough for `nonzero` to pay."""
    return dimension >= _WIDTH and sum(len(each.indices) for each in vectors) <= dimension / 8


def nonzero(parts: Iterable[tuple[int, NDArray[Any]]]) -> SparseVector:
    """Join the results of `aggregate_blocks` into a sparse vector."""
    indices = []
    values = []
    for start, part in parts:
        kept = np.flatnonzero(part != 0)  # several times faster than on the floats
        indices.append(start + kept)
        values.append(part[kept])
    return SparseVector(np.concatenate(indices), np.concatenate(values))


def distances(
    vectors: Sequence[SparseVector], aggregate: NDArray[Any], columns: NDArray[Any] | None = None
) -> list[float]:
    """‖v_i − g‖ of each vector, in time proportional to its number of values.

    The coordinates where a vector is zero contribute ‖g‖² minus the squares of g at the vector's
    indices, so a distance is accurate to about 1e-8 ‖g‖. With `columns`, g is sparse too.
    """
    parts = (aggregate[block].astype(np.float64, copy=False) for block in blocks(len(aggregate)))
    whole = sum(float(part @ part) for part in parts)
    squares = []
    for indices, values in vectors:
        if columns is None:
            there = aggregate[indices].astype(np.float64, copy=False)
        else:
            there = np.zeros(len(indices))
            _, own, others = np.intersect1d(indices, columns, True, return_indices=True)
            there[own] = aggregate[others]
        rest = max(whole - float(there @ there), 0.0)
        there -= values
        squares.append(rest + there @ there)
    return list(np.sqrt(squares).tolist())
