"""States in the styles of optax and Keras, with stand-ins for these libraries."""

import sys
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import pytest

from comlad.errors import ConfigError
from comlad_device.script._serialization import to_bytes
from comlad_device.script._state import ScriptState


class Moments(NamedTuple):
    steps: int
    mean: Any


@dataclass(frozen=True)
class Frozen:
    values: Any


@dataclass
class Node:
    """A custom pytree class with one leaf."""

    leaf: Any
    activation: Any


@dataclass
class Structure:
    activation: Any

    def unflatten(self, leaves: list[Any]) -> Node:
        return Node(leaves[0], self.activation)


class Variable:
    dtype = "float32"
    shape = ()

    def __init__(self, value: float) -> None:
        self.value = value

    def assign(self, value: Any) -> None:
        self.value = float(value)

    def numpy(self) -> Any:
        return np.float32(self.value)


class Immutable:
    """An array of JAX."""

    dtype = "float32"
    __array_namespace__ = None

    def __init__(self, size: int) -> None:
        self.shape = (size,)

    def __array__(self, *_: Any, **__: Any) -> Any:
        return np.zeros(self.shape, self.dtype)


@pytest.fixture(autouse=True)
def _with_pytrees(monkeypatch: pytest.MonkeyPatch) -> None:
    tree_util = SimpleNamespace(
        all_leaves=lambda values: not isinstance(values[0], Node),
        tree_flatten=lambda node: ([node.leaf], Structure(node.activation)),
    )
    monkeypatch.setitem(sys.modules, "jax.tree_util", tree_util)


def begun(state: Any) -> ScriptState:
    script_state = ScriptState({"w": np.zeros(2)}, [], state)
    script_state.begin(facts={})
    return script_state


def test_restores_replaced_values_with_their_types() -> None:
    before = {"optimizer": (Moments(0, {"w": Frozen(0.0)}),)}
    after = {"optimizer": (Moments(0, {"w": Frozen(0.0)}),)}
    saved = begun(before)
    before["optimizer"] = (Moments(3, {"w": Frozen(0.5)}),)

    begun(after).restore(to_bytes(saved.capture()))

    assert after["optimizer"][0].mean == {"w": Frozen(0.5)}


def test_a_restored_tree_has_the_saved_leaves_and_the_functions_of_its_own_process() -> None:
    before = {"tree": Node(0.0, lambda x: x)}
    after = {"tree": Node(0.0, lambda x: x)}
    own_activation = after["tree"].activation
    saved = begun(before)
    before["tree"] = Node(0.5, before["tree"].activation)

    begun(after).restore(to_bytes(saved.capture()))

    assert after["tree"] == Node(0.5, own_activation)


def test_refuses_a_tree_that_changes_in_place() -> None:
    node = Node(0.0, None)
    saved = begun({"tree": node})
    node.leaf = 0.5  # a restored copy would not reach the variable `node`

    with pytest.raises(ConfigError, match=r"state\['tree'\] was changed in place"):
        saved.capture()


def test_restores_variables_in_place_in_the_state_and_among_the_local_tensors() -> None:
    class Weight(Variable):
        def __array__(self, *_: Any, **__: Any) -> Any:
            return np.array(self.numpy())

    moment = Variable(0)
    head = Weight(0)
    saved = ScriptState({"head": Weight(2)}, ["head"], {"optimizer": [Variable(3)]})

    ScriptState({"head": head}, ["head"], {"optimizer": [moment]}).restore(
        to_bytes(saved.capture())
    )

    assert (head.value, moment.value) == (2, 3)


def test_a_tree_with_a_different_structure_keeps_its_own() -> None:
    state = {"tree": Node(0.0, "relu")}
    script_state = begun(state)
    state["tree"] = Node(0.5, "tanh")

    script_state.restore(to_bytes(script_state.capture()))

    assert state["tree"] == Node(0.5, "tanh")


def test_restores_the_mutable_parts_of_trees_and_frozen_dataclasses_in_place() -> None:
    leaf = np.zeros(1)
    field = np.zeros(1)
    script_state = begun([Node(leaf, None), Frozen(field)])
    leaf += 1
    field += 1

    script_state.restore(None)

    assert (leaf.item(), field.item()) == (0, 0)


def test_the_signature_includes_the_formats_of_leaves_and_variables() -> None:
    wide = Variable(0)
    wide.dtype = "float64"
    values = [Node(Immutable(1), None), Node(Immutable(2), None), Variable(0), wide]

    assert len({begun([value]).signature for value in values}) == 4


def test_an_immutable_local_array_is_replaced_and_keeps_its_type() -> None:
    saved = ScriptState({"head": Immutable(2)}, ["head"], None)
    model = {"head": Immutable(1)}

    ScriptState(model, ["head"], None).restore(to_bytes(saved.capture()))

    assert isinstance(model["head"], Immutable)
    assert model["head"].shape == (2,)
