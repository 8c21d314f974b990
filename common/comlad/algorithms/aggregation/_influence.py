"""The influence of each vector on the aggregate.

Every built-in chain computes an aggregate g = Σ c_i ∘ x_i. The *coefficient* c_i of the vector x_i
is a number, or one number per coordinate for a rule such as the median. The *influence* of x_i is
‖c_i ∘ x_i‖ / Σ ‖c_k ∘ x_k‖, its share of the terms that make up the aggregate. A dropped vector and
a zero vector therefore have no influence, whereas a huge vector that was clipped keeps some.

Each component passes its coefficients to `Context.report_coefficients`. They count only if they
reproduce the aggregate, so a custom component cannot cause a wrong influence by reporting nothing,
or by changing the result of a built-in one.

Coordinate-wise rules use `trimmed_mean_coefficients` or `mean_around_coefficients`. Both take a
block of shape (n, w) and the vectors' `weights`, and return shape (n, w). Equal values share their
coefficients, so the result does not depend on the order of the vectors.
"""

import math
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.aggregation._blocks import Floats
from comlad.algorithms.aggregation._columns import tie_broken_distances, trimmed_mean_reducer
from comlad.algorithms.aggregation._copies import Weights, as_factors, order_statistic, total_weight
from comlad.algorithms.aggregation._distances import norms
from comlad.algorithms.aggregation._interface import ReportedCoefficients

# A coordinate is reproduced if its error is below this fraction of the magnitudes of its terms.
_TOLERANCE = 1e-3
# The share of the magnitudes that may be in other coordinates. Rounding can break a tie in a
# different way when a coordinate is recomputed.
_MAX_UNEXPLAINED = 0.1


def influences(
    reports: list[ReportedCoefficients],
    block: Floats,
    *,
    aggregate: Floats,
    previous: Floats | None,
    row_norms: Floats,
) -> Floats | None:
    """Compute the influence of each vector, shape (n,). The influences sum to 1.

    If the coefficients differ between coordinates, the result describes only the given columns.

    Args:
        reports: The coefficients of the pre-aggregators in order, and then those of the rule.
        block: Any w columns of the chain's input, shape (n, w).
        aggregate: The chain's result in these columns, shape (w,).
        previous: The previous aggregate in these columns, if the chain has used it.
        row_norms: The norm of each whole vector, shape (n,).

    Returns:
        None if the reports do not reproduce the aggregate, or if all of its terms are zero.
    """
    coefficients = _chain_coefficients(reports, block)
    if coefficients is None:
        return None

    terms = coefficients * block
    if previous is not None:
        aggregate = aggregate - reports[-1].previous * previous
    if not _reproduces(terms, aggregate):
        return None

    if coefficients.shape[1] == 1:  # one number per vector, so the result is exact
        factors = np.abs(coefficients[:, 0])
        term_norms = factors * row_norms
    else:
        term_norms = norms(terms)
    total = term_norms.sum()
    return term_norms / total if 0 < total < math.inf else None


def _chain_coefficients(reports: list[ReportedCoefficients], block: Floats) -> Floats | None:
    """The coefficients of a chain's inputs, shape (n, w) or (n, 1); None if the reports misfit."""
    *stages, rule = (report.coefficients for report in reports)
    matrices = []
    for stage in stages:
        if callable(stage) or stage.shape[-1:] != (len(block),) or stage.ndim > 2:
            return None
        matrices.append(stage)
        block = _multiply(stage, block)

    if callable(rule):
        coefficients = rule(block)
    elif rule.shape == (len(block),):
        coefficients = rule[:, None]
    else:
        return None

    for matrix in reversed(matrices):
        coefficients = _multiply(matrix.T, coefficients)
    return coefficients


def _multiply(matrix: NDArray[Any], block: Floats) -> Floats:
    """A matrix product, in which a vector stands for a diagonal matrix."""
    return np.asarray(matrix[:, None] * block if matrix.ndim == 1 else matrix @ block)


def _reproduces(terms: Floats, aggregate: Floats) -> bool:
    """Return True if the terms, shape (n, w), sum to the aggregate in nearly all coordinates."""
    magnitudes = np.abs(terms).sum(axis=0) + np.abs(aggregate)
    is_reproduced = np.abs(terms.sum(axis=0) - aggregate) <= _TOLERANCE * magnitudes
    return bool(magnitudes[~is_reproduced].sum() <= _MAX_UNEXPLAINED * magnitudes.sum())


def trimmed_mean_coefficients(block: Floats, weights: Weights | None, trim: int) -> Floats:
    """The coefficients of the mean without the `trim` smallest and largest values."""
    total = total_weight(weights, len(block))
    kept = _smallest_copies(block, weights, total - trim) - _smallest_copies(block, weights, trim)
    return kept / (total - 2 * trim)


def mean_around_coefficients(
    block: Floats, weights: Weights | None, trim: int, count: int
) -> Floats:
    """The coefficients of the mean of the `count` values that are nearest to the trimmed mean."""
    offsets = block - trimmed_mean_reducer(trim, weights)(block)
    copies = [_smallest_copies(each, weights, count) for each in tie_broken_distances(offsets)]
    return np.asarray(np.mean(copies, axis=0) / count)


def _smallest_copies(block: Floats, weights: Weights | None, count: int) -> Floats:
    """Count each value's copies among the `count` smallest values of its column; shape (n, w)."""
    if count == 0:
        return np.zeros(block.shape)
    threshold = order_statistic(block.T, weights, count - 1)
    factors = as_factors(weights, len(block))[:, None]
    below = factors * (block < threshold)
    tied = factors * (block == threshold)
    # The values at the threshold share the remaining copies.
    tied_share = (count - below.sum(axis=0)) / np.maximum(tied.sum(axis=0), 1)
    return np.asarray(below + tied * tied_share.clip(0, 1))
