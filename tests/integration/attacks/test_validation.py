"""The server's validation loss and the aggregator's per-device state, in whole runs."""

import asyncio
import json
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.expected_errors import raises
from support.long_cases import long_except
from support.loopback import loopback_server, run_on_loopback
from support.notices import codes, only_notice
from support.overrides import with_assignments
from support.parity import compare_engines

import comlad
from comlad.algorithms.aggregation import AggregatorCapabilities, Context
from comlad.errors import ConfigError
from comlad.experiment.toml_tables import read_experiment
from comlad.problems import PROBLEMS
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_server.monitoring.advice.before import before_run
from comlad_server.network.connections.welcome import _encode_component
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun

pytestmark = pytest.mark.integration

LOCAL = 'local={steps=2,optimizer={kind="sgd",learning_rate=0.1}}'
FINE_TUNING = 'preset={kind="robust-fine-tuning",bits_per_parameter=8,bits=32}'
METHODS = {
    "weighted": [],
    "robust-fine-tuning": [FINE_TUNING],
    "mask-with-momentum": [FINE_TUNING, "step.momentum=0.5"],
    "streaming": ["preset=streaming-diloco"],
    "adam": ['step={kind="adam",learning_rate=0.05}'],
    "sampled": ["devices.per_round=4"],
}


