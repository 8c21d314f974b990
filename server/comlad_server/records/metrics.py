"""The metrics of a model: the server's own, and those combined from the devices' reports.

A *site metric* is a metric that a device computes on its own data and reports to the server. With
up to f attackers, the server drops the f lowest and f highest reports, and averages the rest.

If all honest devices report a metric, f attackers can neither veto it nor move it out of the range
of the honest reports. They cannot invent a metric either.
"""

import math
from collections import defaultdict
from collections.abc import Collection, Mapping
from typing import NamedTuple, Self

import numpy as np
from msgspec import UNSET, Struct, UnsetType

from comlad.algorithms.aggregation import trimmed_averages
from comlad.rounds.evaluation import SITE_PREFIX
from comlad.rounds.script_reports import LOCAL_PREFIX

# Metric values by name. None stands for NaN or infinity, which JSON cannot represent.
Metrics = Mapping[str, float | None]


class ModelMetrics(Struct, frozen=True, omit_defaults=True):
    """The server's metrics of a model. None is not finite, and UNSET is not measured."""

    loss: float | UnsetType | None = UNSET
    accuracy: float | UnsetType | None = UNSET
    metrics: dict[str, float | None] = {}  # any other metrics, by name

    @classmethod
    def of(cls, metrics: Metrics) -> Self:
        others = dict(metrics)
        loss = others.pop("loss", UNSET)
        accuracy = others.pop("accuracy", UNSET)
        return cls(loss, accuracy, others)

    def by_name(self) -> Metrics:
        """The inverse of `of`."""
        top_level = {"loss": self.loss, "accuracy": self.accuracy}
        measured = {name: value for name, value in top_level.items() if value is not UNSET}
        return measured | self.metrics


def finite(number: float) -> float | None:
    """The number, or None if it is NaN or infinite, which JSON cannot represent."""
    return number if math.isfinite(number) else None


def describe_metrics(metrics: Metrics, digits: int = 4) -> list[str]:
    """Format each metric as "NAME VALUE", with the training and held-out losses first."""
    losses = [name for name in ("loss", "held_out_loss") if name in metrics]
    others = [name for name in metrics if name not in losses]
    texts = []
    for name in losses + others:
        value = metrics[name]
        if value is None:
            value = math.nan
        texts.append(f"{name} {value:.{digits}g}")
    return texts


class DeviceEvaluation(NamedTuple):
    """All reports on one model, of which `f` may be Byzantine.

    A metric normally needs more than 2f reports. The `expected` devices are those that were able to
    report. If at most f of them omit a metric, they are assumed to be Byzantine, and count toward
    that threshold. This matters only in a run with at most 3f devices.
    """

    reports: Mapping[int, Mapping[str, float]]  # by device id
    expected: frozenset[int]
    f: int

    def combined(self) -> dict[str, float]:
        """The combined value of each metric that enough devices have reported, local ones last."""
        by_name: dict[str, dict[int, float]] = defaultdict(dict)
        for device, metrics in self.reports.items():
            for name, value in metrics.items():
                by_name[name][device] = value
        names = sorted(by_name, key=lambda name: (name.startswith(LOCAL_PREFIX), name))
        means = {name: self.mean(by_name[name], self.expected) for name in names}
        return {name: mean for name, mean in means.items() if mean is not None}

    def mean(self, values: Mapping[int, float], expected: Collection[int]) -> float | None:
        """The trimmed mean of one number per device; None if there are too few."""
        silent = [device for device in expected if device not in values]
        count = len(values)
        if len(silent) <= self.f:
            count += len(silent)
        if count <= 2 * self.f:
            return None

        rows = [{"value": values[device]} for device in sorted(values)]
        weights = np.ones(len(rows), np.int64)
        with np.errstate(over="ignore", invalid="ignore"):
            mean = trimmed_averages(rows, weights, self.f)["value"]
        assert isinstance(mean, float)
        return finite(mean)


def site_metrics(combined: Mapping[str, float]) -> dict[str, float]:
    """Add the prefix of site metrics to each name, so that "accuracy" becomes "site_accuracy"."""
    return {SITE_PREFIX + name: value for name, value in combined.items()}
