"""Modules of transformers and peft, compared with what those libraries compute by themselves."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.cluster import PATIENCE_S
from support.example_copies import SCRIPTS
from support.parity import compare_engines, run_simulated
from support.samples import fresh_rng

from comlad.experiment.toml_tables import read_experiment
from comlad.problems import model_tensors
from comlad_server.setup.prepare import prepare

pytestmark = pytest.mark.torch

FILE = SCRIPTS / "tiny_models.py"


def prepared(model: str, tables: dict[str, Any] | None = None) -> Any:
    problem = {
        "kind": "torch",
        "device": "cpu",
        "model": f"{FILE}:{model}",
        "loss": f"{FILE}:next_token_loss",
        "data": f"{FILE}:counting",
    }
    experiment = {
        "rounds": 3,
        "devices": {"count": 3, "deadline_s": PATIENCE_S},
        "problem": problem,
        "sampling": {"batch_size": 4},
        "step": {"kind": "adam", "learning_rate": 0.02},
    }
    return prepare(read_experiment(experiment | (tables or {})))


def held_out_loss_of(directory: Path) -> float:
    import torch
    from support.scripts import tiny_models
    from transformers import AutoModelForCausalLM

    model = AutoModelForCausalLM.from_pretrained(directory).requires_grad_(False)
    ids = torch.tensor(tiny_models.counting()[-1])
    return float(model(ids, labels=ids).loss)


@pytest.mark.parametrize(
    ("model", "tolerance"), [("gpt", 1e-5), ("with_lora", 1e-5), ("in_bfloat16", 1e-2)]
)
def test_the_result_loads_with_the_same_loss(model: str, tolerance: float, tmp_path: Path) -> None:
    summary = run_simulated(prepared(model), tmp_path)

    loss = summary["metrics"]["held_out_loss"]
    assert summary["loss"]["final"] < summary["loss"]["initial"]
    assert loss == pytest.approx(held_out_loss_of(tmp_path / "fine-tuned"), rel=tolerance)
    (weights,) = tmp_path.rglob("*.safetensors")
    assert weights.stat().st_mode == (tmp_path / "summary.json").stat().st_mode


@pytest.mark.parametrize("model", ["checkpointed", "checkpointed_reentrant"])
def test_checkpointing_recomputes_layers_for_the_same_gradient(
    model: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    from transformers.models.llama.modeling_llama import LlamaAttention

    plain = prepared("llama").objective
    checkpointed = prepared(model).objective
    x = plain.initial(fresh_rng())
    subsets = np.array([0])
    calls = list[None]()
    expected = plain.gradients(x, subsets)
    forward = LlamaAttention.forward

    def counted(*arguments: Any, **options: Any) -> Any:
        calls.append(None)
        return forward(*arguments, **options)

    monkeypatch.setattr(LlamaAttention, "forward", counted)

    assert checkpointed.gradients(x, subsets) == pytest.approx(expected, abs=1e-6)
    assert len(calls) == 2


def test_the_tensors_of_lora_are_its_adapters() -> None:
    tensors = model_tensors(prepared("with_lora").objective)

    assert all("lora_" in name and 2 in each.shape for name, each in tensors.items())


def test_loopback_gives_the_results_of_the_simulation(tmp_path: Path) -> None:
    tables = {
        "devices": {"count": 3, "byzantine": 1, "deadline_s": PATIENCE_S},
        "attack": {"kind": "sign-flip"},
        "aggregator": {"kind": "median"},
    }
    run = prepared("with_lora", tables)

    compare_engines(run, tmp_path, 1)

    assert run.objective.draws_randomly


def test_all_threads_share_the_frozen_base() -> None:
    objective = prepared("with_lora").objective
    network = objective._network
    values = network.unflatten(objective.initial(fresh_rng()))

    with (
        network.borrow_copy(values, training=True) as one,
        network.borrow_copy(values, training=True) as two,
    ):
        pairs = list(zip(one.module.parameters(), two.module.parameters(), strict=True))

    assert {(a.requires_grad, a is b) for a, b in pairs} == {(False, True), (True, False)}


def test_a_large_model_is_evaluated_in_small_batches_with_progress(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    for limit in ("_MAX_ACTIVATIONS", "_ACTIVATIONS_PER_LOG_LINE"):
        monkeypatch.setattr(f"comlad.problems._pytorch.objective.{limit}", 1)
    objective = prepared(
        "mlp", {"problem": {"kind": "torch", "model": "mlp", "data": "iris"}}
    ).objective

    with caplog.at_level("INFO", "comlad"):
        objective.evaluate(objective.initial(fresh_rng()))

    assert "evaluated 3 of 30 samples" in caplog.text
