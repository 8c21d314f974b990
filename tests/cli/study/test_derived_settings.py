"""The saved report names the settings that defaults and presets change behind a study's axes."""

from typing import Any

import pytest
from support.study_samples import made_up, result

from comlad_cli.study.derived_settings import describe_derived_settings
from comlad_cli.study.file import Study, read_study
from comlad_cli.study.report import StudyReport

EXPERIMENT: dict[str, Any] = {
    "rounds": 2,
    "devices": {"count": 10, "byzantine": 3},
    "problem": {"kind": "softmax-regression", "data": "digits"},
    "sampling": {"batch_size": 2},
    "step": {"learning_rate": 0.3},
    "attack": {"kind": "sign-flip"},
}
MEDIAN = {"aggregator": {"kind": "median"}}
INTO_MODEL = {
    "estimator": {"kind": "ef14", "into": "model"},
    "local": {"steps": 2, "optimizer": {"kind": "sgd", "learning_rate": 0.1}},
    "compressor": {"kind": "top-k", "keep": 0.5},
}
ATTACKS = {"flip": {}, "ALIE": {"attack": {"kind": "opt-alie"}}, "IPM": {"attack": {"kind": "ipm"}}}


def study_with(**axes: dict[str, Any]) -> Study:
    return read_study({"seeds": 1, "experiment": EXPERIMENT, "axis": axes})


def listed(**axes: dict[str, Any]) -> dict[str, str]:
    lines = describe_derived_settings(study_with(**axes))
    return dict(line.removeprefix("- ").split(": ", 1) for line in lines)


def test_the_report_says_that_only_the_default_has_momentum() -> None:
    study = study_with(rule={"default": {}, "median": MEDIAN})

    page = StudyReport(made_up(study, lambda *_: result(loss=[2, 1]))).page(with_images=False)

    assert '- default: `estimator.kind = "momentum"`, `estimator.momentum = 0.9`' in page
    assert '- median: `estimator.kind = "plain"`\n' in page


@pytest.mark.parametrize(
    ("changes", "setting"),
    [
        ({"preset": "com-lad"}, "compressor.keep = 0.3"),  # which the other row lacks
        ({"coding": {"load": 3}}, 'coding.tasks = "redrawn"'),
        ({"coding": {"load": 3}}, 'problem.split_among = "all"'),
        ({"devices": {"byzantine": 2}}, "devices.tolerate = 2"),
        (INTO_MODEL, 'attack.replaces = "message"'),
    ],
)
def test_names_a_setting_that_follows_from_a_label(changes: dict[str, Any], setting: str) -> None:
    rows = {"plain": MEDIAN, "changed": MEDIAN | changes}

    assert f"`{setting}`" in listed(x=rows)["changed"]


@pytest.mark.parametrize(
    "rows",
    [
        pytest.param({"low": {}, "high": {"step": {"learning_rate": 1.0}}}, id="written"),
        pytest.param({"default": {}, "same": {"estimator": {"start": "cold"}}}, id="equal"),
        pytest.param({"attacked": {}, "control": {"devices": {"byzantine": 0}}}, id="control"),
        pytest.param({"valid": {}, "invalid": {"aggregator": {"kind": "bulyan"}}}, id="invalid"),
        pytest.param(ATTACKS, id="parameters of attacks"),
    ],
)
def test_names_nothing_that_the_rows_share_or_write(rows: dict[str, Any]) -> None:
    assert listed(x=rows) == {}


def test_names_a_common_setting_that_a_new_kind_has_dropped() -> None:
    experiment = EXPERIMENT | {"aggregator": {"kind": "median", "before": [{"kind": "nnm"}]}}
    axes = {"rule": {"common": {}, "replaced": MEDIAN}}

    lines = describe_derived_settings(read_study({"experiment": experiment, "axis": axes}))

    assert lines == ["- replaced: `aggregator.before.0.kind` unset"]


def test_names_no_setting_of_an_attack_if_there_is_none() -> None:
    experiment = {key: value for key, value in EXPERIMENT.items() if key != "attack"}
    experiment["devices"] = {"count": 10}
    axes = {"estimator": {"plain": {}, "into the model": INTO_MODEL}}

    lines = describe_derived_settings(read_study({"experiment": experiment, "axis": axes}))

    assert lines
    assert not any("attack." in line for line in lines)


def test_names_only_the_axes_on_which_a_setting_depends() -> None:
    rules = {"default": {}, "median": MEDIAN}
    sampled = {"all": {}, "some": {"devices": {"per_round": 9}}}  # these get no momentum

    lines = listed(attack=ATTACKS, rule=rules, devices=sampled)

    assert list(lines) == [
        "default, all",
        "default, some; median, all; median, some",
        "default, some",
    ]
    assert 'estimator.kind = "momentum"' in lines["default, all"]
    assert not any("attack.aggregator" in line for line in lines.values())
