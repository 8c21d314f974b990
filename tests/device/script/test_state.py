"""Snapshots of a script's state, restored in the same process or in a new one."""

import random
from collections import Counter, deque
from dataclasses import make_dataclass
from typing import Any

import numpy as np
import pytest
from support.expected_errors import raises
from support.scripts.stateful_script import Schedule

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


def test_refuses_an_object_that_is_created_in_the_loop() -> None:
    state = {"schedule": Schedule()}
    script_state = begun(state)
    state["schedule"] = Schedule()

    with pytest.raises(ConfigError, match=r"state\['schedule'\] was created inside the loop"):
        script_state.capture()


class Holder:
    """An object whose state is one value."""

    def __init__(self, value: Any) -> None:
        self.value = value

    def state_dict(self) -> Any:
        return self.value

    def load_state_dict(self, value: Any) -> None:
        self.value = value


class Sampler:
    """An object with the accessors of `np.random.RandomState`."""

    position = 0

    def get_state(self) -> int:
        return self.position

    def set_state(self, position: int) -> None:
        self.position = position


def test_a_restored_value_never_shares_memory_with_its_snapshot() -> None:
    holder = Holder({"moment": np.zeros(2), "steps": [0]})
    script_state = begun({"holder": holder})

    for _ in range(2):
        holder.value["moment"] += 1
        holder.value["steps"].append(1)
        script_state.restore(None)

        np.testing.assert_equal(holder.value, {"moment": [0, 0], "steps": [0]})


def test_restores_every_kind_of_container_in_place() -> None:
    def new_state() -> Any:
        cycle: list[Any] = []
        cycle.append(cycle)
        return {1}, Counter(a=1), bytearray(b"a"), cycle, Sampler()

    first = new_state()
    saved = begun(first)
    first[0].add(2)
    first[1]["a"] += 1
    first[2].extend(b"b")
    first[3].append(5)
    first[4].position = 7
    second = new_state()

    begun(second).restore(to_bytes(saved.capture()))

    assert second[:3] == ({1, 2}, {"a": 2}, b"ab")
    assert second[3][0] is second[3]
    assert second[3][1:] == [5]
    assert second[4].position == 7


def test_a_read_only_array_is_saved_by_value() -> None:
    state = {"mask": np.broadcast_to(0.0, 2)}
    script_state = begun(state)
    state["mask"] = np.ones(2)

    script_state.restore(None)

    assert state["mask"].tolist() == [0, 0]


def test_an_object_is_restored_after_the_containers_that_its_state_refers_to() -> None:
    class Copying(Holder):
        def load_state_dict(self, value: Any) -> None:
            self.value = list(value)

    steps = [1]
    copying = Copying(steps)
    script_state = begun({"copying": copying, "steps": steps})
    steps.append(2)

    script_state.restore(None)

    assert copying.value == [1]


def test_restores_a_dict_that_is_its_own_state() -> None:
    class Metrics(dict[str, int]):
        def state_dict(self) -> Any:
            return self

        def load_state_dict(self, values: Any) -> None:
            self.update(values)

    metrics = Metrics(best=1)
    script_state = begun({"metrics": metrics})
    metrics["best"] = 2

    script_state.restore(None)

    assert metrics == {"best": 1}


class Optimizer:
    """Replaces its parameter groups when it loads a state, as PyTorch's optimizers do."""

    def __init__(self, *groups: dict[str, Any]) -> None:
        self.param_groups = list(groups)

    def state_dict(self) -> dict[str, Any]:
        return {"param_groups": [dict(group) for group in self.param_groups]}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.param_groups[:] = state["param_groups"]


def test_an_optimizer_keeps_its_groups_and_the_setting_for_its_hardware() -> None:
    saved = begun([Optimizer({"lr": 1, "capturable": True}, {"lr": 2})])
    groups = [{"lr": 0, "capturable": False}, {"lr": 0, "added": 5}]
    optimizer = Optimizer(*groups)

    begun([optimizer]).restore(to_bytes(saved.capture()))

    assert groups == [{"lr": 1, "capturable": False}, {"lr": 2}]
    assert list(map(id, optimizer.param_groups)) == list(map(id, groups))


