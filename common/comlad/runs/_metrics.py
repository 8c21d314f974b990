"""Metrics of a model, and their keys in rounds.jsonl and summary.json."""

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from comlad.estimators import StateVectors

# Metric values by name. None stands for NaN or infinity, which JSON cannot represent.
Metrics = Mapping[str, float | None]

# The metrics that are top-level keys in result files.
_TOP_LEVEL = ("loss", "accuracy")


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
