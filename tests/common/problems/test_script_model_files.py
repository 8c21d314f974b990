"""The model files of a script contain its whole `state_dict`, although less of it is sent."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load_file

import comlad
from comlad.arrays.tensors import Layout, read_layout
from comlad.errors import ConfigError
from comlad.problems import ScriptObjective, ScriptProblem
from comlad.problems.model_files import write_network
from comlad_cli.python_objects import function_reference
from comlad_device.script import _initial
from comlad_server.setup.start import check_start


@pytest.fixture
def torch() -> Any:
    return pytest.importorskip("torch")


def new_model(torch: Any) -> Any:
    nn = torch.nn
    block = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
    model = nn.Sequential(nn.Embedding(5, 4), block, block, nn.Linear(4, 5, bias=False))
    model[3].weight = model[0].weight
    model.positions = nn.Parameter(torch.randn(3, 4).bfloat16(), requires_grad=False)
    model.same_positions = model.positions
    model.mask = nn.Parameter(torch.tensor([0, -torch.inf]), requires_grad=False)
    model.register_buffer("codebook", torch.randn(2))
    model.register_buffer("is_used", torch.tensor([True, False]))
    return model


def objective_of(initial: Path, evaluate: str | None = None) -> ScriptObjective:
    problem = ScriptProblem(initial=str(initial), evaluate=evaluate)
    return problem.objective(problem.load(subsets=1, seed=0))


def write_final(objective: ScriptObjective, directory: Path) -> Path:
    """Write a final model in which every trained value is 7."""
    model = np.full(objective.dimension, 7, np.float32)
    write_network(directory / "export", objective, model, mode_of=directory)
    return directory / "model.safetensors"


@pytest.mark.torch
def test_the_final_file_loads_strictly_and_starts_a_next_run(torch: Any, tmp_path: Path) -> None:
    original = new_model(torch)
    comlad.save_initial(original, tmp_path / "initial")
    objective = objective_of(tmp_path / "initial")

    final = write_final(objective, tmp_path)
    loaded = new_model(torch)
    loaded.load_state_dict({name: torch.tensor(each) for name, each in load_file(final).items()})

    assert objective.dimension == 20 + 20 + 8  # the embedding, and one copy of the block
    assert (loaded[3].weight == 7).all()
    assert loaded.positions.equal(original.positions)
    assert loaded.codebook.equal(original.codebook)
    assert read_layout(final) == objective.layout


@pytest.mark.torch
def test_a_device_writes_tied_names_but_never_gets_frozen_ones(torch: Any, tmp_path: Path) -> None:
    model = new_model(torch)
    comlad.save_initial(model, tmp_path / "initial")
    data = ScriptProblem.data_for(read_layout(tmp_path / "initial"))

    final = write_final(ScriptProblem().objective(data), tmp_path)

    frozen = {"positions", "same_positions", "mask"}
    assert load_file(final).keys() == model.state_dict().keys() - frozen


@pytest.mark.torch
def test_evaluate_cannot_change_the_frozen_parameters(torch: Any, tmp_path: Path) -> None:
    def evaluate(model: dict[str, Any]) -> dict[str, float]:
        model["mask"] += 1
        return {"x": model["mask"][0]}

    comlad.save_initial(new_model(torch), tmp_path / "initial")
    objective = objective_of(tmp_path / "initial", function_reference("evaluate", evaluate))
    model = np.zeros(objective.dimension, np.float32)

    assert objective.evaluate(model) == objective.evaluate(model) == {"x": 1}  # it starts at 0


@pytest.mark.torch
def test_leaves_out_local_tensors_under_all_their_names(torch: Any, tmp_path: Path) -> None:
    model = new_model(torch)

    comlad.save_initial(model, tmp_path / "initial", keep_local=["positions", "3.*"])

    missing = model.state_dict().keys() - load_file(tmp_path / "initial").keys()
    assert missing == {"positions", "same_positions", "0.weight", "3.weight"}


@pytest.mark.torch
def test_leaves_out_a_large_frozen_base(
    torch: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_initial, "_MAX_FROZEN_VALUES", 25)  # the model has 12 + 12 + 2

    comlad.save_initial(new_model(torch), tmp_path / "initial")

    assert not objective_of(tmp_path / "initial").frozen


def layout_with(tied: Any) -> Layout:
    table = json.loads(Layout({"w": (3,), "v": (3,)}, {}, {}).to_json())
    return Layout.from_json(json.dumps(table | {"tied": tied}))


@pytest.mark.parametrize("tied", [{"a": "unknown"}, {"v": "w"}, {"a": ["w"]}, ["w"], None])
def test_refuses_malformed_ties_from_a_server(tied: Any) -> None:
    with pytest.raises(ConfigError, match="malformed"):
        layout_with(tied)


def test_ignores_ties_that_would_fill_the_disk_of_a_device() -> None:
    assert not layout_with({f"copy{number}": "w" for number in range(1000)}).tied


@pytest.mark.torch
class TestStartFrom:
    """All layers have the same size, so the length of model.npy always fits."""

    @pytest.fixture
    def model(self, torch: Any, tmp_path: Path) -> Any:
        """The model of a finished run in `tmp_path`, which has trained only the head."""
        torch.manual_seed(0)
        model = torch.nn.ModuleDict({name: torch.nn.Linear(2, 2) for name in ("body", "head")})
        model.body.requires_grad_(False)
        comlad.save_initial(model, tmp_path / "first")
        objective = objective_of(tmp_path / "first")
        write_final(objective, tmp_path)
        np.save(tmp_path / "model.npy", np.full(objective.dimension, 7, np.float32))
        return model

    @staticmethod
    def start(model: Any, directory: Path) -> None:
        comlad.save_initial(model, directory / "second")
        check_start(str(directory), objective_of(directory / "second"))

    def test_refuses_to_put_the_head_into_the_body(self, model: Any, tmp_path: Path) -> None:
        model.body.requires_grad_(True)
        model.head.requires_grad_(False)

        with pytest.raises(ConfigError, match=r"cannot restore 'body\.bias'"):
            self.start(model, tmp_path)

    def test_refuses_a_different_frozen_body(self, model: Any, tmp_path: Path) -> None:
        model.body.weight.neg_()

        with pytest.raises(ConfigError, match=r"cannot restore 'body\.weight'"):
            self.start(model, tmp_path)

    def test_accepts_a_new_head_and_a_cast(self, model: Any, tmp_path: Path) -> None:
        model.head.reset_parameters()

        self.start(model.bfloat16(), tmp_path)

    def test_accepts_a_frozen_copy_of_the_head(self, model: Any, tmp_path: Path) -> None:
        model.body.load_state_dict(model.head.state_dict())
        model.body.bfloat16()

        self.start(model, tmp_path)

    @pytest.mark.usefixtures("model")
    def test_accepts_a_different_vector_next_to_the_results(self, tmp_path: Path) -> None:
        objective = objective_of(tmp_path / "first")
        np.save(tmp_path / "pruned.npy", np.zeros(objective.dimension))

        check_start(str(tmp_path / "pruned.npy"), objective)
