"""Measure a round's vectors v_i against their aggregate g, in the form in which they were stored.

Distances are measured on request. If the context collects reports, norms and influences are
measured too. Measuring never changes the aggregate, and copies only blocks of the vectors.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation import (
    Aggregation,
    Context,
    Rows,
    influences,
    norms,
    norms_and_distances_to,
    squared_distances_to,
)
from comlad.estimators import Vector
from comlad.method import _sparse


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


def measure_matrix(
    aggregation: Aggregation, vectors: Any, aggregate: Vector, context: Context
) -> Measures:
    """Measure an array or a lazy matrix that `aggregation` has combined with this context."""
    if context.reports is None:
        return Measures(np.sqrt(squared_distances_to(vectors, aggregate)).tolist())

    row_norms, distances = norms_and_distances_to(vectors, aggregate)
    shares = _influences(aggregation, vectors, aggregate.take, row_norms, context)
    return Measures(distances.tolist(), row_norms.tolist(), shares)


def measure_sparse(
    aggregation: Aggregation,
    vectors: Sequence[_sparse.SparseVector],
    aggregate: Vector,
    context: Context,
    *,
    columns: NDArray[Any] | None,
    width: int,
) -> Measures:
    """Measure sparse vectors of dimension `width`. `columns` are those of `aggregate`, if any."""
    distances = _sparse.distances(vectors, aggregate, columns)
    if context.reports is None:
        return Measures(distances)

    row_norms = np.concatenate([norms(vector.values[None]) for vector in vectors])
    shares = _influences(
        aggregation,
        Rows(vectors, width, np.dtype(np.float64)),
        lambda indices: _sparse.values_at(indices, aggregate, columns),
        row_norms,
        context,
    )
    return Measures(distances, row_norms.tolist(), shares)


def _influences(
    aggregation: Aggregation,
    vectors: Any,
    aggregate_at: Callable[[NDArray[np.intp]], Vector],
    row_norms: Vector,
    context: Context,
) -> Sequence[float]:
    reports = aggregation.reported_coefficients(len(vectors), context)
    if reports is None or not np.isfinite(row_norms).all():
        return ()
    shares = influences(reports, vectors, aggregate_at, row_norms, context)
    return () if shares is None else shares.tolist()
