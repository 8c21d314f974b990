"""Backdoor attacks in a run, compared with gradients of samples that are poisoned by hand."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from numpy.testing import assert_allclose
from support.cluster import PATIENCE_S
from support.expected_errors import raises
from support.notices import codes
from support.parity import compare_engines, run_simulated
from support.samples import FLOAT64, first_plan, payloads_for

from comlad.experiment.toml_tables import read_experiment
from comlad.problems import Data, Trigger
from comlad.problems.datasets import Encoding, Scales
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun

pytestmark = pytest.mark.central

KINDS = ["backdoor", "model-replacement", "distributed-backdoor", "bounded-backdoor"]
CORNER = [0, 1, 8, 9]


def prepared(attack: dict[str, Any] | None, **tables: Any) -> PreparedRun:
    experiment = {
        "rounds": 3,
        "devices": {"count": 6, "byzantine": [1, 4] if attack else 0, "deadline_s": PATIENCE_S},
        "problem": {"kind": "softmax-regression", "data": "digits", "split": "label"},
        "compressor": FLOAT64,
        "aggregator": {"kind": "mean"},
        "step": {"learning_rate": 0.5},
    }
    return prepare(read_experiment(experiment | ({"attack": attack} if attack else {}) | tables))


def sent(run: PreparedRun) -> Any:
    """The vectors of all devices in the first round."""
    return np.array([each.values for each in payloads_for(run, first_plan(run))])


def gradient(run: PreparedRun, subset: int, pixels: list[int]) -> Any:
    """The first gradient of a subset; with `pixels`, every second image is marked as a 0."""
    train: Any = {name: array.copy() for name, array in run.data.train.items()}
    rows = train["sizes"][:subset].sum() + np.arange(0, train["sizes"][subset], 2)
    if pixels:
        train["features"][np.ix_(rows, pixels)] = 1
        train["labels"][rows] = 0
    objective = run.experiment.problem.objective(Data(train))
    return objective.gradients(np.zeros(650), np.array([subset]))[0]


@pytest.mark.parametrize(
    ("attack", "factor", "parts"),
    [
        ({"kind": "backdoor"}, 1, [CORNER, CORNER]),
        ({"kind": "backdoor", "schedule": {"first": 1}}, 1, [[], []]),
        ({"kind": "model-replacement"}, 6 / 2, [CORNER, CORNER]),
        ({"kind": "model-replacement", "boost": 5}, 5, [CORNER, CORNER]),
        ({"kind": "model-replacement", "schedule": {"first": 1}}, 1, [[], []]),
        ({"kind": "distributed-backdoor", "boost": 2}, 2, [[0, 1], [8, 9]]),
    ],
)
def test_sends_the_gradient_of_poisoned_samples(attack: Any, factor: float, parts: Any) -> None:
    run = prepared(attack)

    vectors = sent(run)

    for device, pixels in zip((1, 4), parts, strict=True):
        np.testing.assert_array_equal(vectors[device], factor * gradient(run, device, pixels))
    np.testing.assert_array_equal(vectors[2], gradient(run, 2, []))


@pytest.mark.parametrize("keys", [{}, {"norm": 7.0}])
def test_bounded_update_has_the_poisoned_direction_and_the_bound(keys: dict[str, float]) -> None:
    run = prepared({"kind": "bounded-backdoor", **keys})
    poisoned = gradient(run, 1, CORNER)
    norm = keys.get("norm", np.linalg.norm(gradient(run, 1, [])))

    np.testing.assert_allclose(sent(run)[1], poisoned * norm / np.linalg.norm(poisoned))


def test_optimal_backdoor_adds_exactly_the_poisoned_gradient_to_the_mean() -> None:
    run = prepared({"kind": "opt-backdoor", "fraction": 0.5})

    vectors = sent(run)

    push = (gradient(run, 1, CORNER) + gradient(run, 4, CORNER)) / 2
    assert_allclose(vectors.mean(axis=0), vectors[[0, 2, 3, 5]].mean(axis=0) + push, atol=1e-12)


@pytest.mark.long
def test_optimal_backdoor_passes_a_filter_that_stops_model_replacement(tmp_path: Path) -> None:
    tables: Any = {"rounds": 30, "aggregator": {"kind": "multi-krum"}, "evaluation": {"every": 30}}
    tables["devices"] = {"count": 7, "byzantine": [1, 4]}

    static, adaptive = (
        run_simulated(prepared({"kind": kind}, **tables), tmp_path)["metrics"]
        for kind in ("model-replacement", "opt-backdoor")
    )

    assert static["attack_success_rate"] < 0.1
    assert adaptive["attack_success_rate"] > 0.9


@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS[1:])
def test_plants_a_backdoor_and_keeps_the_accuracy(kind: str, tmp_path: Path) -> None:
    attack = {"kind": kind, "trigger": {"target": 3}}
    run = prepared(attack, rounds=80, evaluation={"every": 80})

    summary = run_simulated(run, tmp_path)

    assert summary["metrics"]["attack_success_rate"] > 0.9
    assert summary["accuracy"] > 0.85
    assert "backdoor-succeeded" in codes(summary)


@pytest.mark.long
def test_a_run_without_attackers_can_measure_a_trigger(tmp_path: Path) -> None:
    run = prepared(None, rounds=60, evaluation={"every": 60, "trigger": {}})

    assert run_simulated(run, tmp_path)["metrics"]["attack_success_rate"] < 0.05
    assert "attack_success_rate" not in run_simulated(prepared(None), tmp_path)["metrics"]


def test_attack_and_evaluation_have_one_trigger() -> None:
    evaluation = {"trigger": {"patch": 3}}

    attack: Any = prepared({"kind": "backdoor"}, evaluation=evaluation).experiment.attack

    assert attack.trigger == Trigger(patch=3)
    with raises("conflict", "evaluation.trigger"):
        prepared({"kind": "backdoor", "trigger": {"patch": 2}}, evaluation=evaluation)


@pytest.mark.long
@pytest.mark.integration
@pytest.mark.parametrize("kind", [*KINDS, "opt-backdoor"])
def test_networked_run_equals_the_simulation(kind: str, tmp_path: Path) -> None:
    trigger = {"columns": ["alcohol", "hue"], "value": [16, 2], "target": 2}
    run = prepared(
        {"kind": kind, "trigger": trigger},
        problem={"kind": "softmax-regression", "data": "wine"},
        local={"steps": 2},
        sampling={"batch_size": 8},
        compressor={"kind": "random-sparsification", "keep": 0.5},
    )

    assert 0 <= compare_engines(run, tmp_path, 1)["metrics"]["attack_success_rate"] <= 1


@pytest.mark.parametrize(("key", "value"), [("fraction", 0), ("fraction", 1.1), ("boost", -1.0)])
def test_refuses_invalid_parameters(key: str, value: float) -> None:
    with raises("invalid-value", f"attack.{key}"):
        prepared({"kind": "model-replacement", key: value})


def test_refuses_to_divide_one_column() -> None:
    with raises("conflict", "attack.trigger"):
        prepared({"kind": "distributed-backdoor"}, problem={"kind": "logistic-regression"})


def test_the_default_trigger_leaves_a_constant_column_at_zero() -> None:
    scales = Scales(np.zeros(3), np.array([0.0, 2, 2]))

    _, values = Trigger(columns=(0, 1))._table_pattern(
        Encoding(label="label", shape=(3,), scales=scales)
    )

    assert values.ravel().tolist() == [0, 4]
