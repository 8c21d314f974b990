"""Learning rate schedules."""

from typing import Any

import pytest
from support.expected_errors import raises

from comlad.algorithms.optimizers import Sgd


@pytest.mark.parametrize(
    ("schedule", "rates"),
    [
        ({}, {0: 8.0, 1000: 8.0}),
        ({"inverse_time": 1.0}, {0: 8.0, 1: 4.0, 3: 2.0}),
        ({"milestones": (10, 20)}, {9: 8.0, 10: 0.8, 19: 0.8, 20: 0.08}),
        ({"milestones": (10,), "factor": 0.5}, {9: 8.0, 10: 4.0}),
        ({"cosine": 100}, {0: 8.0, 50: 4.0, 75: 1.171573, 100: 0.0, 101: 0.0}),
        ({"warmup": 4}, {0: 2.0, 1: 4.0, 3: 8.0, 4: 8.0}),
        ({"warmup": 4, "inverse_time": 1.0}, {0: 2.0, 1: 2.0, 3: 2.0, 7: 1.0}),
    ],
)
def test_has_the_learning_rate_of_each_round(
    schedule: dict[str, Any], rates: dict[int, float]
) -> None:
    step = Sgd(8.0, **schedule)

    assert {round: step.rate(round) for round in rates} == pytest.approx(rates, abs=1e-6)


def test_ends_the_cosine_with_the_run() -> None:
    assert Sgd(0.1, cosine=True).resolved(300) == Sgd(0.1, cosine=300)
    assert Sgd(0.1, cosine=400).resolved(300) == Sgd(0.1, cosine=400)
    assert Sgd(0.1).resolved(300) == Sgd(0.1)


@pytest.mark.parametrize(
    ("keys", "key"),
    [
        ({"learning_rate": 0.0}, "learning_rate"),
        ({"learning_rate": float("nan")}, "learning_rate"),
        ({"learning_rate": float("inf")}, "learning_rate"),
        ({"inverse_time": -0.1}, "inverse_time"),
        ({"inverse_time": float("nan")}, "inverse_time"),
        ({"milestones": (5, 0)}, "milestones"),
        ({"factor": 0.0}, "factor"),
        ({"cosine": 0}, "cosine"),
        ({"warmup": -1}, "warmup"),
    ],
)
def test_refuses_an_impossible_schedule(keys: dict[str, Any], key: str) -> None:
    with raises("invalid-value", key):
        Sgd(**{"learning_rate": 0.1, **keys})
