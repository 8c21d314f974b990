"""The metrics that clients report."""

import math
from typing import Any

import numpy as np
import pytest

from comlad.adapters.fedavg import Metrics, common_metrics
from comlad.algorithms.aggregation import trimmed_averages


@pytest.mark.parametrize(
    "false", [{}, {"loss": math.nan}, {"loss": [1.0]}, {"fake": 1.0}, {"loss": 1.0, "fake": 2.0}]
)
def test_one_node_neither_adds_nor_removes_a_metric(false: dict[str, Any]) -> None:
    honest: dict[str, Any] = {"loss": 1.0, "recall": [0.5, 0.25]}

    common = common_metrics(
        [honest, {**honest, "own": 2.0}, false, honest], np.ones(4, np.int64), f=1
    )

    assert common == {0: honest, 1: honest, 3: honest}


def test_averages_without_the_extremes() -> None:
    losses = (1e300, 1.0, -1e9, 3.0, 2.0)
    reports: list[Metrics] = [{"loss": loss, "recall": [loss, -loss]} for loss in losses]

    averages = trimmed_averages(reports, np.array([1, 1, 1, 1, 4]), f=1)

    assert averages == {"loss": pytest.approx(2), "recall": pytest.approx([2, -2])}
    assert trimmed_averages(reports, np.ones(5, np.int64), f=4)["loss"] == 2.0
