"""[devices] too_few = "wait", from the start of a run to its final model."""

import math
from itertools import pairwise
from typing import Any

import pytest
from support.coordinator_driver import DAY_S, Driver

from comlad_server.coordinator import inputs, outputs
from comlad_server.coordinator._reminders import Reminders

pytestmark = pytest.mark.central

_HOUR_S = 3600

NEEDS_DEVICE_2 = pytest.mark.parametrize(
    "settings",
    [{"quorum": 3}, {"always_await": [2]}, {"always_await": [2], "quorum": 2, "deadline_s": 5.0}],
    ids=str,
)


def paused_round(**settings: Any) -> Driver:
    """A round of three devices, which device 2 has left."""
    driver = Driver(3, too_few="wait", **settings).open()
    driver.reply(0, 1)
    driver.leave(2)
    return driver


@pytest.mark.long
@NEEDS_DEVICE_2
def test_a_round_waits_for_days_and_then_counts_everybody(settings: dict[str, Any]) -> None:
    driver = paused_round(**settings)

    assert driver.wait(2 * DAY_S) is None
    driver.join(2)
    driver.reply(2)

    assert driver.proceeds_at(0) == 2 * DAY_S
    assert driver.tally().devices == (0, 1, 2)


def test_reminders_double_their_interval_up_to_an_hour() -> None:
    reminders = Reminders()

    def passing_minutes(notice: outputs.Notice, minutes: range) -> list[int]:
        return [minute for minute in minutes if reminders.filter([notice], 60 * minute)]

    assert passing_minutes(outputs.DevicesAwaited([1]), range(200)) == [
        0,
        1,
        3,
        7,
        15,
        31,
        63,
        123,
        183,
    ]
    assert passing_minutes(outputs.DevicesAwaited([2]), range(200, 205)) == [200, 201, 203]
    assert passing_minutes(outputs.FinalModelPending([2]), range(205, 207)) == [205, 206]


def test_a_round_is_paused_until_it_has_enough_updates() -> None:
    driver = Driver(3, too_few="wait", quorum=3, connected=range(2))
    pauses = [driver.coordinator.pause]
    driver.now = 100
    driver.open().reply(0, 1)
    assert driver.wait(10) is None
    pauses.append(driver.coordinator.pause)
    assert driver.wait(1000) is None

    driver.join(2)
    driver.reply(2)
    driver.wait(0)
    pauses.append(driver.coordinator.pause)

    reason = "2 of 3 devices replied, but the quorum is 3"
    assert pauses == [None, outputs.RoundPaused(0, [2], reason, seconds=10), None]


@pytest.mark.parametrize("absent", [(), (0, 1)], ids=["others stay", "all leave"])
def test_names_the_absent_device_about_once_an_hour(absent: tuple[int, ...]) -> None:
    driver = paused_round(quorum=3)
    driver.leave(*absent)
    first = len(driver.log)

    driver.wait(4 * _HOUR_S)

    notices = driver.log[first:]
    gaps_s = [later[0] - earlier[0] for earlier, later in pairwise(notices)]
    assert len(notices) < 15  # the first hour has seven
    assert max(gaps_s) <= 3660
    assert all(2 in getattr(notice, "devices", ()) for _, notice in notices)


def test_a_notice_follows_a_change_of_the_missing_devices() -> None:
    driver = Driver(3, too_few="wait", quorum=3).open()
    driver.reply(0)
    driver.leave(1, 2)
    driver.wait(_HOUR_S)

    driver.join(1)
    driver.reply(1)
    driver.wait(60)

    assert [notice.devices for notice in driver.actions(outputs.RoundPaused)][-2:] == [[1, 2], [2]]


def test_a_skip_at_one_device_does_not_use_up_the_round_of_an_absent_device() -> None:
    driver = Driver(3, too_few="wait", always_await=[2]).open()
    driver.leave(2)
    driver.reply(0)
    driver.decline(1)

    assert driver.wait(_HOUR_S) is None
    driver.join(2)
    driver.reply(2)
    driver.wait(0)

    assert driver.tally().devices == (0, 2)


