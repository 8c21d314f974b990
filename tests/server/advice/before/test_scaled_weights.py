"""The warning about scaled weights with a robust aggregator, and the failure that it predicts."""

from typing import Any

import pytest
from support.notices import codes
from support.overrides import with_assignments

import comlad
from bench.scaled_weights import CHANGES, EXPERIMENT
from comlad.experiment import read_experiment
from comlad_server.advice import before_run
from comlad_server.setup import prepare

CODE = "scaled-weights-help-attackers"
UNEQUAL: dict[str, Any] = {
    "rounds": 1,
    "devices": {"count": 4, "tolerate": 1},
    "problem": {"kind": "logistic-regression", "weights": "scaled", "sizes": [10, 21, 10, 21]},
    "aggregator": {"kind": "median"},
    "step": {"learning_rate": 0.1},
}


def warns(*assignments: str) -> bool:
    prepared = prepare(read_experiment(with_assignments(UNEQUAL, assignments)))
    return CODE in codes(before_run(prepared))


@pytest.mark.parametrize(
    "assignments",
    [
        (),
        ("aggregator.kind=trimmed-mean",),
        ("aggregator.kind=geometric-median",),
        ("coding.tasks=fixed", "coding.load=2", "problem.sizes=[10,10,21,21]"),
    ],
)
def test_warns_if_a_device_keeps_over_twice_as_many_samples(assignments: tuple[str, ...]) -> None:
    assert warns(*assignments)


@pytest.mark.parametrize(
    "assignments",
    [
        ("problem.weights=equal",),
        ("problem.sizes=[10,20,10,20]",),
        ("coding.tasks=redrawn",),
        ("coding.tasks=rotating",),
        ("coding.tasks=fixed", "coding.load=2"),  # every device has 31 samples
        ("coding.kind=draco-cyclic", "coding.load=3", "aggregator.kind=mean"),
        ("aggregator.kind=mean",),
        ("devices.tolerate=0",),
        ("rounds=0",),
    ],
)
def test_is_silent_if_one_condition_is_missing(assignments: tuple[str, ...]) -> None:
    assert not warns(*assignments)


@pytest.mark.long
@pytest.mark.parametrize("row", CHANGES)
def test_ipm_raises_the_loss_only_in_the_row_with_the_warning(
    row: str, caplog: pytest.LogCaptureFixture
) -> None:
    changes = CHANGES[row]

    run = comlad.run(EXPERIMENT, {**changes, "rounds": 50}, progress=False)

    has_risen = run.metrics["loss"] > run.summary["initial"]["loss"]
    assert has_risen == (CODE in codes(caplog)) == (not changes)
