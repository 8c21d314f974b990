from pathlib import Path

import pytest
from support.run_events import ready, round_event, tracker_after
from support.run_files import RunFiles

from comlad_server.records.device_columns import state_label
from comlad_server.records.events.base import Event
from comlad_server.records.events.defense import CertificateRevoked, DevicesCutOff, StrangerRejected
from comlad_server.records.events.devices import DevicesDisconnected
from comlad_server.records.events.measurements import WaitContinues
from comlad_server.records.events.shutdown import RunFinished, RunStopped
from comlad_server.records.events.startup import RunStarted
from comlad_server.records.events.training import (
    DeadlineMissed,
    RoundExtended,
    RoundStillOpen,
    TrainingContinued,
    TrainingStalled,
)
from comlad_server.records.reader import RunReader, read_summary
from comlad_server.records.status import RunState, RunStatus

STARTED: Event = RunStarted(round=0)
STALLED: Event = TrainingStalled(devices=[0, 2], needed=1, reason="too few")


def gone(*devices: int) -> Event:
    return DevicesDisconnected(devices=list(devices))


@pytest.mark.parametrize(
    ("events", "state"),
    [
        ([], RunState.WAITING),
        ([STARTED], RunState.TRAINING),
        ([STARTED, STALLED], RunState.WAITING),
        ([STARTED, STALLED, TrainingContinued()], RunState.TRAINING),
        ([STARTED, STALLED, round_event(0, 3)], RunState.WAITING),  # an earlier round's record
        ([STARTED, STALLED, RunStopped(reason="SIGTERM", resumable=True)], RunState.STOPPED),
        ([STARTED, RunFinished(directory="out")], RunState.FINISHED),
        ([RunStopped(reason="SIGTERM", resumable=True)], RunState.STOPPED),
        ([RunStopped(reason="diverged", resumable=False)], RunState.FAILED),
    ],
)
def test_knows_the_state_of_the_run(events: list[Event], state: RunState) -> None:
    assert tracker_after(*events).status().state is state


def test_has_a_reason_while_a_round_stays_open() -> None:
    repeated = RoundExtended(round=4, devices=[1], reason="round 4: 2 replies", extensions_left=9)
    tracker = tracker_after(STARTED, repeated, round_event(3, 3))
    tracker.observe(WaitContinues(round=4, unanswered={1}))

    assert tracker.status().reason == "round 4: 2 replies; the round stays open for device 1"
    assert tracker.status().waiting_for == "device 1"

    tracker.observe(round_event(4, 3))

    assert tracker.status().reason == ""


def test_stops_naming_a_device_that_has_replied_after_the_deadline() -> None:
    extended = RoundExtended(
        round=4, devices=[1, 2], reason="round 4: 1 of 3 replied", extensions_left=9
    )

    status = tracker_after(STARTED, extended, WaitContinues(round=4, unanswered={2})).status()

    assert status.waiting_for == "device 2"
    assert status.reason == "too few replies; the round stays open for device 2"


@pytest.mark.parametrize(
    ("devices", "reason"),
    [([2], "round 1: still waiting for device 2 after 30 s"), ([0, 1, 2], "")],
)
def test_names_a_device_that_keeps_computing_after_the_others_have_replied(
    devices: list[int], reason: str
) -> None:
    tracker = tracker_after(STARTED, RoundStillOpen(round=1, seconds=30, devices=devices))

    assert (tracker.status().state, tracker.status().reason) == (RunState.TRAINING, reason)

    tracker.observe(round_event(1, 3))

    assert tracker.status().reason == ""


@pytest.mark.parametrize("computing", [[1, 2], [0, 1, 2]])
def test_names_only_the_devices_that_are_still_computing(computing: list[int]) -> None:
    long_round = RoundStillOpen(round=1, seconds=30, devices=computing)

    status = tracker_after(STARTED, long_round, WaitContinues(round=1, unanswered={2})).status()

    assert status.reason == "round 1: still waiting for device 2 after 30 s"


