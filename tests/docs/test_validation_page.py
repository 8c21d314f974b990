"""The snippets of the guide to server samples, and the custom aggregator that uses them."""

import tomllib
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.document_text import code_blocks, read_page
from support.example_copies import EXAMPLES
from support.scripts import scoring_script

import comlad
from comlad.errors import Notice
from comlad.experiment.toml_tables import read_experiment
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_server.monitoring.advice.before import before_run
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun

PAGE = read_page("docs/guides/audits.md")
VALIDATED, FLTRUST = (tomllib.loads(block) for block in code_blocks(PAGE, "toml"))


@pytest.fixture(autouse=True)
def _in_a_project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    comlad.save_initial(scoring_script.new_model(), "initial.safetensors")
    script = Path(scoring_script.__file__).read_text("utf-8")
    Path("train.py").write_text(script)
    Path("validation.py").write_text(
        "from support.scripts.scoring_script import validation_error as loss"
    )


def warnings_of(tables: dict[str, Any]) -> list[Notice]:
    return before_run(prepared_from(tables))


def prepared_from(tables: dict[str, Any]) -> PreparedRun:
    return prepare(read_experiment(tables, Path.cwd()).with_model_kept_in(Path.cwd()))


@pytest.mark.long
@pytest.mark.parametrize("tables", [VALIDATED, FLTRUST], ids=["validated", "fltrust"])
def test_the_experiments_train_a_model_with_buffers(tables: dict[str, Any]) -> None:
    run = comlad.run(tables | {"rounds": 3}, engine="inprocess", progress=False)

    errors = [scoring_script.error_of(scoring_script.new_model(), site) for site in range(5)]
    assert run.summary["sites"]["metrics"]["mse"] < 0.8 * np.mean(errors)
    assert warnings_of(tables) == []


@pytest.mark.torch
def test_the_loss_function_accepts_a_network_with_buffers() -> None:
    network = (
        "import torch\n"
        "model = torch.nn.Sequential(torch.nn.Linear(4, 3), torch.nn.BatchNorm1d(3))\n"
        "images = torch.ones(2, 4)\n"
        "labels = torch.tensor([0, 1])\n"
        "import comlad\n"
        "comlad.save_initial(model, 'initial.safetensors')\n"
    )
    [function] = code_blocks(PAGE, "python")
    Path("validation.py").write_text(network + function)

    prepared = prepared_from(VALIDATED)

    assert prepared.validation_loss is not None
    assert prepared.validation_loss(prepared.initial_model(), prepared.initial_buffers()) > 0


def test_the_custom_aggregator_never_picks_the_attacker() -> None:
    code = (EXAMPLES / "plugins/lowest_loss.py").read_text("utf-8")
    Path("lowest.py").write_text(code)
    labels = np.arange(90) % 3
    for seed, name in enumerate(["data", "samples"]):
        noise = np.random.default_rng(seed).normal(size=(len(labels), 3))
        np.savez(f"{name}.npz", features=noise + 2 * np.eye(3)[labels], labels=labels)
    tables = {
        "rounds": 4,
        "devices": {"count": 3, "byzantine": [0]},
        "problem": {"kind": "softmax-regression", "data": "data.npz", "validation": "samples.npz"},
        "aggregator": {"kind": "lowest.py:LowestLoss"},
        "attack": {"kind": "sign-flip"},
        "step": {"learning_rate": 0.1},
    }
    simulation = Simulation(prepare(read_experiment(tables, Path.cwd())))

    for _ in range(4):
        closed = simulation.run_round()

    assert 0 not in closed.state.aggregator_state["devices"]
    assert closed.state.aggregator_state["states"].sum() == 4
    assert sorted(closed.outcome.influences.values()) == [0, 0, 1]