@pytest.fixture(autouse=True)
def _with_samples(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for seed, name in enumerate(["data", "validation", "test"]):
        write_samples(name, seed)


def write_samples(name: str, seed: int, classes: int = 3, count: int = 150) -> None:
    labels = np.arange(count) % classes
    features = np.random.default_rng(seed).normal(size=(150, 8))[:count] + 2 * np.eye(8)[labels]
    np.savez(f"{name}.npz", features=features, labels=labels)


def experiment(*assignments: str) -> dict[str, Any]:
    tables = {
        "rounds": 6,
        "preset": "fedavg",
        "devices": {"count": 5, "byzantine": [4]},
        "problem": {"kind": "softmax-regression", "data": "data.npz"},
        "aggregator": {"kind": "validated-weights"},
        "attack": {"kind": "sign-flip"},
    }
    return with_assignments(tables, [LOCAL, "problem.validation=validation.npz", *assignments])


def prepared_run(*assignments: str) -> PreparedRun:
    return prepare(read_experiment(experiment(*assignments), Path.cwd()))


def with_loss(prepared: PreparedRun, loss: Any) -> PreparedRun:
    copy = replace(prepared)
    vars(copy)["validation_loss"] = loss
    return copy


@pytest.mark.parametrize("method", long_except(METHODS, "weighted", "mask-with-momentum"))
def test_validates_the_model_that_the_step_produces(method: str) -> None:
    prepared = prepared_run(*METHODS[method])
    candidates = []

    def loss(model: Any, buffers: Any) -> float:
        assert prepared.validation_loss is not None
        candidates.append(model.tobytes())
        return prepared.validation_loss(model, buffers)

    simulation = Simulation(with_loss(prepared, loss))
    for _ in range(6):
        state = simulation.run_round().state

        assert state.model.tobytes() in candidates[-2:]
    assert state.aggregator_state["states"][4] < -0.5


@pytest.mark.long
@pytest.mark.parametrize("method", ["weighted", "robust-fine-tuning", "streaming", "sampled"])
def test_both_engines_and_a_resumed_run_agree(method: str, tmp_path: Path) -> None:
    summary = compare_engines(prepared_run(*METHODS[method]), tmp_path, per_process=5)

    comlad.run(experiment(*METHODS[method], "rounds=3"), out="out", progress=False)
    resumed = comlad.run(experiment(*METHODS[method]), out="out", resume=True, progress=False)

    assert resumed.summary["model_sha256"] == summary["model_sha256"]


@pytest.mark.long
def test_fltrust_agrees_in_both_engines_with_a_shared_mask(tmp_path: Path) -> None:
    prepared = prepared_run(FINE_TUNING, 'aggregator={kind="fltrust",trusted=0}')

    summary = compare_engines(prepared, tmp_path, per_process=5)

    assert summary["loss"]["final"] < summary["loss"]["initial"]


def test_sends_devices_nothing_about_the_validation_samples() -> None:
    component = _encode_component(PROBLEMS, prepared_run().experiment.problem)

    assert "validation" not in json.loads(component.parameters)


def test_a_server_validates_outside_its_event_loop(tmp_path: Path) -> None:
    losses = []

    def loss(model: Any, buffers: Any) -> float:
        with pytest.raises(RuntimeError, match="no running event loop"):
            asyncio.get_running_loop()
        losses.append(0.0)
        return 0.0

    run_on_loopback(with_loss(prepared_run("rounds=2"), loss), tmp_path / "out", per_process=5)

    assert len(losses) == 2 * (5 + 2)


def test_skips_a_round_without_a_finite_loss_and_keeps_the_scores() -> None:
    factor = 1.0
    simulation = Simulation(with_loss(prepared_run(), lambda model, _: factor * model[0]))
    before = simulation.run_round().state

    factor = np.nan
    closed = simulation.run_round()

    assert closed.outcome.skipped == "no candidate model has a finite validation loss"
    assert before.aggregator_state["states"].any()
    assert (closed.state.aggregator_state["states"] == before.aggregator_state["states"]).all()


def test_names_a_device_whose_norm_overflows() -> None:
    tables = experiment('attack={kind="constant",value=1e308}', "compressor.dtype=float64")

    run = comlad.run(tables, progress=False)

    assert run.metrics["accuracy"] > 0.8
    assert run.summary["site_table"][4]["norm"] > 1e6


@pytest.mark.long
def test_a_resumed_server_gives_the_same_model(tmp_path: Path) -> None:
    for rounds in (2, 4):
        prepared = prepared_run(f"rounds={rounds}")
        with (
            loopback_server(prepared, tmp_path, resume=True) as server,
            server.devices(range(4), [4]),
        ):
            summary = server.finish()

    tables = experiment("rounds=4")
    run = comlad.run(tables, engine="inprocess", progress=False)
    assert summary["model_sha256"] == run.summary["model_sha256"]


@pytest.mark.torch
def test_a_network_validates_without_its_custom_metric() -> None:
    """A metric such as ROC AUC can fail on a candidate model, which must not end the run."""
    Path("network.py").write_text(
        "from torch import nn\n"
        "def model():\n"
        "    return nn.Sequential(nn.Linear(8, 4), nn.BatchNorm1d(4), nn.Linear(4, 3))\n"
        "def metric(outputs, labels):\n"
        "    assert len(labels) != 60, 'these are the validation samples'\n"
        "    return 1.0\n"
    )
    write_samples("validation", seed=1, count=60)
    network = ("problem.model=network.py:model", "problem.metric=network.py:metric")
    prepared = prepared_run("rounds=2", "problem.kind=torch", *network)

    summary = compare_engines(prepared, Path.cwd(), per_process=5)

    assert summary["rounds"] == 2


def test_a_resume_refuses_different_validation_samples() -> None:
    comlad.run(experiment("rounds=1"), out="out", progress=False)
    write_samples("validation", seed=7)

    with pytest.raises(ConfigError, match="different training or validation data"):
        comlad.run(experiment(), out="out", resume=True, progress=False)


@pytest.mark.parametrize("test", ["./validation.npz", "copy.npz"])
def test_refuses_the_test_set(test: str) -> None:
    write_samples("copy", seed=1)

    with raises("conflict", "problem.validation"):
        prepared_run(f"problem.test={test}")


def test_warns_about_test_samples_and_missing_classes() -> None:
    write_samples("validation", seed=2, classes=2, count=60)

    warnings = before_run(prepared_run("problem.test=test.npz"))

    assert "20 of the 60" in only_notice(warnings, "test-set-in-training-data").text
    assert "validation-lacks-classes" in codes(warnings)


@pytest.mark.parametrize(
    ("result", "code"),
    [("1 / 0", "failed"), ("float('nan')", "not-finite"), ("{'loss': 1}", "failed")],
)
def test_refuses_a_broken_function_before_the_run(result: str, code: Any) -> None:
    comlad.save_initial({"weight": np.zeros(2)}, "initial.safetensors")
    Path("losses.py").write_text(f"def loss(model):\n    return {result}\n")
    problem = {"kind": "script", "initial": "initial.safetensors", "validation": "losses.py:loss"}
    tables = {"rounds": 1, "preset": "validated-fedavg", "devices": {"count": 3}}

    with raises(code, "problem.validation"):
        prepare(read_experiment(tables | {"problem": problem}, Path.cwd()))


@dataclass(frozen=True)
class ReplyCounter:
    """Aggregates to the number of rounds in which device 0 has replied."""

    capabilities = AggregatorCapabilities(uses_state=True)

    def shortfall(self, n: int, f: int) -> None:
        return None

    def __call__(self, vectors: Any, context: Context) -> Any:
        counts = {device: context.states.get(device, 0) + 1 for device in context.devices or ()}
        return np.full(vectors.shape[1], counts[0]), counts


def test_a_custom_aggregator_keeps_its_state_across_a_resume() -> None:
    tables = {
        "devices": {"count": 2},
        "problem": {"kind": "softmax-regression", "data": "data.npz"},
        "aggregator": ReplyCounter(),
        "step": {"learning_rate": 1.0},
    }

    comlad.run(tables | {"rounds": 2}, out="out", progress=False)
    run = comlad.run(tables | {"rounds": 4}, out="out", resume=True, progress=False)

    assert (run.model == -(1 + 2 + 3 + 4)).all()
