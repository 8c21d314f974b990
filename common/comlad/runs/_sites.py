"""Metrics that devices measure on their own test data, and their robust combination.

The combined value of a metric is the mean of its reports without the f lowest and the f highest.
It requires 2f + 1 reports, so f attackers can neither invent a metric nor move it out of the range
of the honest reports, and cannot veto it as long as 2f + 1 honest devices report.
"""

from collections import defaultdict
from collections.abc import Collection, Mapping
from typing import NamedTuple

import numpy as np

from comlad.aggregation import trimmed_averages
from comlad.runs._metrics import finite

# Distinguishes a combined site metric from the server's metric of the same name.
SITE_PREFIX = "site_"


class SiteReport(NamedTuple):
    """A device's unverified, finite metrics of x_t, with t = `round`."""

    round: int
    metrics: Mapping[str, float]


class SiteEvaluation(NamedTuple):
    """All reports on one model.

    Args:
        reports: The metrics by device id.
        expected: The devices that had their chance to report. If at most f of them omit a metric,
            they count as Byzantine and fewer reports suffice. This matters only if N ≤ 3f.
        f: The number of devices that may be Byzantine.
    """

    reports: Mapping[int, Mapping[str, float]]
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
