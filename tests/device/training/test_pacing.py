"""A device process paces its local steps by its own clock."""

import time
from itertools import count
from pathlib import Path

import pytest
from support.overrides import with_assignments
from support.samples import first_plan, small

from comlad.errors import ConfigError
from comlad.experiment.toml_tables import read_experiment
from comlad.rounds.device import device_messages
from comlad.wire.diagnostics import Utilization, parse_utilization
from comlad_deploy.local import LocalDevices, check_can_run
from comlad_device.training.pacing import Slowdown, UtilizationMeter, within_budget
from comlad_server.setup.prepare import prepare

BASE = {"rounds": 1, "devices": {"count": 2}, "problem": {"kind": "linear-regression"}}
OPTIMIZER = 'local.optimizer={kind="sgd", learning_rate=0.01}'


@pytest.mark.parametrize(
    ("settings", "devices", "steps"),
    [
        (["local.budget_s=99"], 2, 0),
        (["local.budget_s=0.1"], 1, 1),
        (["local.budget_s=6.5"], 1, 6),
        (["local.budget_s=6.5"], 2, 3),
        (["local.budget_s=6.5", "coding.load=3"], 1, 2),
        (["local.budget_s=6.5", "coding.load=3", OPTIMIZER], 2, 3),
    ],
)
def test_shares_the_budget_among_devices_and_subsets(
    settings: list[str], devices: int, steps: int
) -> None:
    prepared = small("devices.byzantine=0", "coding.load=1", "local.steps=8", *settings)
    group = prepared.device_group().select_slots(range(devices))
    assignment = first_plan(prepared).assignment_for(group.devices)
    clock = count().__next__  # it is read once per step, which therefore takes one second

    timed, _ = device_messages(group, within_budget(assignment, group.method.local, 8, clock), {})

    fixed, _ = device_messages(group, assignment.with_steps([steps] * devices, 8), {})
    assert [each and (each.steps, bytes(each.value_bytes)) for each in timed] == [
        each and (steps, bytes(each.value_bytes)) for each in fixed
    ]


def arguments(*assignments: str) -> list[tuple[str, ...]]:
    tables = with_assignments(BASE, ["step.learning_rate=1e-6", *assignments])
    prepared = prepare(read_experiment(tables))
    check_can_run(prepared)
    devices = LocalDevices(prepared, Path())
    return [devices.launch([device], server="127.0.0.1:1").command for device in (0, 1)]


@pytest.mark.parametrize(("seconds", "expected"), [(1.0, [5.0]), (7.0, [])])
def test_sleeps_for_the_rest_of_the_time(
    seconds: float, expected: list[float], monkeypatch: pytest.MonkeyPatch
) -> None:
    times = iter([0.0, seconds])
    slept = list[float]()
    with monkeypatch.context() as patch:
        patch.setattr(time, "monotonic", lambda: next(times))
        patch.setattr(time, "sleep", slept.append)

        with Slowdown(2.0).computing(steps=3):
            pass

    assert slept == expected


def test_each_process_gets_its_time_for_a_local_step() -> None:
    first, second = arguments("network.compute_s=[0, 0.25]", "coding.load=2")

    assert not any(word.startswith("--step") for word in first)
    assert "--step-seconds=0.5" in second


@pytest.mark.parametrize("setting", ['attackers="first"', "absences=[{from_s=1, for_s=1}]"])
def test_refuses_keys_that_only_a_simulation_can_follow(setting: str) -> None:
    with pytest.raises(ConfigError) as error:
        arguments(f"network.{setting}")

    assert error.value.key == "network." + setting.partition("=")[0]
    assert error.value.code == "conflict"


def test_reports_fast_rounds_together(monkeypatch: pytest.MonkeyPatch) -> None:
    """A device reports its computing time at most once per second, from its second reply on."""
    meter = UtilizationMeter()
    reports = []
    for now, seconds in [(50.0, 9.0), (50.5, 0.25), (51.0, 0.5), (55.0, 1.0)]:
        with monkeypatch.context() as patch:
            patch.setattr(time, "monotonic", lambda now=now: now)
            message = meter.reply_computed(seconds)
        reports.append(parse_utilization(message) if message else None)

    assert reports == [None, None, Utilization(0.75, 1.0), Utilization(1.0, 4.0)]
