"""A dict of modules behaves like the `nn.ModuleDict` of the same modules."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.expected_errors import raises

import comlad
from comlad.arrays.tensors import read_layout, total_size
from comlad_device.script._scores import Scores
from comlad_device.script._serialization import to_bytes
from comlad_device.script._state import ScriptState
from comlad_device.script.model.tensors import ModelTensors

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.torch


def gan() -> dict[str, Any]:
    nn = torch.nn
    generator = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
    discriminator = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 1), nn.Dropout())
    discriminator[0].weight = generator[0].weight
    discriminator[0].bias.requires_grad = False
    generator.register_buffer("cache", torch.ones(2), persistent=False)
    return {"G": generator, "D": discriminator}


def test_writes_the_same_initial_file_as_a_module_dict(tmp_path: Path) -> None:
    model = gan()

    comlad.save_initial(model, tmp_path / "dict", keep_local=["D.1.*"])
    comlad.save_initial(torch.nn.ModuleDict(model), tmp_path / "module", keep_local=["D.1.*"])

    assert (tmp_path / "dict").read_bytes() == (tmp_path / "module").read_bytes()


def test_loads_modules_tensors_and_arrays_in_place(tmp_path: Path) -> None:
    scale = torch.zeros(1, requires_grad=True)
    model: dict[str, Any] = gan() | {"scale": scale, "prior": np.zeros(2, np.float32)}
    comlad.save_initial(model, tmp_path / "initial")
    shapes = read_layout(tmp_path / "initial").parameters

    ModelTensors(model, []).load(shapes, np.full(total_size(shapes), 7, np.float32))

    assert scale.tolist() == model["D"][1].bias.tolist() == [7]
    assert model["prior"].tolist() == [7, 7]


@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # from the imports of torch.compile
def test_names_a_compiled_member_like_the_plain_one() -> None:
    model = gan()
    compiled = model | {"G": torch.compile(model["G"], backend="eager")}

    assert ModelTensors(compiled, []).sent_names == ModelTensors(model, []).sent_names


def test_evaluates_the_dict_itself_in_evaluation_mode_and_restores_each_mode() -> None:
    model = gan()
    model["G"][1].eval()

    def evaluate(given: dict[str, Any]) -> dict[str, bool]:
        return {"is_own": given is model, "trains": given["G"].training or given["D"].training}

    scores = Scores(model, [], evaluate, warn=print)
    scores.evaluate(is_leader=True)

    assert scores.take() == {"is_own": 1, "trains": 0}
    assert [layer.training for layer in (*model["G"], model["D"])] == [True, False, True]


def test_restores_the_local_tensors_of_a_member() -> None:
    before = gan()
    after = gan()

    ScriptState(after, ["D.1.*"], None).restore(
        to_bytes(ScriptState(before, ["D.1.*"], None).capture())
    )

    assert after["D"][1].weight.equal(before["D"][1].weight)


def test_refuses_buffer_patterns_without_arrays() -> None:
    with raises("conflict", "buffers"):
        ModelTensors(gan(), [], buffers=["G.*"])
