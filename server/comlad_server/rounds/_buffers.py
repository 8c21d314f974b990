"""Aggregate the buffers of a round's replies, and keep the constant ones bit for bit."""

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.aggregation import aggregate_buffers
from comlad.algorithms.estimators import Vector
from comlad.arrays.exact import bits_differ, with_unanimous


def next_buffers(
    current: Vector, replies: Sequence[Vector], weights: NDArray[np.int64] | None, *, robust: bool
) -> Vector:
    """Return the weighted median or mean of the replies' buffers, shape (B,).

    The mean replaces only the values that a device has changed. The median replaces only those that
    more than half of the weight has changed. Neither rounding nor a minority can therefore alter a
    constant, not even the sign of a zero, so the server never has to send it again.

    Args:
        current: The buffers that the round has sent, shape (B,).
        replies: The buffers of each of n devices, like `current`.
        weights: The weight of each device, shape (n,); None for equal weights.
        robust: Selects the median instead of the mean.
    """
    counts = np.ones(len(replies), np.int64) if weights is None else weights
    changing_weight = np.zeros(len(current), np.int64)
    for reply, count in zip(replies, counts, strict=True):
        if reply is not current:
            changing_weight[bits_differ(reply, current)] += count

    # If at least half of the weight keeps a value, that value is a median.
    needed_weight = int(counts.sum()) // 2 + 1 if robust else 1
    positions = np.flatnonzero(changing_weight >= needed_weight)
    if not len(positions):
        return current

    rows = np.array([reply[positions] for reply in replies])
    buffers = current.copy()
    buffers[positions] = with_unanimous(aggregate_buffers(rows, weights, robust=robust), rows)
    return buffers
