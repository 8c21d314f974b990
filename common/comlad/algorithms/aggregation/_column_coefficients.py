"""The coefficients with which coordinate-wise aggregators combine the values of each column.

They are needed only to measure influence; see `_influence.py`. Each function takes a block of shape
(n, w) and the vectors' `weights`, and returns shape (n, w). Equal values share their coefficients,
so the result does not depend on the order of the vectors.
"""

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.aggregation._blocks import Floats
from comlad.algorithms.aggregation._columns import trimmed_mean_reducer
from comlad.algorithms.aggregation._copies import Weights, as_factors, order_statistic, total_weight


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
    distances = np.abs(offsets)
    radius = order_statistic(distances.T, weights, count - 1)

    is_tied = distances == radius
    is_smaller = offsets < 0  # ties go to the smaller value
    groups = [distances < radius, is_tied & is_smaller, is_tied & ~is_smaller]
    return _take_copies(groups, weights, count) / count


def _smallest_copies(block: Floats, weights: Weights | None, count: int) -> Floats:
    """Count each value's copies among the `count` smallest values of its column; shape (n, w)."""
    if count == 0:
        return np.zeros(block.shape)
    threshold = order_statistic(block.T, weights, count - 1)
    return _take_copies([block < threshold, block == threshold], weights, count)


def _take_copies(groups: list[NDArray[np.bool_]], weights: Weights | None, count: int) -> Floats:
    """Take `count` copies from each column, group by group, and evenly within a group."""
    factors = as_factors(weights, len(groups[0]))[:, None]
    taken = np.zeros(groups[0].shape)
    for is_member in groups:
        copies = factors * is_member
        available = copies.sum(axis=0)
        needed = np.clip(count - taken.sum(axis=0), 0, available)
        taken += copies * (needed / np.maximum(available, 1))
    return taken
