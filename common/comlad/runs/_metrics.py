"""Metrics of a model: those of the server, and those that devices measure on their own test data.

The combined value of a site metric is the mean of its reports without the f lowest and f highest.
It requires 2f + 1 reports, so f attackers can neither invent a metric nor move it out of the range
of the honest reports, and cannot veto it as long as 2f + 1 honest devices report.
"""

import math
from collections import defaultdict
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation import trimmed_averages
from comlad.estimators import StateVectors

# Metric values by name. None stands for NaN or infinity, which JSON cannot represent.
Metrics = Mapping[str, float | None]

# The metrics that are top-level keys in result files.
_TOP_LEVEL = ("loss", "accuracy")
# Distinguishes a combined site metric from the server's metric of the same name.
SITE_PREFIX = "site_"


class Estimates(NamedTuple):
    """The model x_t of a round, and the server's estimator states after it, by device id."""

    model: NDArray[np.float64]
    states: Mapping[int, StateVectors]


def finite(number: float) -> float | None:
    """The number, or None if it is not finite."""
    return number if math.isfinite(number) else None


def describe_metrics(metrics: Metrics, digits: int = 4) -> list[str]:
    """Format each metric as "NAME VALUE", with the training and held-out losses first."""
    names = sorted(metrics, key=lambda name: (name != "loss", name != "held_out_loss"))
    values = (math.nan if (value := metrics[name]) is None else value for name in names)
    return [f"{name} {value:.{digits}g}" for name, value in zip(names, values, strict=True)]


def metrics_to_json(metrics: Metrics) -> dict[str, Any]:
    """Put `loss` and `accuracy` at the top level, and any other metrics under `metrics`."""
    result: dict[str, Any] = {name: metrics[name] for name in _TOP_LEVEL if name in metrics}
    others = {name: value for name, value in metrics.items() if name not in _TOP_LEVEL}
    return result | {"metrics": others} if others else result


def metrics_from_json(table: Mapping[str, Any]) -> Metrics:
    """The inverse of `metrics_to_json`; unrelated keys are ignored."""
    top_level = {name: table[name] for name in _TOP_LEVEL if name in table}
    return top_level | dict(table.get("metrics", {}))


class SiteReport(NamedTuple):
    """A device's unverified, finite metrics of x_t, with t = `round`."""

    round: int
    metrics: Mapping[str, float]


class SiteEvaluation(NamedTuple):
    """All reports on one model, of which `f` may be Byzantine.

    The `expected` devices had their chance to report. If at most f of them omit a metric, they
    count as Byzantine and fewer reports suffice. This matters only if N ≤ 3f.
    """

    reports: Mapping[int, Mapping[str, float]]  # by device id
    expected: frozenset[int]
    f: int

    def combined(self) -> dict[str, float]:
        """The combined value of each metric that enough devices have reported."""
        by_name = defaultdict[str, dict[int, float]](dict)
        for device, metrics in self.reports.items():
            for name, value in metrics.items():
                by_name[name][device] = value
        means = {name: self.mean(by_name[name], self.expected) for name in sorted(by_name)}
        return {name: mean for name, mean in means.items() if mean is not None}

    def mean(self, values: Mapping[int, float], expected: Collection[int]) -> float | None:
        """The trimmed mean of one number per device; None if there are too few."""
        silent = sum(device not in values for device in expected)
        if len(values) + (silent if silent <= self.f else 0) <= 2 * self.f:
            return None
        rows = [{"": values[device]} for device in sorted(values)]
        with np.errstate(over="ignore", invalid="ignore"):
            (mean,) = trimmed_averages(rows, np.ones(len(rows), np.int64), self.f).values()
        assert isinstance(mean, float)
        return finite(mean)


def site_metrics(combined: Mapping[str, float]) -> dict[str, float]:
    """Name combined metrics as tables, studies and [evaluation] do: "site_accuracy"."""
    return {SITE_PREFIX + name: value for name, value in combined.items()}
