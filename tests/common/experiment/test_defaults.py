"""The defaults are those of the papers, so that their conclusions hold here."""

import warnings
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import tomli_w
from support.expected_errors import raises
from support.overrides import with_assignments
from support.samples import first_plan, name_of, payloads_for
from support.simulated_rounds import simulate

from comlad.algorithms.aggregation import aggregate
from comlad.algorithms.coding import Cyclic
from comlad.config.overrides import parse_overrides
from comlad.errors import Notice
from comlad.experiment.files import read_experiment_file
from comlad.experiment.secrets import secrets_of
from comlad.experiment.toml_tables import read_experiment
from comlad_cli.study.file import read_study
from comlad_server.monitoring.advice.before import experiment_warnings
from comlad_server.setup.description import describe_data
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun

pytestmark = pytest.mark.central

KRUM: dict[str, Any] = {
    "rounds": 60,
    "devices": {"count": 12, "byzantine": [0, 5, 6]},
    "problem": {"kind": "softmax-regression", "split": "dirichlet", "alpha": 0.1},
    "estimator": {"kind": "momentum"},
    "aggregator": {"kind": "krum"},
    "attack": {"kind": "alie", "z": 1.5},
    "step": {"learning_rate": 0.5},
}


def krum(*assignments: str) -> PreparedRun:
    return prepare(read_experiment(with_assignments(KRUM, assignments)))


def accuracy(*assignments: str) -> float:
    prepared = krum(*assignments)
    *_, (state, _) = simulate(prepared)
    return prepared.evaluation_objective.evaluate(state.model)["accuracy"]


def test_redraws_tasks_only_with_redundancy() -> None:
    assert (Cyclic().tasks, Cyclic(load=2).tasks) == ("fixed", "redrawn")


@pytest.mark.long
@pytest.mark.parametrize("seed", ["seed=0", "seed=1", "seed=2"])
def test_krum_fails_on_heterogeneous_data_and_nnm_helps(seed: str) -> None:
    alone = accuracy(seed)

    assert accuracy(seed, "problem.split=iid") > alone + 0.2
    assert accuracy(seed, "aggregator.before=[{kind='nnm'}]") > alone + 0.1


@pytest.mark.long
def test_byzantine_devices_take_no_class_away() -> None:
    rejected = "devices.count=10", "problem.split=label", "attack={kind='non-finite'}"
    rejected_by_mean = *rejected, "aggregator.kind=mean"

    assert accuracy(*rejected_by_mean) > 0.88
    assert accuracy(*rejected_by_mean, "problem.split_among=all") < 0.75


def test_honest_devices_have_the_data_and_loss_of_a_run_without_the_others() -> None:
    attacked = krum()
    alone = krum("devices={count=9}")
    model = np.linspace(0, 1, 650) ** 2
    honest = np.delete(np.arange(12), [0, 5, 6])

    gradients = attacked.objective.gradients(model, honest)

    assert gradients == pytest.approx(alone.objective.gradients(model, np.arange(9)))
    assert attacked.evaluation_objective.evaluate(model) == alone.evaluation_objective.evaluate(
        model
    )


def test_an_attacker_reads_the_same_subsets_as_the_server() -> None:
    prepared = krum()
    arguments = (np.ones(650), np.arange(12))

    gradients = secrets_of(prepared.experiment).load_objective().gradients(*arguments)

    assert np.array_equal(gradients, prepared.objective.gradients(*arguments))


@pytest.mark.parametrize("weights", ["equal", "samples", "scaled"])
def test_sends_the_mean_gradient_unless_it_is_scaled(weights: str) -> None:
    changes = [] if weights == "equal" else [f"problem.weights={weights}"]
    prepared = krum("attack={kind='sign-flip',factor=1}", "aggregator.kind='mean'", *changes)
    sizes, labels = (prepared.data.train[name].astype(int) for name in ("sizes", "labels"))

    payloads = payloads_for(prepared, first_plan(prepared))

    for payload, own in zip(payloads, np.split(labels, sizes.cumsum()[:-1]), strict=True):
        of_bias = 0.1 - np.bincount(own, minlength=10) / len(own)  # at x = 0
        factor = len(own) / sizes.mean() if weights == "scaled" else 1
        assert payload.values[-10:] == pytest.approx(factor * of_bias)


@pytest.mark.parametrize(
    ("change", "subsets", "holders"),
    [
        ("seed=0", 9, "copies"),
        ("problem.split_among=all", 12, "with fixed tasks"),
        ("devices.byzantine=0", 12, "1 subset per device"),
        ("coding.load=3", 12, "3 subsets"),
    ],
)
def test_says_what_each_device_has(change: str, subsets: int, holders: str) -> None:
    line = describe_data(krum(change)) or ""

    assert line.startswith(f"1,438 samples of 10 classes in {subsets} subsets")
    assert holders in line


@pytest.mark.parametrize("key", ["split_among='honest'", "weights='samples'"])
def test_refuses_keys_that_need_fixed_subsets(key: str) -> None:
    tables = with_assignments(KRUM, ["coding.load=2", f"problem.{key}"])

    with raises("conflict", f"problem.{key.partition('=')[0]}"):
        read_experiment(tables)


@pytest.mark.parametrize(
    ("changes", "f"),
    [
        (["byzantine=0"], 3),
        (["byzantine=[]"], 3),
        (["byzantine=1"], 1),
        (["byzantine=0", "tolerate=0"], 0),
        (["byzantine=0", "count=5"], 0),
    ],
)
def test_keeps_f_without_an_attack(changes: list[str], f: int, tmp_path: Path) -> None:
    changes = [f"devices.{change}" for change in changes]
    study = {"experiment": KRUM, "axis": {"attack": {"none": with_assignments({}, changes)}}}
    (tmp_path / "run.toml").write_text(tomli_w.dumps(KRUM))
    (tmp_path / "study.toml").write_text(tomli_w.dumps(study))

    (variant,) = read_study(tmp_path / "study.toml").variants()

    assert read_experiment(variant.tables).devices.tolerated == f
    assert (
        read_experiment_file(tmp_path / "run.toml", parse_overrides(changes)).devices.tolerated == f
    )


def test_warns_of_a_robust_rule_without_an_f() -> None:
    tables = {key: table for key, table in KRUM.items() if key != "attack"}

    (warning,) = experiment_warnings(read_experiment(tables | {"devices": {"count": 12}}))

    assert warning.code == "tolerate-not-set"
    assert "devices.tolerate" in warning.text


@pytest.mark.parametrize(
    "rule",
    [
        {"kind": "trimmed-mean", "trim": 0.2},
        {"kind": "phocas", "trim": 2},
        {"kind": "norm-thresholding", "beta": 0.2},
        {"kind": "multi-krum", "select": 10},
    ],
    ids=name_of,
)
def test_warns_once_of_a_rule_that_removes_fewer_than_f(rule: dict[str, Any]) -> None:
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("default")
        results = [aggregate([[1e6]] * f + [[0]] * (12 - f), rule, f)[0] for f in (2, 3, 3)]

    (warning,) = (str(each.message) for each in caught)
    assert results[0] == 0
    assert results[1] > 1e4
    assert "withstands only 2 of 12 vectors, but f = 3" in warning
    experiment = read_experiment(KRUM | {"aggregator": rule})
    assert experiment_warnings(experiment) == [
        Notice("aggregator-removes-too-few", f"[aggregator] {warning}")
    ]
