"""A run without attackers is a control: it differs from an attacked run only in the attack."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.notices import notices_in

import comlad
from comlad.config.overrides import parse_overrides
from comlad.experiment.experiment import Experiment
from comlad.experiment.toml_tables import read_experiment
from comlad_cli.study.file import read_study
from comlad_cli.study.runner import Runner, RunOptions

EXPERIMENT: dict[str, Any] = {
    "rounds": 3,
    "devices": {"count": 10, "byzantine": 3},
    "problem": {"kind": "softmax-regression", "data": "digits", "split": "dirichlet"},
    "attack": {"kind": "alie"},
    "step": {"learning_rate": 0.5},
}
CHANGES_SPLIT = "axis-changes-split"


def attackers(byzantine: object) -> dict[str, Any]:
    return {"devices": {"byzantine": byzantine}}


def study_with(labels: dict[str, Any], *assignments: str) -> Any:
    return read_study(
        {"experiment": EXPERIMENT, "axis": {"x": labels}}, parse_overrides(assignments)
    )


def experiments_of(study: Any, seed: int) -> list[Experiment]:
    return [read_experiment(study.run_of(variant, seed)) for variant in study.variants()]


def subsets_of(experiment: Experiment) -> list[bytes]:
    """The features of each device's samples."""
    train = experiment.load_data().train
    ends = np.cumsum(train["sizes"], dtype=np.intp)[:-1]
    return [features.tobytes() for features in np.split(train["features"], ends)]


def split_warnings(study: Any, out: Path, caplog: pytest.LogCaptureFixture) -> list[str]:
    caplog.clear()
    Runner(study, out, RunOptions()).describe()
    return [notice.text for notice in notices_in(caplog) if notice.code == CHANGES_SPLIT]


@pytest.mark.parametrize("byzantine", [3, [1, 4, 9]])
def test_the_control_equals_a_run_whose_attackers_never_attack(byzantine: object) -> None:
    experiment = EXPERIMENT | {"devices": {"count": 10, "byzantine": byzantine}}

    control = comlad.run(experiment, {"devices.byzantine": 0}, progress=False)
    peaceful = comlad.run(experiment, {"attack.schedule": {"first": 100}}, progress=False)

    assert np.array_equal(control.model, peaceful.model)


@pytest.mark.parametrize(("removed", "seed"), [(0, 1), ([], 2)])
@pytest.mark.parametrize(
    "setting",
    [
        "problem.split=label",
        "problem.split_among=all",
        "problem.data_seed=7",
        "devices.byzantine=[0,5]",
        "coding.load=3",
        "devices.data_copies=1",
        "devices.data_copies=4",
        "devices={count=10,byzantine=[7,8,9],data_copies=[1]}",
        "aggregator={kind='fltrust',trusted=1}",
    ],
)
def test_the_control_of_a_study_has_the_same_data(setting: str, removed: object, seed: int) -> None:
    study = study_with({"none": attackers(removed), "alie": {}}, setting)

    control, attacked = experiments_of(study, seed)

    assert not control.byzantine
    assert subsets_of(control) == subsets_of(attacked)


def test_an_override_can_ask_for_a_split_among_all_devices() -> None:
    study = study_with({"none": {"devices": {"byzantine": 0, "data_copies": 0}}})

    (control,) = experiments_of(study, seed=0)

    assert control.load_data().copies == ()


def test_a_file_without_attackers_splits_the_samples_among_all_devices() -> None:
    experiment = read_experiment(EXPERIMENT | {"devices": {"count": 10, "tolerate": 3}})

    assert experiment.load_data().copies == ()


@pytest.mark.parametrize(
    "labels",
    [
        {"0": attackers(0), "1": attackers(1), "3": {}},
        {"3": {}, "4": attackers(4)},
        {"1": attackers([9]), "3": attackers([7, 8, 9])},
        {"1": attackers([0]), "3": attackers([7, 8, 9])},
        {"1": attackers([0]), "3": {}},
        {"1": {}, "3": {"coding": {"load": 3}}},
        {"fixed": {}, "new": {"devices": {"redraw": True}}},
    ],
)
def test_following_the_warning_gives_all_variants_the_same_data(
    labels: dict[str, Any], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    fix = 'problem.split_among = "all"'

    (warning,) = split_warnings(study_with(labels), tmp_path, caplog)
    fixed = study_with(labels, fix)

    assert f"set {fix}" in warning
    assert split_warnings(fixed, tmp_path, caplog) == []
    first, *others = (subsets_of(experiment) for experiment in experiments_of(fixed, seed=1))
    assert all(subsets == first for subsets in others)


def test_warns_if_the_split_differs_for_only_some_seeds(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    # Seed 0 does not draw device 1. If a seed does, only FLTrust gives copies to a fourth device.
    labels = {"default": {}, "fltrust": {"aggregator": {"kind": "fltrust", "trusted": 1}}}
    study = study_with(labels, "devices.data_copies=[1]")

    assert split_warnings(replace(study, seeds=(0,)), tmp_path, caplog) == []
    assert len(split_warnings(replace(study, seeds=tuple(range(10))), tmp_path, caplog)) == 1


def test_the_saved_report_keeps_the_warning(tmp_path: Path) -> None:
    tables = {"seeds": 1, "experiment": EXPERIMENT, "axis": {"x": {"1": attackers(1), "3": {}}}}

    comlad.study(tables, out=tmp_path, jobs=1, progress=False)

    saved = json.loads((tmp_path / "results.json").read_text("utf-8"))
    assert [notice["code"] for notice in saved["notices"]].count(CHANGES_SPLIT) == 1
    assert "also changes the data split" in (tmp_path / "study.md").read_text("utf-8")


def test_warns_if_the_labels_add_the_attackers(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    experiment = EXPERIMENT | {"devices": {"count": 10, "tolerate": 3}}
    labels = {"none": {}, "alie": attackers([7, 8, 9])}
    study = read_study({"experiment": experiment, "axis": {"attack": labels}})

    (warning,) = split_warnings(study, tmp_path, caplog)

    assert '[10, 10, 10] for "none", but [7, 7, 7] for "alie"' in warning


def test_warns_if_a_different_model_drops_the_split(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    problem = {"kind": "softmax-regression", "standardize": True}

    (warning,) = split_warnings(study_with({"a": {}, "b": {"problem": problem}}), tmp_path, caplog)
    fixed = study_with({"a": {}, "b": {"problem": problem | {"split": "dirichlet"}}})

    assert 'problem.split is dirichlet for "a", but None for "b"' in warning
    assert "repeat the keys of the split" in warning
    assert split_warnings(fixed, tmp_path, caplog) == []


@pytest.mark.parametrize(
    "change",
    [
        attackers(0),
        attackers([7, 8, 9]),  # the same subsets, on different devices
        {"aggregator": {"kind": "fltrust", "trusted": 1}},
        {"devices": {"count": 20}},
        {"devices": {"data_copies": 4}},
        {"problem": {"alpha": 0.1}},
        {"problem": {"split_among": "all"}},
        {"problem": {"sizes": [100] * 10}},
        {"problem": {"kind": "softmax-regression", "data": "iris"}},
        {"problem": {"kind": "quadratic"}},
    ],
)
def test_accepts_an_axis_that_keeps_the_split_or_names_it(
    change: dict[str, Any], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    assert split_warnings(study_with({"a": {}, "b": change}), tmp_path, caplog) == []
