"""Changes of a model between `comlad.join` and the loop are refused only if weights get lost."""

from collections.abc import Callable
from copy import deepcopy
from pathlib import Path
from typing import Any

import pytest
from support.script_state import Script

import comlad
from comlad.arrays.tensors import flatten, read_tensors
from comlad.errors import ConfigError
from comlad_device.script._late_weights import LateWeights
from comlad_device.script._notes import NoteSender
from comlad_device.script.model import ModelTensors

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.torch
KEEP_LOCAL = ["private.*"]


def new_model(seed: int) -> Any:
    torch.manual_seed(seed)
    layers = {name: torch.nn.Linear(64, 64) for name in ("frozen", "trained", "private")}
    layers["frozen"].requires_grad_(False)
    return torch.nn.ModuleDict({**layers, "norm": torch.nn.BatchNorm1d(2)})


def begin_round_0(model: Any, change: Callable[[Any], object], directory: Path) -> None:
    """Join a run that starts from the model of seed 0, and change the model before the loop."""
    comlad.save_initial(new_model(seed=0), directory / "initial", keep_local=KEEP_LOCAL)
    layout, arrays = read_tensors(directory / "initial")
    script = Script(None)
    notes = NoteSender(script, script.notes.vectors())
    joined = ModelTensors(model, KEEP_LOCAL)
    late_weights = LateWeights(script, layout, joined, notes=notes, directory=None)

    change(model)
    tensors = ModelTensors(model, KEEP_LOCAL)
    late_weights.begin_loop(tensors)
    weights = flatten(layout.parameters, arrays, layout.dtype)
    late_weights.require_none_lost(tensors, weights, is_initial=True)


@pytest.mark.parametrize("layer", ["frozen", "trained"])
def test_refuses_slightly_fine_tuned_weights_despite_a_cast(layer: str, tmp_path: Path) -> None:
    def load(model: Any) -> None:
        model[layer].weight.data += 1e-3
        model.bfloat16()

    with pytest.raises(ConfigError, match=rf"'{layer}\.weight'.*before comlad\.join"):
        begin_round_0(new_model(seed=0), load, tmp_path)


def test_refuses_a_change_in_the_last_row(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"'trained\.weight'"):
        begin_round_0(
            new_model(0), lambda model: model.trained.weight.data[-1, -2].add_(1), tmp_path
        )


HARMLESS: dict[str, Callable[[Any], object]] = {
    "bfloat16": lambda model: model.bfloat16(),
    "float16": lambda model: model.half(),
    "a trial forward pass": lambda model: model.norm(torch.ones(3, 2)),
    "a private head": lambda model: model.private.reset_parameters(),
    "an equal copy": lambda model: model.update(deepcopy(model)),
    "the initial model": lambda model: model.load_state_dict(new_model(seed=0).state_dict()),
}


@pytest.mark.parametrize("name", HARMLESS)
def test_accepts_a_change_that_loses_nothing(name: str, tmp_path: Path) -> None:
    begin_round_0(new_model(seed=1), HARMLESS[name], tmp_path)
