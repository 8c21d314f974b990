"""Robust aggregation as plain functions.

`aggregate` combines arrays or tensors in a custom training loop. `aggregate_buffers` combines model
buffers, such as BatchNorm statistics. `trimmed_averages` combines the metrics that devices report.
"""

import warnings
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.random import Generator
from numpy.typing import ArrayLike, NDArray

from comlad.algorithms.aggregation._coordinate_wise import TrimmedMean
from comlad.algorithms.aggregation._copies import order_statistic, tolerated_count, total_weight
from comlad.algorithms.aggregation._interface import Aggregator, Context
from comlad.algorithms.aggregation._pipeline import Aggregation, non_finite_rows
from comlad.algorithms.aggregation._weighting import Weighting, check_byzantine_bound
from comlad.arrays.tensors import to_array, to_type_of
from comlad.config.checks import SAMPLE_COUNT_REQUIREMENT, is_sample_count, require
from comlad.errors import ConfigError, brief


def aggregate(
    vectors: ArrayLike,
    aggregator: str | Mapping[str, object] | Aggregator | Aggregation,
    f: int | float,
    *,
    weights: ArrayLike | None = None,
    rng: Generator | int | None = None,
    previous: ArrayLike | None = None,
) -> Any:
    """Robustly aggregate n vectors, up to f of which may be Byzantine.

        aggregate(gradients, "krum", f=2)
        aggregate(gradients, TrimmedMean(trim=3), f=2)
        aggregate(gradients, {"kind": "median", "before": [{"kind": "nnm"}]}, f=2)
        aggregate(gradients, "trimmed-mean", f=0.18, weights=[188, 60, 35, 25, 16, 11, 4, 2])

    As in a run, a vector that contains infinity or NaN is dropped and counts toward f. A
    UserWarning is issued if the aggregator removes fewer than f outliers, as `TrimmedMean(trim=1)`
    does for f = 2.

    Args:
        vectors: An array, a tensor or a list of either, shape (n, Q), with one row per device.
        aggregator: The name of an aggregator, an aggregator object, or a dictionary with the name
            as "kind", the aggregator's parameters, and any pre-aggregators as "before". The names
            include "mean", "median", "trimmed-mean" and "krum"; docs/reference/aggregators.md
            lists them all.
        f: The number (an int) or the fraction (a float) of the vectors that may be Byzantine. With
            weights, an int tolerates Byzantine vectors even if they have the f largest weights, and
            a float is a fraction of the total weight.
        weights: The number of samples behind each vector: integers from 1 to 2^53, shape (n,). A
            vector with weight w counts as w copies.
        rng: A generator or a seed for randomized aggregators (default: unseeded).
        previous: The previous aggregate, shape (Q,), for centered-clipping (default: zero).

    Returns:
        The aggregate, shape (Q,). It is a float64 array, or for tensor inputs a detached tensor
        on the same device. That tensor has the widest float type among the vectors.

    Raises:
        ConfigError: The aggregator does not support this n, f or weights, more than f vectors are
            not finite, or an argument is invalid.
    """
    matrix = to_array("vectors", vectors)
    require(matrix.ndim == 2, "vectors.shape", matrix.shape, "must be (n, Q) for n devices")
    check_byzantine_bound("f", f)
    if previous is not None:
        previous = to_array("previous", previous).astype(np.float64, copy=False)
        shape = matrix.shape[1:]
        require(previous.shape == shape, "previous.shape", previous.shape, f"must be {shape}")

    aggregation = Aggregation.of(aggregator)
    aggregation.check_standalone()
    n = len(matrix)
    context = Context(
        f=tolerated_count(f, n),
        generator=np.random.default_rng(rng),
        devices=tuple(range(n)),
        previous=previous,
    )
    if weights is not None:
        weighting = Weighting.from_counts(
            _sample_counts(weights, n), f, noun="vector", are_trusted=True
        )
        aggregation.check_weighted()
        weighting.check(aggregation, key="f")  # requires an honest majority of the weight
        # From here on, `context.f` counts samples instead of vectors.
        byzantine_weight = weighting.byzantine_weight()
        context = replace(context, f=byzantine_weight, weights=weighting.weights_of(range(n)))

    unit = "vectors" if weights is None else "samples"
    total = context.count(matrix)  # the number of vectors, or of samples if there are weights
    is_rounded_to_zero = f != 0 and context.f <= 0
    requirement = f"must be 0 or at least 1/{total} with {total} {unit}"
    require(not is_rounded_to_zero, "f", f, requirement)
    _check_non_finite(matrix, context, unit)
    if warning := aggregation.warning(total, context.f, unit):
        warnings.warn(warning.text, stacklevel=2)

    return to_type_of(vectors, aggregation(matrix, context))