def test_an_empty_state_is_loaded_too() -> None:
    holder = Holder({})
    script_state = begun([holder])
    holder.value = {"moment": 1}

    script_state.restore(None)

    assert holder.value == {}


def test_a_snapshot_has_its_round_its_saves_and_its_origin() -> None:
    saved = ScriptState({"w": np.zeros(2)}, [], {"rate": 1})
    facts = {"run.rounds": "5"}
    saved.begin(facts)
    facts["run.device_count"] = "2"  # it was read inside the loop
    snapshot = to_bytes(saved.capture(round=4, never_undo_saves=6))
    restarted = begun({"rate": 2})
    restarted.restore(snapshot)

    for script_state in (saved, restarted):
        assert (script_state.round, script_state.never_undo_saves) == (4, 6)
        assert script_state.origin == ({"run.rounds": "5"}, {"state['rate']": 1})
    restarted.restore(None)
    assert (restarted.round, restarted.never_undo_saves) == (None, 0)
    assert restarted.origin == ({}, {"state['rate']": 2})


def test_a_local_array_that_the_loop_has_added_or_made_read_only_is_replaced() -> None:
    first = {"w": np.zeros(2), "head": np.ones(2)}
    saved = begun(None, first, keep_local=("head*",))
    first["head_added"] = np.ones(1)
    second = {"w": np.zeros(2), "head": np.broadcast_to(0.0, 2)}

    begun(None, second, keep_local=("head*",)).restore(to_bytes(saved.capture()))

    assert (second["head"].tolist(), second["head_added"].tolist()) == ([1, 1], [1])


def test_the_signature_includes_the_local_tensors_and_ignores_the_order() -> None:
    def signature(state: Any, head: Any) -> str:
        return begun(state, {"w": np.zeros(2), "head": head}, keep_local=("head",)).signature

    heads = [np.zeros(2), np.zeros(3), np.zeros(2, np.float32)]
    assert len({signature(None, head) for head in heads}) == 3
    assert signature({"a": [], "b": {}}, heads[0]) == signature({"b": {}, "a": []}, heads[0])
    assert signature({"a": []}, heads[0]) != signature({"a": {}}, heads[0])


@pytest.mark.parametrize(
    ("state", "advice"),
    [
        (5, "state must be a dict"),
        (
            {"nested": [{"model": object()}]},
            r"state\['nested'\]\[0\]\['model'\] .* load_state_dict",
        ),
        ([type("Adam", (), {"variables": None})()], "`variables`"),
        ([type("PrivacyEngine", (), {})()], "`accountant` in never_undo="),
        ([type("Half", (), {"state_dict": dict, "get_state": dict, "assign": None})()], "arrays"),
        (
            [type("Half", (), {"load_state_dict": dict, "set_state": dict, "numpy": None})()],
            "arrays",
        ),
        ([make_dataclass("Mutable", ["steps"])(0)], "has the type Mutable"),
        ([Holder(lambda: None)], "cannot save state"),
    ],
)
def test_refuses_a_value_that_it_cannot_restore_when_the_script_joins(
    state: Any, advice: str
) -> None:
    with raises("wrong-type", "state") as caught:
        ScriptState({"w": np.zeros(2)}, [], state)

    caught.match(advice)


def test_explains_a_snapshot_that_does_not_fit() -> None:
    snapshot = to_bytes(begun({"c": np.zeros(3)}).capture())

    with pytest.raises(ConfigError, match=r"does not fit state\['c'\].*begin a new run"):
        begun({"c": np.zeros(2)}).restore(snapshot)
    with pytest.raises(ConfigError, match=r"cannot read the saved state.*begin a new run"):
        begun({"c": np.zeros(3)}).restore(snapshot[:10])


@pytest.mark.torch
@pytest.mark.parametrize("is_in_dict", [False, True])
def test_refuses_a_local_tensor_of_a_module_whose_shape_has_changed(is_in_dict: bool) -> None:
    import torch

    def new_state(outputs: int) -> ScriptState:
        module = torch.nn.Linear(1, outputs)
        return begun(None, {"head": module} if is_in_dict else module, keep_local=("*bias",))

    with pytest.raises(ConfigError, match="has changed its shape"):
        new_state(outputs=2).restore(to_bytes(new_state(outputs=1).capture()))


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
