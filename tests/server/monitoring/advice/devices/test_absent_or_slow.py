"""A device that was gone is not reported as left out, and a slow device keeps its facts."""

from typing import Any

import pytest
from support.coordinator_driver import Driver
from support.notices import codes
from support.run_events import round_event
from support.samples import tables

from comlad.errors import Notice
from comlad.experiment.toml_tables import read_experiment
from comlad.rounds.device_settings import Devices
from comlad_server.monitoring.advice.after.unused_updates import straggler_warnings
from comlad_server.monitoring.advice.devices import check_devices
from comlad_server.monitoring.advice.left_out import LeftOutDevices
from comlad_server.records.device_review import DeviceReview
from comlad_server.records.totals import Totals
from comlad_server.setup.prepare import prepare

Line = dict[str, Any]
DEVICES = Devices(4, wait_budget=1.0)
LEFT_OUT: Line = {"missing": [2], "left_out": [2]}


def gone(reason: str) -> Line:
    return {"missing": [2], "failures": {"2": {"reason": reason}}}


def totals_of(lines: list[Line]) -> Totals:
    totals = Totals(4)
    for number, line in enumerate(lines):
        totals.add(round_event(number, 4, **line).record)
    return totals


def closing_warnings(lines: list[Line]) -> list[Notice]:
    """The warnings after a run of four honest devices."""
    totals = totals_of(lines)
    experiment = read_experiment(tables(devices={"count": 4}, attack=None, aggregator=None))
    return [
        *straggler_warnings(prepare(experiment), totals),
        *check_devices(DeviceReview(totals, DEVICES, seed=0)).warnings,
    ]


@pytest.mark.parametrize(
    ("lines", "failure"),
    [
        ([gone("disconnected")] * 9, "disconnected in round 1"),
        # After a link is cut, the device looks slow, then silent, and then disconnected.
        ([*[LEFT_OUT] * 8, gone("silent") | LEFT_OUT], "silent in round 9"),
        ([LEFT_OUT, gone("silent"), *[gone("disconnected")] * 7], "silent in round 2"),
    ],
)
def test_does_not_call_a_lost_device_slow(lines: list[Line], failure: str) -> None:
    warnings = closing_warnings([{}, *lines])

    assert codes(warnings) == ["devices-mostly-absent", "last-rounds-lack-devices"]
    assert warnings[0].text.startswith("device 2 contributed to at most 1 of 10 rounds")
    assert warnings[1].text.endswith(f"device 2 last counted in round 0 ({failure})")


@pytest.mark.parametrize("line", [LEFT_OUT, gone("silent")], ids=["slow", "silent"])
def test_points_a_device_that_loses_every_update_to_keepalive(line: Line) -> None:
    """Behind a NAT with a short timeout, a device looks slow or silent in every round."""
    warnings = closing_warnings([line] * 10)

    assert "--keepalive" in warnings[0].text


def test_a_short_outage_leaves_no_warning() -> None:
    assert closing_warnings([{}, {}, LEFT_OUT, gone("silent"), {}]) == []


@pytest.mark.parametrize("reason", ["disconnected", "silent"])
def test_a_slow_device_that_is_lost_later_keeps_its_earlier_rounds(reason: str) -> None:
    warnings = closing_warnings([LEFT_OUT, LEFT_OUT, {}, {}, gone(reason)])

    assert codes(warnings) == ["devices-left-out", "last-rounds-lack-devices"]
    assert warnings[0].text.startswith("up to 2 of 5 rounds did not wait for device 2")


def test_does_not_log_that_a_round_has_left_out_a_silent_device() -> None:
    advice = LeftOutDevices(attackers=set())

    assert not advice.new_warnings(round_event(0, 4, **gone("silent") | LEFT_OUT).record)
    assert advice.new_warnings(round_event(1, 4, **LEFT_OUT).record)


def test_blames_the_delay_of_a_run_only_on_slow_devices() -> None:
    driver = Driver(7, tolerate=2)
    driver.play([1, 1, float("inf"), 30, 1, 1, 1])
    lost = totals_of([{}, gone("silent")]).by_device.disconnected

    delay = driver.coordinator.delays(ignored=lost)

    assert delay is not None
    assert (delay.devices, delay.seconds) == ([3], 29)  # after the other replies, at 1 s


def test_counts_the_delay_of_a_device_that_has_returned() -> None:
    """Otherwise, an attacker could hide its delays by missing a single round."""
    driver = Driver(7, tolerate=2)
    driver.play([1, 1, 30, 1, 1, 1, 1])
    totals = totals_of([gone("silent"), {}])

    delay = driver.coordinator.delays(ignored=totals.by_device.disconnected)

    assert delay is not None
    assert (delay.devices, delay.seconds) == ([2], 29)
