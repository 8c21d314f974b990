"""Measure a round's vectors v_i against their aggregate g, in the form in which they were stored.

Distances are measured on request. If the context collects reports, everything else is measured
too. Norms and distances are exact; the rest may be estimated from a sample of the columns.
Measuring never changes the aggregate, and copies only blocks of the vectors.

Influence has its own, secret sample. An attacker who knew the columns could send outliers there,
which a coordinate-wise rule drops, and attack in all other columns.

A vote ignores magnitudes, so the signs of its vectors are measured instead. Signs cannot hide a
huge value, so the sample also suffices for their norms and distances.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np
from numpy.random import Generator, default_rng
from numpy.typing import NDArray

from comlad.algorithms.aggregation import (
    Aggregation,
    Context,
    Matrix,
    RowMeter,
    Rows,
    influences,
    norms,
    norms_and_distances_to,
    signs,
    squared_distances_to,
)
from comlad.algorithms.estimators import Vector
from comlad_server.training.stages import sparse
from comlad_server.training.stages.sparse import Columns

# Long vectors are examined in a sample of their columns: this many evenly spread runs.
_SAMPLED_RUNS = 64
_RUN_COLUMNS = 64
# With many vectors, the runs are shorter, so that the sample has about this many values.
_SAMPLED_VALUES = 2**18
# The runs of sparse vectors are longer by up to this factor, and lose their empty columns.
_MAX_RUN_FACTOR = 64
# This replaces a norm that overflows, which would otherwise not be recorded and not be noticed.
_MAX_NORM = np.finfo(np.float64).max / 2


class Measures(NamedTuple):
    """One number per vector for each measurement that was taken.

    Attributes:
        distances: ‖v_i − g‖.
        norms: ‖v_i‖.
        influences: The vectors' shares of g, which sum to 1. They are also missing if a custom
            component does not report its coefficients, or if no vector has contributed.
    """

    distances: Sequence[float] = ()
    norms: Sequence[float] = ()
    influences: Sequence[float] = ()


class _Sample(NamedTuple):
    """Some columns of the vectors, or all of them."""

    columns: NDArray[np.intp]  # ascending; those in which all vectors are zero may be left out
    block: Vector  # the vectors' values in these columns, in float64
    fraction: float  # the share of all columns that was examined


def measure_matrix(
    aggregation: Aggregation, vectors: Matrix, aggregate: Vector, context: Context
) -> Measures:
    """Measure an array or a lazy matrix that `aggregation` has combined with this context."""
    if aggregation.is_plain_vote:
        return _measure_votes(aggregation, vectors, aggregate, context)
    if context.reports is None:
        return Measures(np.sqrt(squared_distances_to(vectors, aggregate)).tolist())

    row_norms, distances = norms_and_distances_to(vectors, aggregate)
    return _measure_all(
        aggregation, vectors, aggregate.take, row_norms, context, distances=distances.tolist()
    )


def measure_rows(
    aggregation: Aggregation, rows: Rows, aggregate: Vector, context: Context, meter: RowMeter
) -> Measures:
    """Like `measure_matrix`, given a meter that has observed the aggregation."""
    row_norms, distances = meter.norms_and_distances()
    return _measure_all(
        aggregation, rows, aggregate.take, row_norms, context, distances=distances.tolist()
    )


def measure_sparse(
    aggregation: Aggregation,
    vectors: Sequence[sparse.SparseVector],
    aggregate: Vector,
    context: Context,
    *,
    columns: Columns | None,
    width: int,
) -> Measures:
    """Measure sparse vectors of dimension `width`. `columns` are those of `aggregate`, if any."""
    distances = sparse.distances(vectors, aggregate, columns)
    if context.reports is None:
        return Measures(distances)

    row_norms = np.concatenate([norms(vector.values[None]) for vector in vectors])
    return _measure_all(
        aggregation,
        Rows(vectors, width, np.dtype(np.float64)),
        lambda indices: sparse.values_at(indices, aggregate, columns),
        row_norms,
        context,
        distances=distances,
    )


def _measure_votes(
    aggregation: Aggregation, vectors: Matrix, aggregate: Vector, context: Context
) -> Measures:
    """Measure the signs of the vectors in a sample of their columns."""
    columns, block, fraction = _sample_columns(vectors, lambda: context.rng)
    votes = signs(block)
    majority = aggregate[columns]
    squared_differences = np.square(votes - signs(majority))
    distances = np.sqrt(squared_differences.sum(axis=1) / fraction).tolist()
    row_norms = np.sqrt(np.count_nonzero(votes, axis=1) / fraction)
    return _measure_all(
        aggregation, vectors, aggregate.take, row_norms, context, distances=distances
    )


def _measure_all(
    aggregation: Aggregation,
    vectors: Matrix,
    aggregate_at: Callable[[NDArray[np.intp]], Vector],
    row_norms: Vector,
    context: Context,
    *,
    distances: Sequence[float],
) -> Measures:
    """Add norms and influences if they are requested. `aggregate_at` returns some columns of g."""
    if context.reports is None:
        return Measures(distances)

    row_norms = np.minimum(row_norms, _MAX_NORM)
    measures = Measures(distances=distances, norms=row_norms.tolist())

    reports = aggregation.reported_coefficients(len(vectors), context)
    columns, block, _ = _sample_columns(vectors, partial(default_rng, context.influence_seed))
    if reports is None or not len(columns):
        return measures

    if aggregation.is_plain_vote:
        block = signs(block).astype(np.float64)
    shares = influences(
        reports,
        block,
        aggregate=aggregate_at(columns).astype(np.float64, copy=False),
        previous=None if context.previous is None else context.previous[columns],
        row_norms=row_norms,
    )
    return measures if shares is None else measures._replace(influences=shares.tolist())


def _sample_columns(vectors: Matrix, create_rng: Callable[[], Generator]) -> _Sample:
    dimension = vectors.shape[1]
    width = min(max(_SAMPLED_VALUES // (_SAMPLED_RUNS * len(vectors)), 1), _RUN_COLUMNS)
    if dimension <= _SAMPLED_RUNS * width:
        return _Sample(
            np.arange(dimension), vectors[:, :].astype(np.float64, copy=False), fraction=1
        )

    if isinstance(vectors, Rows):
        columns_per_value = dimension // max(vectors.value_count, 1)
        width *= min(max(columns_per_value, 1), _MAX_RUN_FACTOR)
    bounds = np.arange(_SAMPLED_RUNS + 1) * dimension // _SAMPLED_RUNS
    width = min(width, dimension // _SAMPLED_RUNS)
    starts = create_rng().integers(bounds[:-1], bounds[1:] - width, endpoint=True)

    columns = []
    blocks = []
    for start in starts.tolist():
        run = vectors[:, start : start + width]
        nonzero = np.flatnonzero(run.any(axis=0))
        columns.append(start + nonzero)
        blocks.append(run[:, nonzero])
    fraction = _SAMPLED_RUNS * width / dimension
    return _Sample(np.concatenate(columns), np.hstack(blocks, dtype=np.float64), fraction)
