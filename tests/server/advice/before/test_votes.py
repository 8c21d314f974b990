"""The preset low-bandwidth after a user has changed some keys: its warnings and its errors."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.example_copies import EXAMPLES
from support.expected_errors import raises
from support.notices import codes, only_notice
from support.simulated_rounds import simulate

from comlad.config import parse_overrides
from comlad.experiment import read_experiment, read_experiment_file
from comlad_server.advice import before_run
from comlad_server.setup import PreparedRun, prepare

SGD = "step={kind='sgd',learning_rate=1.0}"
LOCAL_MOMENTUM = "local.optimizer={kind='sgd',learning_rate=0.1,momentum=0.9}"
UNCODED = "coding={load=1,tasks='fixed'}"


def changed(settings: str) -> PreparedRun:
    return prepare(
        read_experiment_file(
            EXAMPLES / "digits/low-bandwidth.toml", parse_overrides(settings.split())
        )
    )


@pytest.mark.parametrize(
    ("settings", "code", "fix"),
    [
        ("coding.tasks=fixed", "vote-with-fixed-data", "coding.tasks=rotating"),
        (f"{UNCODED} problem.split=dirichlet", "vote-with-fixed-data", "problem.split=iid"),
        (
            "estimator.momentum=0",
            "vote-without-momentum",
            "estimator={kind='momentum',biased=true}",
        ),
        ("estimator.kind=ef21", "vote-without-momentum", "estimator.kind=ef21-sgdm"),
        (LOCAL_MOMENTUM, "vote-with-double-momentum", "local.steps=10"),
        ("rounds=30", "too-few-votes", "rounds=40"),  # a round votes on half of the parameters
        ("rounds=30", "too-few-votes", "preset.bits_per_parameter=1"),
        (SGD, "vote-step-too-long", "step={kind='normalized-sgd',learning_rate=1.0,cosine=true}"),
        ("aggregator.before=[{kind='arc'}]", "vote-ignores-clipping", "aggregator.before=[]"),
        (
            "compressor={kind='top-k',keep=0.25}",
            "vote-with-sparse-updates",
            "compressor={kind='round-robin',keep=0.25}",
        ),
    ],
)
def test_warns_until_the_setting_is_fixed(settings: str, code: str, fix: str) -> None:
    assert codes(before_run(changed(settings))) == [code]
    assert codes(before_run(changed(f"{settings} {fix}"))) == []


@pytest.mark.parametrize(
    "settings",
    [
        "",
        "rounds=200 preset.bits_per_parameter=0.125",
        "devices.count=5 devices.byzantine=1",
        "coding.load=1",
        "coding={load=10,tasks='fixed'}",
        f"{UNCODED} problem={{kind='softmax-regression'}}",  # data is split at random by default
        "aggregator.before=[{kind='nnm'}]",
        "aggregator.kind=trimmed-mean rounds=30",
        "downlink.delta=true",
        "local={steps=3,learning_rate=0.1}",
        "problem={kind='quadratic',dimension=1}",
    ],
)
def test_trains_without_a_warning(settings: str) -> None:
    run = changed(settings)

    _, outcome = next(simulate(run))

    assert codes(before_run(run)) == []
    assert outcome.skipped is None


def test_round_robin_without_error_feedback_must_be_declared_biased() -> None:
    unbiased = "estimator={kind='momentum'} compressor={kind='random-sparsification',keep=0.25}"
    fix = "compressor={kind='round-robin',keep=0.25} estimator.biased=true"

    (warning,) = before_run(changed(unbiased))

    assert warning.code == "vote-with-sparse-updates"
    assert warning.text.endswith("with estimator.biased = true")
    assert codes(before_run(changed(f"{unbiased} {fix}"))) == []


def test_validated_fedavg_replaces_a_vote_on_fixed_data(tmp_path: Path) -> None:
    validation = tmp_path / "validation.npz"
    images = np.random.default_rng(0).integers(17, size=(300, 8, 8))
    np.savez(validation, features=images, labels=np.arange(300) % 10)
    problem: dict[str, Any] = {"kind": "softmax-regression", "split": "label"}
    tables: dict[str, Any] = {
        "rounds": 40,
        "devices": {"count": 10, "tolerate": 1},
        "problem": problem,
        "local": {"steps": 10, "optimizer": {"kind": "sgd", "learning_rate": 0.1}},
    }
    vote = {"aggregator": {"kind": "majority-vote"}, "step": {"learning_rate": 0.1}}
    fix = {"problem": problem | {"validation": str(validation)}, "preset": "validated-fedavg"}

    (warning,) = before_run(prepare(read_experiment(tables | vote)))

    assert warning.code == "vote-with-fixed-data"
    assert "set problem.validation, and replace [aggregator] with" in warning.text
    assert codes(before_run(prepare(read_experiment(tables | fix)))) == []


def test_states_the_number_of_rounds_that_it_needs() -> None:
    assert (
        "rounds to at least 40"
        in only_notice(before_run(changed("rounds=5")), "too-few-votes").text
    )


def test_an_evaluation_needs_no_votes() -> None:
    assert "too-few-votes" not in codes(before_run(changed("rounds=0")))


def test_refuses_private_data_unless_coding_is_off(tmp_path: Path) -> None:
    file = tmp_path / "test.npz"
    np.savez(file, features=np.eye(4), labels=np.arange(4) % 2)
    private = f"problem={{kind='softmax-regression',data='devices',test='{file}'}}"

    with raises("conflict", "preset.kind"):
        changed(private)

    assert "vote-with-fixed-data" in codes(before_run(changed(f"{private} {UNCODED}")))


def test_refuses_overlap() -> None:
    with raises("conflict", "preset.kind"):
        changed("devices.overlap=true")
