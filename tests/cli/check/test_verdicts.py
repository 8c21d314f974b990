"""The verdicts that follow from the observations of a script."""

from functools import partial
from typing import Any

import numpy as np
import pytest

from comlad.rounds.stages.scripts import ScriptResult
from comlad_cli.check.rehearsal import Observations, RestartResult
from comlad_cli.check.tracer import Survival
from comlad_cli.check.verdicts import CheckVerdict, judge
from comlad_device.script.inspection import LoggedWarning, TensorEntry

on_gpu = partial(RestartResult, may_use_gpu=True)


def verdicts(check: str, **facts: Any) -> list[CheckVerdict]:
    facts.setdefault("update", ScriptResult({}, change=np.ones(2)))
    return [verdict for verdict in judge(Observations(**facts)) if verdict.check == check]


@pytest.mark.parametrize(
    ("restart", "status", "named"),
    [
        # An effect counts if it exceeds both 1e-5 and three times the noise (the second argument).
        (RestartResult(0, 0), "ok", "the same updates"),
        (RestartResult(2e-6, 0), "ok", "within 0.0002%"),
        (RestartResult(1e-3, 1e-3), "ok", "within 0.1%"),
        (RestartResult(0, 0, seed_effect=0.5), "failed", "round.seed"),
        (RestartResult(0.4, 0, draws_differently=True, seed_effect=0.5), "failed", "only once"),
        (RestartResult(0.1, 0.1, seed_effect=0.5), "failed", "only once"),
        (RestartResult(1e-3, 1e-3, seed_effect=2e-3), "ok", "within 0.1%"),
        (RestartResult(0.4, 1e-3), "failed", "differ by 40%"),
        (RestartResult(0.097, 1e-7), "failed", "differ by 10%"),
        # If a GPU adds any noise, the effect must also exceed 20%.
        (on_gpu(2e-5, 0), "failed", "differ by 0.002%"),
        (on_gpu(0.21, 1e-7), "failed", "differ by 21%"),
        (on_gpu(0.19, 1e-7), "skipped", "differ by up to 19%"),
        (on_gpu(1e-4, 1e-4, seed_effect=0.05), "skipped", "differ by up to 5%"),
        # A correct script with noisy convolutions has given this result.
        (on_gpu(4e-5, 1e-4, seed_effect=5e-3), "ok", "within 0.004%"),
        (RestartResult(0.4, 0.3), "skipped", "not deterministic"),
        (RestartResult(0.4, 0, draws_differently=True), "skipped", "differ by up to 40%"),
        (None, "skipped", "a later round"),
    ],
)
def test_tells_forgotten_state_from_randomness(
    restart: RestartResult | None, status: str, named: str
) -> None:
    [verdict] = verdicts("restart", restart=restart)

    assert verdict.status == status
    assert named in verdict.text


@pytest.mark.parametrize(
    ("survivals", "status"),
    [
        # A share below 0.7 warns. With a standard error of 0.4, these rounds are inconclusive.
        ([Survival(1, 0.04), Survival(0.5, 0.04)], "warning"),
        ([Survival(0.9, 0.04), Survival(0.5, 0.4)], "ok"),
        ([Survival(1, 0.4)], "skipped"),
        ([], "skipped"),
    ],
)
def test_judges_the_weights_by_the_conclusive_rounds(
    survivals: list[Survival], status: str
) -> None:
    assert verdicts("weights", survivals=survivals)[0].status == status


@pytest.mark.parametrize("update", [None, ScriptResult({}, change=np.zeros(2))])
def test_fails_a_script_that_never_trains(update: ScriptResult | None) -> None:
    assert [verdict.status for verdict in verdicts("updates", update=update)] == ["failed"]


def test_accepts_unchanged_frozen_tensors() -> None:
    tensors = [TensorEntry("base", "frozen", size=4, dtype="float32")]

    [verdict] = verdicts("frozen", tensors=tensors)

    assert verdict.status == "ok"


def test_shows_each_logged_warning_once() -> None:
    warnings = [
        LoggedWarning("update-skipped", f"comlad: device 0, round {t}: NaN") for t in range(3)
    ]
    warnings += [LoggedWarning("update-skipped", f"comlad: 'layer{i}' is odd") for i in range(2)]
    warnings.append(LoggedWarning("frozen-tensors-changed", "comlad: device 0: changed"))

    texts = [verdict.text for verdict in verdicts("log", warnings=warnings)]

    assert texts == ["NaN", "'layer0' is odd"]
    assert verdicts("frozen", warnings=warnings) == [CheckVerdict("frozen", "failed", "changed")]