def _check_non_finite(matrix: NDArray[Any], context: Context, unit: str) -> None:
    """Raise ConfigError if more than f vectors, or samples, have NaN or infinity."""
    rows = non_finite_rows(matrix)
    count = len(rows) if context.weights is None else int(context.weights[rows].sum())
    if count > context.f:
        message = f"{count} of the {unit} have NaN or infinity, but f allows only {context.f}"
        raise ConfigError(message, key="vectors", code="not-finite")


def _sample_counts(weights: ArrayLike, n: int) -> dict[int, int]:
    """Validate the argument `weights`, and return the sample count of each row."""
    shape = to_array("weights", weights).shape
    require(shape == (n,), "weights.shape", shape, f"must be ({n},)", "give one weight per vector")

    counts = {}
    for row, count in enumerate(np.asarray(weights).tolist()):
        if not is_sample_count(count):
            message = f"weights[{row}] must be {SAMPLE_COUNT_REQUIREMENT}, but is {brief(count)}"
            raise ConfigError(message, key="weights")
        counts[row] = int(count)
    return counts


def aggregate_buffers(
    buffers: NDArray[Any], weights: NDArray[np.int64] | None, *, robust: bool = True
) -> NDArray[Any]:
    """Compute the weighted median of each buffer value over the devices, shape (B,).

    Integer buffers get the lower of the two middle values, so that the result is an integer too.

    While attackers have less than half of the weight, the median lies within the range of the
    honest values, so a variance can become neither negative nor huge. Buffers never pass
    through the run's aggregator: running variances would dominate the distances of Krum or NNM.

    Args:
        buffers: The B finite buffer values of each of n devices, shape (n, B).
        weights: The weight of each device, shape (n,); None for equal weights.
        robust: If false, floats get the weighted mean instead, as in FedAvg.
    """
    if buffers.dtype.kind == "f" and buffers.size:
        kind = "median" if robust else "mean"
        return np.asarray(aggregate(buffers, kind, f=0, weights=weights))

    # The buffers are integers, or empty. `order_statistic` needs the devices on the last axis.
    lower_median_rank = (total_weight(weights, len(buffers)) - 1) // 2
    return order_statistic(buffers.T, weights, lower_median_rank)


def trimmed_averages(
    reports: Sequence[Mapping[str, ArrayLike]], weights: NDArray[np.int64], f: int
) -> dict[str, float | list[float]]:
    """The weighted trimmed mean of each metric over the reports.

    Args:
        reports: The metrics of n ≥ 1 devices. All reports must contain the same metrics, and a
            metric that is a list is averaged element by element.
        weights: The weight of each report, shape (n,).
        f: The weight that may be Byzantine, which is dropped at each end. Half of the total weight
            or more gives the median.

    Returns:
        A dictionary with the keys of a report. Each average has the shape of its metric.
    """
    trim = min(f, (int(weights.sum()) - 1) // 2)
    # The trimmed mean draws no random numbers, so this function never creates its generator.
    create_generator = np.random.default_rng
    context = Context(f=trim, generator=create_generator, weights=weights)
    context = context.without_equal_weights()  # drops the weights if they are all equal

    averages: dict[str, float | list[float]] = {}
    for name in reports[0]:
        values = np.array([report[name] for report in reports], np.float64)
        rows = values.reshape(len(values), values[0].size)
        average = TrimmedMean()(rows, context)
        averages[name] = average.reshape(values.shape[1:]).tolist()
    return averages