def test_waits_for_the_restart_of_a_script_whose_device_has_sent_an_empty_reply() -> None:
    driver = Driver(3, too_few="wait", always_await=[2]).open()
    driver.reply(0, 1)
    driver.handle(inputs.ReplyEnded([(2,)]))
    driver.leave(2)

    assert driver.wait(_HOUR_S) is None
    driver.join(2)
    driver.reply(2)
    driver.wait(0)

    assert driver.tally().devices == (0, 1, 2)


def test_stops_if_no_device_is_left_to_wait_for() -> None:
    driver = Driver(3, too_few="wait", quorum=3).open()
    driver.reply(0, 1)
    driver.reject(2)

    assert "the quorum is 3" in str(driver.error().error)


def test_the_absence_of_an_awaited_device_does_not_change_the_draw() -> None:
    present, absent = (Driver(4, too_few="wait", always_await=[2], per_round=2) for _ in range(2))
    absent.leave(2)

    draws = [
        [driver.coordinator.open(round).participants or () for round in range(10)]
        for driver in (present, absent)
    ]

    assert draws[0] == draws[1]
    assert any(2 in draw for draw in draws[0])


@NEEDS_DEVICE_2
def test_a_first_start_waits_for_the_device(settings: dict[str, Any]) -> None:
    driver = Driver(3, connected=[0, 1], too_few="wait", **settings)

    assert driver.wait(_HOUR_S) is None
    assert 0 < len(driver.actions(outputs.DevicesAwaited)) < 10
    driver.join(2)

    assert driver.proceeds_at(0) == _HOUR_S


@pytest.mark.parametrize(
    "settings", [{"quorum": 3}, {"quorum": 2, "always_await": [0]}, {"always_await": [2]}], ids=str
)
def test_a_first_start_says_what_it_waits_for(settings: dict[str, Any]) -> None:
    driver = Driver(3, connected=[0], too_few="wait", **settings)

    driver.wait(10)

    assert driver.actions(outputs.DevicesAwaited)[0].devices == [1, 2]


def test_a_first_start_needs_the_device_for_ten_seconds_without_interruption() -> None:
    driver = Driver(3, connected=[2], too_few="wait", always_await=[2], quorum=1)
    driver.wait(8)
    driver.leave(2)
    driver.wait(1)

    driver.join(2)

    assert driver.proceeds_at() == 9 + 10


def test_the_devices_of_a_resumed_run_need_not_be_connected_together() -> None:
    driver = Driver(2, connected=[0], was_absent=set(), too_few="wait", quorum=2)

    assert driver.proceeds_at() == 0
    driver.open().reply(0)
    driver.leave(0)
    assert driver.wait(_HOUR_S) is None
    driver.join(1)
    driver.reply(1)

    assert driver.proceeds_at(0) == _HOUR_S
    assert driver.tally().devices == (0, 1)


def final_wait(**settings: Any) -> Driver:
    """The wait for the final model, which device 2 has asked for before it left."""
    driver = Driver(3, too_few="wait", **settings)
    driver.handle(inputs.DevicesJoined((2,), wants_model=True))
    driver.leave(2)
    driver.handle(inputs.Published())
    return driver


@NEEDS_DEVICE_2
def test_the_final_model_waits_for_the_device(settings: dict[str, Any]) -> None:
    driver = final_wait(**settings)

    assert driver.proceeds_at(_HOUR_S) == math.inf
    assert len(driver.actions(outputs.FinalModelPending)) < 10
    driver.handle(inputs.Confirmed((2,)))

    assert driver.proceeds_at(0) == _HOUR_S


def test_the_final_model_does_not_wait_for_a_revoked_device() -> None:
    driver = final_wait(quorum=3)

    driver.handle(inputs.CertificateRevoked(2, "stolen"))

    # Only the 5 s that any device has to reconnect remain.
    assert driver.proceeds_at() == 5


@pytest.mark.parametrize(
    ("settings", "is_awaited"),
    [
        ({"tolerate": 0}, True),
        ({"tolerate": 1, "wait_budget": 1.0}, False),
        ({"tolerate": 1, "wait_budget": 1.0, "always_await": [4]}, True),
    ],
    ids=str,
)
def test_a_much_slower_device_is_awaited_or_reported(
    settings: dict[str, Any], is_awaited: bool
) -> None:
    driver = Driver(5, too_few="wait", **settings)

    driver.play([1, 1, 1, 1, 90])

    assert (4 in driver.cohort.accepted) == is_awaited
    assert driver.cohort.left_out == (set() if is_awaited else {4})
