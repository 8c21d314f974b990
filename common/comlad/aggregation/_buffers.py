"""Aggregate a model's buffers, such as BatchNorm's running statistics.

Buffers are never part of the vectors that an aggregator sees. Running variances can be much larger
than updates, so they would dominate the distances by which Krum or NNM select vectors.
"""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation._aggregate import aggregate


def aggregate_buffers(
    buffers: NDArray[Any], weights: NDArray[np.int64] | None, *, robust: bool = True
) -> NDArray[Any]:
    """The weighted median of each column; for an integer array, the lower median.

    While attackers have less than half of the weight, the median lies within the range of the
    honest values, so a variance can become neither negative nor huge.

    Args:
        buffers: The finite buffers of n devices, shape (n, B).
        weights: The weight of each device, shape (n,); None for equal weights.
        robust: If false, floats get the weighted mean instead, as in FedAvg.
    """
    if buffers.dtype.kind == "f" and buffers.size:
        return np.asarray(aggregate(buffers, "median" if robust else "mean", 0, weights=weights))
    weights = np.ones(len(buffers), np.int64) if weights is None else weights
    order = np.argsort(buffers, axis=0)
    middle = np.argmax(weights[order].cumsum(axis=0) > (weights.sum() - 1) // 2, axis=0)
    columns = np.arange(buffers.shape[1])
    return np.asarray(buffers[order[middle, columns], columns])
