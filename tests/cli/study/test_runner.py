"""Warnings about misleading variant labels."""

from dataclasses import replace
from pathlib import Path

import pytest
from support.notices import codes, notices_in
from support.study_samples import AXES, study_of

from comlad_cli.study.file import read_study
from comlad_cli.study.runner import Runner, RunOptions, confounds

NNM = '[axis.mixing]\nnnm = { aggregator.before = [{ kind = "nnm" }] }\n'
RULE = '[axis.rule]\nmean = {}\nmedian = { aggregator.kind = "median" }\n'
NONE = "[axis.attack]\nnone = { devices.byzantine = 0 }\n"
COUNT = "[axis.f]\ntwo = { devices.byzantine = 2 }\n"


@pytest.mark.parametrize(
    ("axes", "warnings"),
    [
        (NNM + RULE, ["nnm, median: [axis.mixing] sets aggregator.before.0.kind"]),
        (NONE + COUNT, ["none, two: [axis.attack] sets devices.byzantine"]),
        (RULE + NNM + COUNT + NONE, []),
        (AXES, ["mean, d = 2: [coding] tasks"]),
        (f'coding.tasks = "fixed"\n{AXES}', []),
        (COUNT + "[axis.attack]\nnone.devices.byzantine = []", []),
    ],
)
def test_warns_of_misleading_labels(
    axes: str, warnings: list[str], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    Runner(study_of(tmp_path, axes, seeds=1), tmp_path, RunOptions()).describe()

    messages = [notice.text for notice in notices_in(caplog) if notice.code != "undefended"]
    for message, start in zip(messages, warnings, strict=True):
        assert message.startswith(start)


@pytest.mark.parametrize(
    ("aggregator", "warns"),
    [({"trim": 1}, False), ({"trim": 1, "before": [{"kind": "nnm"}]}, True)],
)
def test_accepts_a_key_that_a_baseline_does_not_have(
    aggregator: dict[str, object], warns: bool
) -> None:
    experiment = {
        "rounds": 1,
        "devices": {"count": 5},
        "problem": {"kind": "quadratic"},
        "aggregator": {"kind": "trimmed-mean"},
        "step": {"learning_rate": 0.1},
    }
    axes = {
        "trimming": {"one": {"aggregator": aggregator}},
        "rule": {"trimmed": {}, "median": {"aggregator": {"kind": "median"}}},
    }
    study = read_study({"seeds": 1, "experiment": experiment, "axis": axes})

    assert bool(confounds(study)) is warns


def test_judges_the_experiment_that_was_tuned(tmp_path: Path) -> None:
    rate = '[axis.rate]\nlow = { step = { kind = "sgd", learning_rate = 0.01 } }\n'
    method = "[axis.method]\nheavy = { step.momentum = 0.9 }\n"
    study = study_of(tmp_path, f'{COUNT}{rate}{method}[tune]\naxis = "rate"')

    (judged,) = study.with_choice({("two", "heavy"): "low"}).variants()

    assert judged.tables == next(study.variants()).tables


def test_lets_a_choice_replace_only_its_own_tables(tmp_path: Path) -> None:
    study = study_of(tmp_path, f'{NNM}{RULE}[axis.attack]\nbest = {{ attack.kind = "zero" }}')
    study = replace(study, chosen={("nnm", "median", "best"): ("", {"attack": {"kind": "ipm"}})})

    (warning,) = confounds(study)

    assert warning.code == "axis-overridden"
    assert warning.text.startswith("[axis.mixing]")


@pytest.mark.parametrize(("tolerate", "is_unequal"), [({}, True), ({"tolerate": 1}, False)])
def test_warns_if_only_some_variants_get_the_default_defense(
    tolerate: dict[str, int], is_unequal: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    experiment = {
        "rounds": 1,
        "devices": {"count": 5, **tolerate},
        "problem": {"kind": "linear-regression"},
        "step": {"learning_rate": 1e-4},
    }
    attacked = {"devices": {"byzantine": 1}, "attack": {"kind": "sign-flip"}}
    axes = {"attack": {"none": {}, "flip": attacked}}
    study = read_study({"name": "attacks", "seeds": 1, "experiment": experiment, "axis": axes})

    Runner(study, tmp_path, RunOptions()).describe()

    assert ("defaults-differ" in codes(caplog)) == is_unequal


COM_LAD = {"preset": "com-lad"}
LOADS = {"one": {"coding": {"load": 1}}, "three": {"coding": {"load": 3}}}
FIXED_TASKS = {"coding": {"tasks": "fixed"}}
FLIP = {"devices": {"byzantine": 1}, "attack": {"kind": "sign-flip"}}


@pytest.mark.parametrize(
    ("axes", "code", "warns"),
    [
        # The preset redraws the tasks at every load, and has a load above 1 by default.
        ({"method": {"lad": COM_LAD}, "load": LOADS}, "defaults-differ", False),
        ({"method": {"plain": {}, "lad": COM_LAD}}, "defaults-differ", True),
        # The preset names its aggregator, whatever f is.
        ({"method": {"lad": COM_LAD, "attacked": FLIP | FIXED_TASKS}}, "defaults-differ", False),
        # The second axis only adds to the preset, although it changes its spelling.
        (
            {
                "method": {"vote": {"preset": "low-bandwidth"}},
                "bits": {"one": {"preset": {"bits_per_parameter": 1}}},
            },
            "axis-overridden",
            False,
        ),
        # The control has the same attack, but spells out a default.
        (
            {"attack": {"flip": FLIP, "control": {"attack": {"kind": "sign-flip", "factor": -2}}}},
            "attack-without-attackers",
            False,
        ),
    ],
)
def test_checks_read_the_resolved_experiments(
    axes: dict[str, object],
    code: str,
    warns: bool,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
) -> None:
    experiment = {
        "rounds": 1,
        "devices": {"count": 10},
        "problem": {"kind": "softmax-regression"},
        "step": {"learning_rate": 0.1},
    }
    study = read_study({"seeds": 1, "experiment": experiment, "axis": axes})

    runner = Runner(study, tmp_path, RunOptions())
    runner.describe()

    assert len(runner.jobs) == len(list(study.variants())) * len(study.seeds)  # all are valid
    assert (code in codes(caplog)) == warns
