"""The contract of every step."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.samples import fresh_rng, name_of

from comlad.algorithms.optimizers import STEPS, DependsOnRounds, Step, StepState
from comlad.errors import ConfigError
from comlad.plugins.files import load_references

STEPS_TO_TRY: list[dict[str, Any]] = [
    {"kind": "sgd", "learning_rate": 0.1},
    {"kind": "sgd", "learning_rate": 3e-7, "inverse_time": 0.01},
    {"kind": "sgd", "learning_rate": 0.1, "momentum": 0.9, "cosine": True},
    {"kind": "sgd", "learning_rate": 0.1, "momentum": 0.9, "nesterov": True, "warmup": 5},
    {"kind": "streaming-sgd", "learning_rate": 0.1, "momentum": 0.9},
    {"kind": "normalized-sgd", "learning_rate": 0.1, "cosine": True},
    {"kind": "adam", "learning_rate": 0.1, "milestones": [3, 7]},
    {"kind": "fedadam", "learning_rate": 0.1, "warmup": 2},
    {"kind": "fedyogi", "learning_rate": 0.1, "cosine": True},
]
ROUNDS = 10


def step_of(table: dict[str, Any]) -> Step:
    step = STEPS.read(table)
    return step.resolved(ROUNDS) if isinstance(step, DependsOnRounds) else step


def test_has_a_sample_of_every_kind() -> None:
    assert {table["kind"] for table in STEPS_TO_TRY} == set(STEPS.builtin)


@pytest.mark.parametrize("table", STEPS_TO_TRY, ids=name_of)
class TestEveryStep:
    def test_moves_against_the_aggregate(self, table: dict[str, Any]) -> None:
        model, _ = step_of(table)(np.array([5.0, 5.0]), np.array([1.0, -1.0]), 0, {})

        assert model[0] < 5 < model[1]

    def test_does_not_move_for_a_zero_aggregate(self, table: dict[str, Any]) -> None:
        model = np.array([5.0, -5.0])

        moved, _ = step_of(table)(model, np.zeros(2), 7, {})

        assert moved.tobytes() == model.tobytes()

    def test_returns_new_arrays_and_changes_none(self, table: dict[str, Any]) -> None:
        step = step_of(table)
        model = np.ones(3)
        state: StepState = {}
        for round in range(3):
            given = [model, np.ones(3), *state.values()]
            for array in given:
                array.flags.writeable = False

            model, state = step(model, given[1], round, state)

            returned = [model, *state.values()]
            assert not any(np.shares_memory(a, b) for a in given for b in returned)

    def test_treats_every_coordinate_alike(self, table: dict[str, Any]) -> None:
        """Also if there are so many that they are updated in blocks."""
        if table["kind"] == "normalized-sgd":
            return  # divides by the norm of all coordinates
        step = step_of(table)
        repeats = 30_000
        few = np.ones(2)
        many = np.ones(2 * repeats)
        few_state: StepState = {}
        many_state: StepState = {}
        for round in range(3):
            aggregate = fresh_rng(round).normal(0, 1, 2)

            few, few_state = step(few, aggregate, round, few_state)
            many, many_state = step(many, np.tile(aggregate, repeats), round, many_state)

        assert many.tobytes() == np.tile(few, repeats).tobytes()

    def test_is_read_back_as_written(self, table: dict[str, Any]) -> None:
        for step in (STEPS.read(table), step_of(table)):
            assert STEPS.read(STEPS.write(step)) == step


WITHOUT_STATE = """
from dataclasses import dataclass

@dataclass(frozen=True)
class Descent:
    def __call__(self, model, aggregate, round):
        return model - aggregate
"""


def test_refuses_a_step_without_a_state(tmp_path: Path) -> None:
    (tmp_path / "steps.py").write_text(WITHOUT_STATE)
    table = load_references({"kind": "steps.py:Descent"}, tmp_path)

    with pytest.raises(ConfigError) as caught:
        STEPS.read(table)

    assert "__call__(self, model, aggregate, round, state)" in str(caught.value)


@pytest.mark.parametrize("scale", [1e-300, 1.0, 1e300])
def test_a_normalized_step_has_the_length_of_its_learning_rate(scale: float) -> None:
    step = step_of({"kind": "normalized-sgd", "learning_rate": 10.0})

    model, _ = step(np.zeros(3), scale * np.array([3.0, 0.0, -4.0]), 0, {})

    assert model == pytest.approx([-6, 0, 8])  # the norm of (3, 0, −4) is 5
