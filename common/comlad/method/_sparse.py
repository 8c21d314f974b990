"""Aggregate sparse vectors without building a dense (n, Q) matrix, which may not fit in memory."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation import Context, PreAggregator, SparseAggregator
from comlad.steps import blocks

# The approximate number of values, and of coordinates, per block. Aggregating in blocks keeps
# temporary arrays small compared with the model.
_BLOCK, _WIDTH = 2**16, 2**18


class SparseVector(NamedTuple):
    """Ascending indices and their values, both of shape (k,)."""

    indices: NDArray[Any]
    values: NDArray[Any]


def aggregate_into(
    rule: SparseAggregator, vectors: Sequence[SparseVector], context: Context, out: NDArray[Any]
) -> NDArray[Any]:
    """Write the aggregate of the vectors into `out`, shape (Q,), and return `out`."""
    for start, part in _blocks(rule, vectors, context, len(out)):
        out[start : start + len(part)] = part
    return out


def is_mostly_zero(vectors: Sequence[SparseVector], dimension: int) -> bool:
    """Return True if the aggregate is long and sparse enough for `aggregate_nonzero` to pay."""
    return dimension >= _WIDTH and sum(len(each.indices) for each in vectors) <= dimension / 8


def aggregate_nonzero(
    rule: SparseAggregator, vectors: Sequence[SparseVector], context: Context, dimension: int
) -> SparseVector:
    """The aggregate of the vectors as a sparse vector."""
    indices, values = [], []
    for start, part in _blocks(rule, vectors, context, dimension):
        nonzero = np.flatnonzero(part != 0)  # several times faster than on the floats
        indices.append(start + nonzero)
        values.append(part[nonzero])
    return SparseVector(np.concatenate(indices), np.concatenate(values))


def _blocks(
    rule: SparseAggregator, vectors: Sequence[SparseVector], context: Context, dimension: int
) -> Iterator[tuple[int, NDArray[np.float64]]]:
    """Yield the first coordinate and the aggregate of each block."""
    sent = sum(len(vector.indices) for vector in vectors)
    count = 1 + max(sent // _BLOCK, dimension // _WIDTH)
    bounds = np.linspace(0, dimension, count + 1).astype(int).tolist()
    cuts = [(vector, np.searchsorted(vector.indices, bounds)) for vector in vectors]
    previous = context.previous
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
        yield start, aggregate


def clipped(
    clipping: PreAggregator, vectors: Sequence[SparseVector], context: Context, dtype: np.dtype[Any]
) -> list[SparseVector]:
    """Apply a pre-aggregator that only rescales vectors by their norms."""
    rows = clipping(np.stack([vector.values for vector in vectors], dtype=dtype), context)
    return [SparseVector(vector.indices, row) for vector, row in zip(vectors, rows, strict=True)]


def distances(
    vectors: Sequence[SparseVector], aggregate: NDArray[Any], columns: NDArray[Any] | None = None
) -> list[float]:
    """‖v_i − g‖ of each vector, in time proportional to its number of values.

    The coordinates where a vector is zero contribute ‖g‖² minus the squares of g at the vector's
    indices, so a distance is accurate to about 1e-8 ‖g‖. With `columns`, g is sparse too.
    """
    parts = (aggregate[block].astype(np.float64, copy=False) for block in blocks(len(aggregate)))
    whole, squares = sum(float(part @ part) for part in parts), []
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
