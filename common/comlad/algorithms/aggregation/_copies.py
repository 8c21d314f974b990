"""The arithmetic of weighted aggregators.

A weighted aggregator is defined as the unweighted one applied to w_i copies of vector i. The total
weight W replaces n, and the Byzantine weight F replaces f. These functions compute the result
without making the copies. Weights stay integers, so sums and medians are exact. Weights of None
mean one copy of each vector.
"""

from numbers import Integral
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.aggregation._blocks import Floats

# The number of copies of each vector, shape (n,). Each is at least 1, and the sum is below 2^63.
Weights = NDArray[np.int64]


def first_copies(order: NDArray[np.intp], weights: Weights, count: int) -> Weights:
    """Take `count` copies, going through the vectors in `order`, and count those of each vector.

    For example, the order (1, 0, 2), the weights (3, 2, 4) and count = 3 give (1, 2, 0).

    Args:
        order: A permutation of the n vectors, or one permutation per row, shape (m, n).
        weights: The number of copies of each vector, shape (n,).
        count: The number of copies to take, at most W.

    Returns:
        An array with the shape of `order`, whose last axis is indexed by vector.
    """
    ordered = weights[order]
    # On reaching a vector, `count` minus the copies of all earlier vectors are still needed.
    still_needed = count - (ordered.cumsum(axis=-1) - ordered)
    taken_in_order = np.minimum(np.maximum(still_needed, 0), ordered)

    taken = np.empty_like(ordered)
    np.put_along_axis(taken, order, taken_in_order, axis=-1)
    return taken


def order_statistic(values: NDArray[Any], weights: Weights | None, rank: int) -> NDArray[Any]:
    """Return the `rank`-th smallest value along the last axis, counting from 0.

    The last axis has length n, and its i-th value counts `weights[i]` times.
    """
    if weights is None:
        return np.partition(values, rank, axis=-1)[..., rank]

    # The result is the largest value among the first rank + 1 copies.
    taken = first_copies(np.argsort(values, axis=-1), weights, rank + 1)
    smallest = values.min(axis=-1, keepdims=True)
    return np.asarray(np.where(taken > 0, values, smallest).max(axis=-1))


def median_of(values: Floats, weights: Weights | None) -> float:
    """The median of all copies of the values, which have shape (n,)."""
    if weights is None:
        return float(np.median(values))
    total = int(weights.sum())
    middle_ranks = ((total - 1) // 2, total // 2)
    return sum(float(order_statistic(values, weights, rank)) / 2 for rank in middle_ranks)


def tolerated_count(tolerate: int | float, n: int) -> int:
    """Return an integer unchanged, or convert a fraction of n to a count, rounding down."""
    if isinstance(tolerate, Integral):
        return int(tolerate)
    return int(tolerate * n * (1 + 1e-15))  # 0.29 * 100 is 28.999999999999996


def total_weight(weights: Weights | None, n: int) -> int:
    """Return the total weight W, or the number of vectors n if there are no weights."""
    return n if weights is None else int(weights.sum())


def times_weights(values: NDArray[Any], weights: Weights | None) -> NDArray[Any]:
    """Multiply the values by the weights; without weights, return `values` itself."""
    return values if weights is None else values * weights


def select_weights(weights: Weights | None, rows: NDArray[Any]) -> Weights | None:
    """The weights of the given rows; None without weights."""
    return None if weights is None else weights[rows]


def as_factors(weights: Weights | None, n: int) -> Floats:
    """The weights as a new float64 array of shape (n,); ones without weights."""
    return np.ones(n) if weights is None else weights.astype(np.float64)
