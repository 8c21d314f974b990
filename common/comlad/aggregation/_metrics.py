"""Robust averages of the metrics that clients report."""

from collections import Counter
from collections.abc import Mapping, Sequence

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation._coordinate_wise import TrimmedMean
from comlad.aggregation._protocol import Context

Metrics = Mapping[str, int | float | list[int] | list[float]]


def common_metrics(
    reports: Sequence[Metrics], weights: NDArray[np.int64], f: int
) -> dict[int, Metrics]:
    """Keep the metrics that all honest clients report; return the complete reports by index.

    Only finite values of the same length count as reports of a metric. The clients that report it
    must have more than half of the total weight W, and at least W − f.
    """
    signatures, total = [_signatures(report) for report in reports], int(weights.sum())
    votes = Counter[tuple[str, int | None]]()
    for each, weight in zip(signatures, weights.tolist(), strict=True):
        votes.update(dict.fromkeys(each, weight))
    required = max(total - f, total // 2 + 1)
    common = sorted(metric for metric, count in votes.items() if count >= required)
    return {
        index: {name: reports[index][name] for name, _ in common}
        for index, each in enumerate(signatures)
        if each.issuperset(common)
    }


def _signatures(report: Metrics) -> set[tuple[str, int | None]]:
    """The name and length of each finite metric; a scalar has length None."""
    return {
        (name, len(value) if isinstance(value, list) else None)
        for name, value in report.items()
        if np.isfinite(np.asarray(value, np.float64)).all()
    }


def trimmed_averages(
    reports: Sequence[Metrics], weights: NDArray[np.int64], f: int
) -> dict[str, float | list[float]]:
    """Average each metric without the weight f at each end; a large f gives the median.

    There must be at least one report, and all reports must contain the same metrics.
    """
    trim = min(f, (int(weights.sum()) - 1) // 2)
    context = Context(trim, np.random.default_rng, weights=weights).without_equal_weights()
    averages: dict[str, float | list[float]] = {}
    for name in reports[0]:
        values = np.array([report[name] for report in reports], np.float64)
        average = TrimmedMean()(values.reshape(len(values), values[0].size), context)
        averages[name] = average.reshape(values.shape[1:]).tolist()
    return averages
