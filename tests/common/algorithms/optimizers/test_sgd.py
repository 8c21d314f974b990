from typing import Any

import numpy as np
import pytest
from support.expected_errors import raises

from comlad.algorithms.optimizers import Sgd, StepState


def test_agrees_with_the_paper() -> None:
    model, state = Sgd(0.5)(np.array([1.0, 2.0]), np.array([4.0, -2.0]), 1000, {})

    assert model.tolist() == [-1.0, 3.0]
    assert state == {}


def test_adds_up_a_momentum() -> None:
    step = Sgd(1.0, momentum=0.5)
    model = np.zeros(1)
    state: StepState = {}
    positions = []
    for round in range(3):
        model, state = step(model, np.ones(1), round, state)
        positions += model.tolist()

    assert positions == [-1.0, -2.5, -4.25]  # steps of 1, 1.5 and 1.75


@pytest.mark.parametrize(
    ("keys", "key"),
    [
        ({"momentum": 1.0}, "momentum"),
        ({"nesterov": True}, "nesterov"),
        ({"weight_decay": -0.1}, "weight_decay"),
    ],
)
def test_refuses_an_impossible_parameter(keys: dict[str, Any], key: str) -> None:
    with raises("conflict" if key == "nesterov" else "invalid-value", key):
        Sgd(0.1, **keys)
