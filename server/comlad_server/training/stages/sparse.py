"""Aggregate sparse vectors without expanding them to a matrix, which may not fit in memory."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.aggregation import Context, SparseAggregator
from comlad.algorithms.estimators import Vector
from comlad.arrays.blocks import blocks

# The approximate number of values, and of coordinates, per block. Aggregating in blocks keeps
# temporary arrays small compared with the model.
_BLOCK_VALUES = 2**16
_BLOCK_WIDTH = 2**18
# An aggregate is kept in sparse form if at most this fraction of its coordinates can be nonzero.
_MAX_NONZERO_FRACTION = 1 / 8

Columns = NDArray[np.integer]  # ascending coordinates of a vector


class SparseVector(NamedTuple):
    """Ascending indices and their values, both of shape (k,)."""

    indices: Columns
    values: Vector


def aggregate_blocks(
    rule: SparseAggregator, vectors: Sequence[SparseVector], context: Context, dimension: int
) -> Iterator[tuple[int, NDArray[np.float64]]]:
    """Aggregate the vectors one block of consecutive coordinates at a time.

    Yields:
        The first coordinate of each block, and the dense aggregate of that block.
    """
    value_count = sum(len(vector.indices) for vector in vectors)
    block_count = 1 + max(value_count // _BLOCK_VALUES, dimension // _BLOCK_WIDTH)
    bounds = np.linspace(0, dimension, block_count + 1).astype(int).tolist()
    # For each vector, the positions of the block boundaries in its indices.
    all_offsets = [np.searchsorted(vector.indices, bounds) for vector in vectors]
    total_weight = context.count(vectors)

    for block, (start, end) in enumerate(pairwise(bounds)):
        indices = []
        values = []
        for vector, offsets in zip(vectors, all_offsets, strict=True):
            in_block = slice(offsets[block], offsets[block + 1])
            indices.append(vector.indices[in_block])
            values.append(vector.values[in_block])

        previous = None if context.previous is None else context.previous[start:end]
        weights = context.weights
        if weights is not None:  # one weight per value
            weights = weights.repeat([len(part) for part in values])
        block_context = replace(context, previous=previous, weights=weights)

        columns = np.concatenate(indices, dtype=np.int64) - start
        block_values = np.concatenate(values, dtype=np.float64)
        width = end - start
        yield (
            start,
            rule.aggregate_sparse(columns, block_values, total_weight, width, block_context),
        )


def is_mostly_zero(vectors: Sequence[SparseVector], dimension: int) -> bool:
    """Return True if the aggregate is so long and sparse that `join_nonzero` saves time."""
    if dimension < _BLOCK_WIDTH:
        return False
    value_count = sum(len(vector.indices) for vector in vectors)
    return value_count <= _MAX_NONZERO_FRACTION * dimension


def join_nonzero(parts: Iterable[tuple[int, Vector]]) -> SparseVector:
    """Join the nonzero values of the dense blocks from `aggregate_blocks` into a sparse vector."""
    indices = []
    values = []
    for start, part in parts:
        kept = np.flatnonzero(part != 0)  # `flatnonzero` is much faster on booleans than on floats
        indices.append(start + kept)
        values.append(part[kept])
    return SparseVector(np.concatenate(indices), np.concatenate(values))


def distances(
    vectors: Sequence[SparseVector], aggregate: Vector, columns: Columns | None = None
) -> list[float]:
    """Return the distance ‖v − g‖ of each sparse vector v from the aggregate g.

    After one pass over g, the time per vector is proportional to its number of values. The
    coordinates where v is zero contribute ‖g‖² minus the squares of g at the indices of v. Because
    of this subtraction, a distance is accurate only to about 1e-8 ‖g‖.

    If `columns` is given, `aggregate` holds only the values of g at those coordinates.
    """
    parts = (aggregate[block].astype(np.float64, copy=False) for block in blocks(len(aggregate)))
    squared_norm = sum(float(part @ part) for part in parts)

    squared_distances = []
    for indices, values in vectors:
        at_indices = values_at(indices, aggregate, columns)
        square_elsewhere = max(squared_norm - float(at_indices @ at_indices), 0.0)
        difference = np.subtract(at_indices, values, out=at_indices)
        squared_distances.append(square_elsewhere + difference @ difference)
    return list(np.sqrt(squared_distances).tolist())


def values_at(indices: Columns, aggregate: Vector, columns: Columns | None) -> NDArray[np.float64]:
    """A copy of the aggregate's values at these coordinates."""
    if columns is None:
        return np.asarray(aggregate[indices], np.float64)

    # Find the coordinates that both arrays contain, and their positions in each array.
    _, in_indices, in_columns = np.intersect1d(
        indices, columns, assume_unique=True, return_indices=True
    )
    values = np.zeros(len(indices))
    values[in_indices] = aggregate[in_columns]
    return values
