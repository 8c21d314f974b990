"""Snapshots of a script's state, restored in the same process or in a new one."""

import random
from collections import deque
from typing import Any

import numpy as np
import pytest
from scripts.stateful_script import Schedule
from support.expected_errors import raises

from comlad.errors import ConfigError
from comlad_device.script._serialization import to_bytes
from comlad_device.script._state import ScriptState


def begun(state: Any, model: Any = None, keep_local: tuple[str, ...] = ()) -> ScriptState:
    script_state = ScriptState(model or {"w": np.zeros(2)}, list(keep_local), state)
    script_state.begin(facts={})
    return script_state


def test_restores_an_array_in_place_for_the_variables_that_refer_to_it() -> None:
    before, after = np.zeros(2), np.zeros(2)
    saved = begun({"control": {"c": before}})
    before += 3

    begun({"control": {"c": after}}).restore(to_bytes(saved.capture()))

    assert after.tolist() == [3, 3]


def test_does_not_write_a_rebound_entry_into_the_array_that_it_has_replaced() -> None:
    first = dict.fromkeys(["m", "v"], np.zeros(2))
    saved = begun(first)
    first["m"] = np.ones(2)
    zeros = np.zeros(2)
    second = {"m": zeros, "v": zeros}

    begun(second).restore(to_bytes(saved.capture()))

    assert second["m"].tolist() == [1, 1]
    assert second["v"] is zeros
    assert not zeros.any()


def test_restores_added_and_removed_entries_and_returns_to_the_initial_ones() -> None:
    losses: deque[float] = deque(maxlen=2)
    state: dict[str, Any] = {"steps": 0, "old": "x", "losses": losses}
    script_state = begun(state)
    state.update(steps=5, pair=(np.float32(1), None))
    del state["old"]
    losses.extend([3.0, 2.0, 1.0])
    snapshot = to_bytes(script_state.capture())

    script_state.restore(None)
    assert state == {"steps": 0, "old": "x", "losses": deque()}
    script_state.restore(snapshot)
    assert state == {"steps": 5, "pair": (1, None), "losses": deque([2.0, 1.0])}
    assert state["losses"] is losses


def test_includes_changes_between_join_and_the_loop_in_the_initial_state() -> None:
    state: dict[str, Any] = {}
    script_state = ScriptState({"w": np.zeros(2)}, [], state)
    schedule = state["schedule"] = Schedule()
    schedule.rate = 7.0
    script_state.begin(facts={})
    schedule.step()

    script_state.restore(None)

    assert schedule.rate == 7.0


def test_restores_random_generators() -> None:
    generators: list[Any] = [np.random.default_rng(), np.random.RandomState(), random.Random()]
    script_state = begun(generators)
    draws = [generator.random() for generator in generators]

    script_state.restore(None)

    assert [generator.random() for generator in generators] == draws


def test_restores_local_arrays_even_if_they_have_grown_and_no_shared_ones() -> None:
    def new_model() -> dict[str, Any]:
        return {"w": np.zeros(2), "head": np.zeros(2), "head_classes": np.zeros(0)}

    first, second = new_model(), new_model()
    saved = begun(None, first, keep_local=("head*",))
    first.update(w=np.ones(2), head=np.ones(2), head_classes=np.ones(3))
    head = second["head"]

    begun(None, second, keep_local=("head*",)).restore(to_bytes(saved.capture()))

    assert (head.tolist(), second["head_classes"].tolist()) == ([1, 1], [1, 1, 1])
    assert not second["w"].any()


def test_the_signature_depends_on_the_structure_but_not_on_the_values() -> None:
    states = [{"c": np.zeros(2)}, {"c": np.zeros(3)}, {"d": np.zeros(2)}, {"c": Schedule()}, {}]
    signatures = [begun(state).signature for state in states]

    assert len(set(signatures)) == len(states)
    assert begun({"c": np.ones(2)}).signature == signatures[0]
    assert ScriptState({"w": np.zeros(2)}, [], None).signature == ""


@pytest.mark.parametrize("state", [5, {"loader": iter([])}, {"nested": [{"model": object()}]}])
def test_refuses_a_value_that_it_cannot_restore_when_the_script_joins(state: Any) -> None:
    with raises("wrong-type"):
        ScriptState({"w": np.zeros(2)}, [], state)


def test_refuses_an_object_that_is_created_in_the_loop() -> None:
    state = {"schedule": Schedule()}
    script_state = begun(state)
    state["schedule"] = Schedule()

    with pytest.raises(ConfigError, match=r"state\['schedule'\] was created inside the loop"):
        script_state.capture()


@pytest.mark.torch
@pytest.mark.parametrize("saved_steps", [0, 2])
def test_pytorch_training_repeats_exactly_after_each_restoration(saved_steps: int) -> None:
    import torch

    class Script:
        def __init__(self) -> None:
            self.model = torch.nn.Sequential(torch.nn.Linear(3, 3), torch.nn.BatchNorm1d(3))
            self.optimizer = torch.optim.Adam(self.model.parameters())
            self.scheduler = torch.optim.lr_scheduler.LambdaLR(self.optimizer, lambda t: 0.5**t)
            self.generator = torch.Generator()
            state = {"objects": (self.optimizer, self.scheduler), "generator": self.generator}
            self.state = begun(state, self.model, keep_local=("*",))

        def train(self, steps: int) -> list[Any]:
            for _ in range(steps):
                self.optimizer.zero_grad()
                self.model(torch.randn(4, 3, generator=self.generator)).exp().sum().backward()
                self.optimizer.step()
                self.scheduler.step()
            return [tensor.tolist() for tensor in self.model.state_dict().values()]

    first, second = Script(), Script()
    first.train(saved_steps)
    snapshot = to_bytes(first.state.capture())
    expected = first.train(2)

    for script in (second, second, first):
        script.state.restore(snapshot)
        assert script.train(2) == expected
