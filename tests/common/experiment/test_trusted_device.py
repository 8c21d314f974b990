"""An aggregator's trusted device is never drawn as an attacker."""

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from support.notices import codes
from support.overrides import with_assignments

import comlad
from comlad.errors import ConfigError
from comlad.experiment.experiment import Experiment
from comlad.experiment.toml_tables import read_experiment, write_experiment
from comlad.rounds.roles import byzantine_devices
from comlad_server.monitoring.advice.before import before_run
from comlad_server.records.reader import saved_devices
from comlad_server.setup.prepare import prepare

pytestmark = pytest.mark.central

TRUSTED = 1
FLTRUST = {"kind": "fltrust", "trusted": TRUSTED}


def tables(aggregator: dict[str, Any], seed: int = 0, **devices: Any) -> dict[str, Any]:
    return {
        "rounds": 2,
        "seed": seed,
        "devices": {"count": 5, "byzantine": 2} | devices,
        "problem": {"kind": "softmax-regression", "split": "iid"},
        "aggregator": aggregator,
        "attack": {"kind": "sign-flip"},
        "step": {"learning_rate": 0.5},
    }


def with_median(seed: int) -> Experiment:
    return read_experiment(tables({"kind": "median"}, seed))


def unlucky_seed() -> int:
    """A seed that draws the trusted device if the aggregator does not trust it."""
    return next(seed for seed in range(100) if TRUSTED in with_median(seed).byzantine)


@pytest.mark.parametrize("kind", ["fltrust", "monna"])
def test_only_the_trusted_device_is_replaced_in_the_draw(kind: str) -> None:
    for seed in range(30):  # two in five seeds draw the trusted device
        attackers = read_experiment(tables({"kind": kind, "trusted": TRUSTED}, seed)).byzantine

        assert len(attackers) == 2
        assert TRUSTED not in attackers
        assert attackers >= with_median(seed).byzantine - {TRUSTED}


def test_every_other_device_attacks_if_the_attackers_are_redrawn() -> None:
    devices = read_experiment(tables(FLTRUST, redraw=True)).devices

    drawn = [byzantine_devices(devices, seed=0, round=round) for round in range(50)]

    assert frozenset().union(*drawn) == {0, 2, 3, 4}


def test_reports_find_the_same_attackers_in_the_saved_tables() -> None:
    seed = unlucky_seed()
    experiment = read_experiment(tables(FLTRUST, seed))

    devices = saved_devices(write_experiment(experiment))

    assert byzantine_devices(devices, seed) == experiment.byzantine


def test_the_device_can_attack_again_with_a_different_aggregator() -> None:
    median = with_median(unlucky_seed())
    fltrust = read_experiment(tables(FLTRUST, median.seed))

    assert replace(fltrust, aggregator=median.aggregator).byzantine == median.byzantine


def test_refuses_a_trusted_device_that_is_listed_as_an_attacker() -> None:
    with pytest.raises(ConfigError, match=r"remove it from devices\.byzantine"):
        read_experiment(tables(FLTRUST, byzantine=[TRUSTED]))


def test_the_trusted_device_is_not_a_key_of_the_devices() -> None:
    with pytest.raises(ConfigError, match="unknown key"):
        read_experiment(tables(FLTRUST, trusted=TRUSTED))


@pytest.mark.parametrize(
    ("changes", "warns"),
    [
        ({"problem.split": "label"}, True),
        ({"problem.split": "iid"}, False),
        ({"problem.split": "label", "coding.load": 2}, False),  # its subsets change every round
    ],
)
def test_warns_if_the_trusted_device_lacks_classes(changes: dict[str, Any], warns: bool) -> None:
    assignments = [f"{key}={value}" for key, value in changes.items()]
    experiment = read_experiment(with_assignments(tables(FLTRUST), assignments))

    assert ("trusted-device-lacks-classes" in codes(before_run(prepare(experiment)))) is warns


def test_following_the_warning_about_classes_raises_the_accuracy() -> None:
    experiment = tables(FLTRUST, count=10, byzantine=3)
    experiment["rounds"] = 40
    experiment["problem"]["split"] = "label"
    (warning,) = before_run(prepare(read_experiment(experiment)))
    fixed = with_assignments(experiment, ["devices.data_copies=[1]", "devices.byzantine=[7,8,9]"])

    before, after = (comlad.run(each, progress=False) for each in (experiment, fixed))

    assert "devices.data_copies" in warning.text
    assert not before_run(prepare(read_experiment(fixed)))
    assert after.metrics["accuracy"] > before.metrics["accuracy"] + 0.1


@pytest.mark.long
@pytest.mark.parametrize("redraw", [False, True])
def test_both_engines_draw_the_same_attackers(redraw: bool) -> None:
    experiment = tables(FLTRUST, unlucky_seed(), redraw=redraw)

    in_process = comlad.run(experiment, progress=False)
    networked = comlad.run(experiment, engine="processes", progress=False)

    assert np.array_equal(in_process.model, networked.model)
