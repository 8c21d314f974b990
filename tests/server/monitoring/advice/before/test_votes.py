"""The preset low-bandwidth after a user has changed some keys: its warnings and its errors."""

import pytest
from support.example_copies import EXAMPLES
from support.expected_errors import raises
from support.notices import codes
from support.simulated_rounds import simulate

from comlad.config.overrides import parse_overrides
from comlad.experiment.files import read_experiment_file
from comlad_server.monitoring.advice.before import before_run
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun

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
        ("aggregator.before=[{kind='arc'}]", "setting-unused", "aggregator.before=[]"),
        (
            "compressor={kind='top-k',keep=0.25}",
            "undefended",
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

    assert warning.code == "undefended"
    assert "round-robin" in warning.text
    assert codes(before_run(changed(f"{unbiased} {fix}"))) == []


def test_refuses_overlap() -> None:
    with raises("conflict", "devices.overlap"):
        changed("devices.overlap=true")
