"""Averages of the metrics that nodes report, some of which may be false."""

from collections import Counter
from collections.abc import Mapping, Sequence

import numpy as np
from numpy.typing import NDArray

from comlad.errors import MessageError

# A `flwr.app.MetricRecord`: metrics by name.
Metrics = Mapping[str, int | float | list[int] | list[float]]


def read_samples(metrics: Metrics, key: str) -> int | float:
    """The number of samples that a node claims.

    Raises:
        MessageError: It claims none, or what cannot be their number.
    """
    right = "must be a number above 0 and below 2^63"
    if key not in metrics:
        raise MessageError(f"metric {key!r}, the number of samples, is missing")
    samples = metrics[key]
    if isinstance(samples, list):
        raise MessageError(f"metric {key!r} is a list: {right}")
    if not 0 < samples < 2**63:  # neither is NaN
        raise MessageError(f"metric {key!r} is {samples}: {right}")
    return samples


def common_metrics(reports: Sequence[Metrics], f: int) -> dict[int, Metrics]:
    """Reduce the reports to the metrics that all honest nodes report.

    A metric is common if enough nodes report it with finite values and, if it is a list, the same
    length: more than half of them, and all but f.

    Args:
        reports: Of n nodes.
        f: The number of them that may be Byzantine.

    Returns:
        The reports that have all common metrics, by their index.
    """
    forms = [_forms(report) for report in reports]
    counts = Counter(form for each in forms for form in each)
    enough = max(len(reports) - f, len(reports) // 2 + 1)
    common = [form for form, count in counts.items() if count >= enough]
    return {
        index: {name: reports[index][name] for name, _ in common}
        for index, each in enumerate(forms)
        if each.issuperset(common)
    }


def _forms(report: Metrics) -> set[tuple[str, int | None]]:
    """Name and length of each finite metric; the length of a number is None."""
    return {
        (name, len(value) if isinstance(value, list) else None)
        for name, value in report.items()
        if np.isfinite(np.asarray(value, np.float64)).all()
    }


def trimmed_averages(
    reports: Sequence[Metrics], weights: NDArray[np.floating], f: int
) -> dict[str, float | list[float]]:
    """Average each metric, without its f highest and its f lowest values.

    Args:
        reports: Of n nodes, at least one, all with the same metrics.
        weights: Shape (n,), above 0.
        f: The number of nodes that may be Byzantine; if 2f ≥ n, the median is left.
    """
    n = len(reports)
    dropped = min(f, (n - 1) // 2)
    averages = {}
    for name in reports[0]:
        values = np.array([report[name] for report in reports], np.float64)
        kept = np.argsort(values, axis=0, kind="stable")[dropped : n - dropped]
        values = np.take_along_axis(values, kept, axis=0)
        averages[name] = np.average(values, axis=0, weights=weights[kept]).tolist()
    return averages
