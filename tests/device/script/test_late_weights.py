"""Changes of a model between `comlad.join` and the loop are refused only if values get lost."""

from collections.abc import Callable, Sequence
from copy import deepcopy
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.script_state import Script

import comlad
from comlad.arrays.tensors import flatten, read_tensors
from comlad.errors import ConfigError
from comlad_device.script._late_weights import LateWeights
from comlad_device.script.model.tensors import ModelTensors
from comlad_device.script.notes import NoteSender

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.torch
KEEP_LOCAL = ["private.*"]


def new_model(seed: int) -> Any:
    torch.manual_seed(0)
    layers = {"frozen": torch.nn.Linear(64, 64).requires_grad_(False)}
    torch.manual_seed(seed + 1)
    layers |= {name: torch.nn.Linear(64, 64) for name in ("trained", "private")}
    model = torch.nn.ModuleDict({**layers, "norm": torch.nn.BatchNorm1d(2)})
    model.norm.register_buffer("input_scale", torch.ones(2))
    model.register_buffer("running_mean", torch.zeros(2))  # of a fixed scaler
    model.register_buffer("class_counts", torch.tensor([1000, 1000]))
    model.register_buffer("mask", torch.tensor([True, True]))
    model.register_buffer("table", torch.ones(2), persistent=False)
    model.register_buffer("cache", torch.ones(2), persistent=False)
    return model


def begin_round_0(model: Any, change: Callable[[Any], object], directory: Path) -> None:
    """Join a run that starts from the model of seed 0, and change the model before the loop."""
    comlad.save_initial(new_model(seed=0), directory / "initial", keep_local=KEEP_LOCAL)
    begin_loop(model, change, directory / "initial", keep_local=KEEP_LOCAL)


def begin_loop(
    model: Any,
    change: Callable[[Any], object],
    initial: Path,
    *,
    keep_local: Sequence[str] = (),
    is_initial: bool = True,
) -> None:
    layout, arrays = read_tensors(initial)
    script = Script(None)
    notes = NoteSender(script, script.notes.vectors())
    joined = ModelTensors(model, keep_local)
    late_weights = LateWeights(
        script, layout, joined, notes=notes, directory=None, unused_copies=set()
    )

    change(model)
    late_weights.begin_loop(ModelTensors(model, keep_local))
    weights = flatten(layout.parameters, arrays, layout.dtype)
    buffers = flatten(layout.buffers, arrays, layout.dtype)
    late_weights.require_none_lost(weights, buffers, is_initial=is_initial)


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


LATE_BUFFERS: dict[str, Callable[[Any], object]] = {
    "norm.input_scale": lambda model: setattr(model.norm, "input_scale", torch.full([2], 300.0)),
    "running_mean": lambda model: model.running_mean.fill_(5),
    "class_counts": lambda model: model.class_counts.add_(1),  # less than 16-bit rounding
    "mask": lambda model: model.mask.logical_not_(),
    "table": lambda model: model.table.mul_(2),
}


@pytest.mark.parametrize("name", LATE_BUFFERS)
def test_refuses_a_late_buffer(name: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=rf"changed '{name}'.*set buffers.*keep_local"):
        begin_round_0(new_model(seed=0), LATE_BUFFERS[name], tmp_path)


def test_refuses_late_input_statistics_in_a_dict(tmp_path: Path) -> None:
    model = {"weight": np.ones(2), "input/mean": np.zeros(2)}
    comlad.save_initial(model, tmp_path / "initial")

    with pytest.raises(ConfigError, match="'input/mean'"):
        begin_loop(model, lambda _: model["input/mean"].fill(5), tmp_path / "initial")


def test_a_checkpoint_may_change_a_buffer_but_not_a_frozen_tensor(tmp_path: Path) -> None:
    model = new_model(seed=0)
    initial = tmp_path / "initial"
    comlad.save_initial(model, initial)

    begin_loop(model, lambda _: model.running_mean.fill_(5), initial, is_initial=False)
    with pytest.raises(ConfigError, match=r"'frozen\.bias'"):
        begin_loop(model, lambda _: model.frozen.bias.neg_(), initial, is_initial=False)


STATEFUL_LAYERS: dict[str, Callable[[], Any]] = {
    "batch": lambda: torch.nn.BatchNorm1d(8),
    "synchronized": lambda: torch.nn.SyncBatchNorm(8),
    "instance": lambda: torch.nn.InstanceNorm1d(8, affine=True, track_running_stats=True),
    "spectral": lambda: torch.nn.utils.parametrizations.spectral_norm(torch.nn.Linear(8, 8)),
    "old spectral": lambda: torch.nn.utils.spectral_norm(torch.nn.Linear(8, 8)),
    "quantization": lambda: torch.ao.nn.qat.Linear(
        8, 8, qconfig=torch.ao.quantization.default_qat_qconfig
    ),
}


@pytest.mark.parametrize("name", STATEFUL_LAYERS)
def test_accepts_a_trial_pass_through_a_layer_with_running_statistics(
    name: str, tmp_path: Path
) -> None:
    torch.manual_seed(0)
    layer = STATEFUL_LAYERS[name]()
    layer(torch.randn(4, 8, 8))  # an observer starts with infinite values
    for parameter in layer.parameters():
        parameter.data.normal_()  # so that the power iteration has not converged yet
    comlad.save_initial(layer, tmp_path / "initial")

    begin_loop(layer, lambda _: layer(5 + torch.randn(4, 8, 8)), tmp_path / "initial")


@pytest.mark.parametrize("name", ["0/norm/moving_mean", "batch_stats/norm/var", "~/var_ema/hidden"])
def test_accepts_changed_running_statistics_of_keras_and_jax(name: str, tmp_path: Path) -> None:
    model = {"weight": np.ones(2), name: np.zeros(2)}
    comlad.save_initial(model, tmp_path / "initial")

    begin_loop(model, lambda _: model[name].fill(5), tmp_path / "initial")


HARMLESS: dict[str, Callable[[Any], object]] = {
    "bfloat16": lambda model: model.bfloat16(),
    "float16": lambda model: model.half(),
    "a trial forward pass": lambda model: model.norm(torch.ones(3, 2)),
    "a larger cache": lambda model: setattr(model, "cache", torch.zeros(4)),
    "a private head": lambda model: model.private.reset_parameters(),
    "an equal copy": lambda model: model.update(deepcopy(model)),
    "the initial model": lambda model: model.load_state_dict(new_model(seed=0).state_dict()),
}


@pytest.mark.parametrize("name", HARMLESS)
def test_accepts_a_change_that_loses_nothing(name: str, tmp_path: Path) -> None:
    begin_round_0(new_model(seed=1), HARMLESS[name], tmp_path)


def test_refuses_a_few_late_values_in_a_mask(tmp_path: Path) -> None:
    model: dict[str, Any] = {"weight": np.ones(2), "mask": np.ones(5000, np.int8)}
    comlad.save_initial(model, tmp_path / "initial")

    with pytest.raises(ConfigError, match="'mask'"):
        begin_loop(model, lambda _: model["mask"][1:5].fill(0), tmp_path / "initial")