@pytest.mark.parametrize(
    "wait",
    [
        RoundStillOpen(round=1, seconds=30, devices=[2]),
        RoundExtended(round=1, devices=[2], reason="too few", extensions_left=9),
    ],
)
@pytest.mark.parametrize("later", [WaitContinues(), WaitContinues(round=2, unanswered={2})])
def test_forgets_the_wait_of_a_closed_round_before_it_is_recorded(
    wait: Event, later: Event
) -> None:
    status = tracker_after(STARTED, wait, later).status()

    assert (status.state, status.reason) == (RunState.TRAINING, "")


def test_a_round_stays_overdue_after_a_different_device_has_rejoined() -> None:
    extended = RoundExtended(round=4, devices=[1], reason="too few", extensions_left=9)

    status = tracker_after(STARTED, extended, STALLED, TrainingContinued()).status()

    assert (status.state, status.waiting_for) == (RunState.WAITING, "device 1")


def test_names_the_devices_that_have_not_joined_before_the_start() -> None:
    assert tracker_after(ready(0, 1), gone(0)).status().waiting_for == "devices 0, 2"


def test_has_no_speed_during_a_stall_and_forgets_its_duration() -> None:
    now = 0.0
    tracker = tracker_after(STARTED, round_event(0, 3), STALLED, clock=lambda: now)

    now = 100.0
    status = tracker.status()
    assert (status.waiting_for, status.rounds_per_second) == ("at least 1 of devices 0, 2", None)

    tracker.observe(TrainingContinued())
    now = 100.5
    tracker.observe(round_event(1, 3))
    status = tracker.status()
    assert (status.waiting_for, status.reason, status.rounds_per_second) == ("", "", 2)


def test_a_silent_device_is_not_late() -> None:
    silent = round_event(0, 3, missing=[1, 2], failures={"2": {"reason": "silent"}})

    status = tracker_after(ready(0, 1, 2), silent).status()

    assert [state_label(device) for device in status.devices] == ["online", "late", "silent"]


def test_counts_rejected_and_closed_connections() -> None:
    cut_off = DevicesCutOff(devices=[1], reason="too many stray messages")
    stranger = StrangerRejected(reason="ipv4:10.0.0.9:1: no message")

    status = tracker_after(stranger, cut_off, stranger).status()

    assert (status.faults["stranger"], status.faults["cut_off"]) == (2, 1)
    assert status.devices[1].reason == "too many stray messages"


def test_says_which_devices_have_a_revoked_key() -> None:
    revoked = CertificateRevoked(devices=[1], reason="the key of device 1 was revoked")

    status = tracker_after(ready(0, 1), revoked, gone(1)).status()

    assert [each.reason for each in status.devices] == ["", "the key of device 1 was revoked", ""]


def test_knows_which_devices_are_connected_or_late() -> None:
    late = DeadlineMissed(round=1, devices=[0, 2])

    tracker = tracker_after(ready(0, 1), round_event(0, 3, missing=[2]), late)

    devices = tracker.status().devices
    assert [device.connected for device in devices] == [True, True, False]
    assert [device.late for device in devices] == [True, False, False]
    assert [device.last_round for device in devices] == [0, 0, None]
    assert devices[0].peer == "ipv6:[::1]:4711"

    tracker.observe(gone(0))

    left = tracker.status().devices[0]
    assert (left.connected, left.late, left.peer) == (False, False, "ipv6:[::1]:4711")


def test_measures_the_speed_of_the_last_seconds() -> None:
    now = 0.0
    tracker = tracker_after(STARTED, clock=lambda: now)
    assert tracker.status().rounds_per_second is None

    for number in range(100):
        now += 1.0 if number < 50 else 0.5
        tracker.observe(round_event(number, 3))

    assert tracker.status().rounds_per_second == pytest.approx(2, rel=0.1)
    now += 1000
    assert tracker.status().rounds_per_second == pytest.approx(0, abs=0.1)


def test_restores_the_bytes_of_each_device_of_a_finished_run(tmp_path: Path) -> None:
    run = RunFiles(tmp_path)
    run.add({}, {})
    run.finish()
    tracker = tracker_after()

    summary = read_summary(tmp_path)
    assert summary is not None
    tracker.restore(RunReader(tmp_path).read(), summary)

    status = RunStatus.from_json(tracker.status().to_json())
    assert [device.bytes["up"]["message"] for device in status.devices] == [240] * 3
