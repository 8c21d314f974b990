"""Learning rate schedules."""

from typing import Any

import pytest

from comlad.errors import ConfigError
from comlad.steps import Sgd


@pytest.mark.parametrize(
    ("schedule", "rates"),
    [
        ({}, {0: 8.0, 1000: 8.0}),
        ({"decay": 1.0}, {0: 8.0, 1: 4.0, 3: 2.0}),
        ({"milestones": (10, 20)}, {9: 8.0, 10: 0.8, 19: 0.8, 20: 0.08}),
        ({"milestones": (10,), "factor": 0.5}, {9: 8.0, 10: 4.0}),
        ({"cosine": 100}, {0: 8.0, 50: 4.0, 75: 1.171573, 100: 0.0, 101: 0.0}),
        ({"warmup": 4}, {0: 2.0, 1: 4.0, 3: 8.0, 4: 8.0}),
        ({"warmup": 4, "decay": 1.0}, {0: 2.0, 1: 2.0, 3: 2.0, 7: 1.0}),
    ],
)
def test_has_the_learning_rate_of_each_round(
    schedule: dict[str, Any], rates: dict[int, float]
) -> None:
    step = Sgd(8.0, **schedule)

    assert {round: step.rate(round) for round in rates} == pytest.approx(rates, abs=1e-6)


def test_ends_the_cosine_with_the_run() -> None:
    assert Sgd(0.1, cosine=True).resolved(300) == Sgd(0.1, cosine=300)
    assert Sgd(0.1, cosine=200).resolved(300) == Sgd(0.1, cosine=200)
    assert Sgd(0.1).resolved(300) == Sgd(0.1)


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"learning_rate": 0.0}, "learning_rate = 0.0: must be a positive number"),
        ({"learning_rate": float("nan")}, "learning_rate = nan: must be a positive number"),
        ({"learning_rate": float("inf")}, "learning_rate = inf: must be a positive number"),
        ({"decay": -0.1}, "decay = -0.1: must be a number from 0 up"),
        ({"decay": float("nan")}, "decay = nan: must be a number from 0 up"),
        ({"milestones": (5, 0)}, r"milestones = \[5, 0\]: must be rounds from 1 up"),
        ({"factor": 0.0}, "factor = 0.0: must be a positive number"),
        ({"cosine": 0}, "cosine = 0: must be true, false or a number of rounds from 1 up"),
        ({"warmup": -1}, "warmup = -1: must be a number of rounds from 0 up"),
    ],
)
def test_refuses_an_impossible_schedule(keys: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=f"^{message}$"):
        Sgd(**{"learning_rate": 0.1, **keys})
