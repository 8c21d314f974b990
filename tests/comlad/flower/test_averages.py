"""The metrics that Flower nodes report, without Flower."""

import math
from typing import Any

import numpy as np
import pytest

from comlad.errors import MessageError
from comlad.flower._averages import Metrics, common_metrics, read_samples, trimmed_averages


@pytest.mark.parametrize("samples", [0, -3, math.nan, math.inf, 1e300, [5]])
def test_rejects_absurd_numbers_of_samples(samples: Any) -> None:
    with pytest.raises(MessageError, match="must be a number above 0"):
        read_samples({"num-examples": samples}, "num-examples")


def test_names_a_missing_number_of_samples() -> None:
    with pytest.raises(MessageError, match="'num-examples', the number of samples, is missing"):
        read_samples({"loss": 1.0}, "num-examples")


@pytest.mark.parametrize(
    "false", [{}, {"loss": math.nan}, {"loss": [1.0]}, {"fake": 1.0}, {"loss": 1.0, "fake": 2.0}]
)
def test_one_node_neither_adds_nor_removes_a_metric(false: dict[str, Any]) -> None:
    honest: dict[str, Any] = {"loss": 1.0, "recall": [0.5, 0.25]}

    common = common_metrics([honest, {**honest, "own": 2.0}, false, honest], f=1)

    assert common == {0: honest, 1: honest, 3: honest}


def test_averages_without_the_extremes() -> None:
    losses = (1e300, 1.0, -1e9, 3.0, 2.0)
    reports: list[Metrics] = [{"loss": loss, "recall": [loss, -loss]} for loss in losses]

    averages = trimmed_averages(reports, np.array([1, 1, 1, 1, 4.0]), f=1)

    assert averages == {"loss": 2.0, "recall": [2.0, -2.0]}
    assert trimmed_averages(reports, np.ones(5), f=4)["loss"] == 2.0
