"""The default of [devices] wait_budget, and the keys that it has replaced."""

from typing import Any

import pytest
from support.expected_errors import raises
from support.samples import tables

from comlad.experiment.experiment import Experiment
from comlad.experiment.toml_tables import read_experiment, write_experiment

EXTERNAL = {"devices": {"count": 5, "byzantine": [3]}, "attack": {"command": ["./attacker"]}}


def experiment(*assignments: str, **changes: Any) -> Experiment:
    """Five devices with f = 1, each of which keeps its own data."""
    return read_experiment(tables(*assignments, **{"coding": None, **changes}))


@pytest.mark.parametrize(
    ("assignments", "budget"),
    [
        ([], 9),
        (["coding.load=2"], 1),
        (["coding.tasks='rotating'"], 1),
        (["audit={}"], 1),  # the other devices take over the subset of a silent device
        (["audit.reassign=false"], 9),
        (["devices.byzantine=0", "devices.tolerate=1"], 9),
    ],
    ids=str,
)
def test_is_one_with_shared_data_and_nine_otherwise(assignments: list[str], budget: float) -> None:
    devices = experiment(*assignments).with_default_wait_budget().devices

    assert devices.wait_budget == budget
    assert not devices.exempt_from_budget


@pytest.mark.parametrize("assignment", ["devices.byzantine=0", "devices.tolerate=0"])
def test_has_no_default_if_f_is_zero(assignment: str) -> None:
    assert experiment(assignment).with_default_wait_budget().devices.wait_budget is None


@pytest.mark.parametrize("budget", [0.0, 2.5])
@pytest.mark.parametrize("is_local", [False, True])
def test_keeps_an_explicit_value_for_all_devices(budget: float, is_local: bool) -> None:
    explicit = experiment(f"devices.wait_budget={budget}", **EXTERNAL)

    devices = explicit.with_default_wait_budget(is_local=is_local).devices

    assert devices.wait_budget == budget
    assert not devices.exempt_from_budget


def test_has_no_default_in_a_local_run() -> None:
    assert experiment().with_default_wait_budget(is_local=True).devices.wait_budget is None


@pytest.mark.parametrize(("is_local", "exempt"), [(True, {0, 1, 2, 4}), (False, set())])
def test_applies_only_to_the_external_attackers_of_a_local_run(
    is_local: bool, exempt: set[int]
) -> None:
    devices = experiment(**EXTERNAL).with_default_wait_budget(is_local=is_local).devices

    assert devices.wait_budget == 9
    assert devices.exempt_from_budget == exempt


def test_a_local_rerun_of_the_saved_settings_still_awaits_its_own_processes() -> None:
    first = experiment(**EXTERNAL).with_default_wait_budget(is_local=True)

    rerun = read_experiment(write_experiment(first)).with_default_wait_budget(is_local=True)

    assert rerun.devices == first.devices


def test_saves_the_default_for_remote_devices() -> None:
    filled_in = experiment(**EXTERNAL).with_default_wait_budget()

    assert read_experiment(write_experiment(filled_in)).devices.wait_budget == 9


@pytest.mark.parametrize(
    ("key", "successor"),
    [("min_bytes_per_s", "wait_budget"), ("final_wait_s", "wait_budget"), ("repeats", "too_few")],
)
def test_names_the_successor_of_a_removed_key(key: str, successor: str) -> None:
    with raises("removed", f"devices.{key}") as caught:
        experiment(f"devices.{key}=10")

    assert successor in str(caught.value)
