import logging

import pytest
from msgspec import structs
from support.notices import codes, notices_in, only_notice

from comlad.errors import Notice
from comlad_deploy.waits import WaitLog
from comlad_server.records.events.base import Event
from comlad_server.records.events.defense import SearchStarted
from comlad_server.records.events.shutdown import FinalModelPending
from comlad_server.records.events.startup import DevicesAwaited
from comlad_server.records.events.training import (
    DeadlineMissed,
    RoundExtended,
    RoundPaused,
    RoundProgress,
    RoundStillOpen,
    TrainingStalled,
    WarningIssued,
)

REASON = "round 2: 2 updates are too few"


def extended(round: int = 2, device: int = 3) -> Event:
    return RoundExtended(round=round, devices=[device], reason=REASON, extensions_left=1)


def long_round(round: int, seconds: float, devices: tuple[int, ...] = (3,)) -> Event:
    return RoundStillOpen(round=round, devices=list(devices), seconds=seconds)


def times_of_warnings(events: list[tuple[int, Event]], log: pytest.LogCaptureFixture) -> list[int]:
    waits = WaitLog(participants=4)
    times = []
    for now, event in events:
        count = len(log.records)
        waits.observe(event, now)
        times += [now] * (len(log.records) - count)
    return times


@pytest.mark.parametrize(
    ("event", "code", "detail"),
    [
        (extended(), "round-paused", REASON),
        (RoundPaused(round=2, devices=[3], reason=REASON, seconds=5), "round-paused", REASON),
        (TrainingStalled(devices=[3], needed=1, reason=REASON), "round-paused", REASON),
        (DevicesAwaited(devices=[3]), "waiting-for-devices", "to connect"),
        (long_round(2, 30), "waiting-for-devices", "30 s"),
        (DeadlineMissed(round=2, devices=[3], waited_s=61), "deadline-missed", "always_await"),
        (SearchStarted(devices=[3]), "rollback", "recomputing"),
        (
            WarningIssued(Notice("devices-delay-run", "x", (3,))),
            "devices-delay-run",
            "x",
        ),
    ],
)
def test_explains_each_kind_of_wait(
    event: Event, code: str, detail: str, caplog: pytest.LogCaptureFixture
) -> None:
    WaitLog(participants=4).observe(event, now=0)

    notice = only_notice(caplog, code)
    assert notice.devices == (3,)
    assert detail in notice.text


@pytest.mark.parametrize(
    "event",
    [
        DeadlineMissed(round=2, devices=[3]),  # the configured deadline has ended the wait
        WarningIssued(Notice("devices-ignored", "the summary repeats this")),
        long_round(2, 30, devices=(0, 1, 2, 3)),
    ],
)
def test_ignores_other_events(event: Event, caplog: pytest.LogCaptureFixture) -> None:
    WaitLog(participants=4).observe(event, now=0)

    assert codes(caplog) == []


def test_does_not_repeat_a_server_log_that_is_shown(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)

    WaitLog(participants=4).observe(extended(), now=0)

    assert codes(caplog) == []


def test_reminds_of_one_wait_at_doubling_intervals(caplog: pytest.LogCaptureFixture) -> None:
    events = [(now, extended()) for now in range(0, 840, 2)]

    assert times_of_warnings(events, caplog) == [0, 60, 180, 420]
    assert [vars(record)["is_reminder"] for record in caplog.records] == [False, True, True, True]


def test_changing_rounds_and_devices_cannot_flood(caplog: pytest.LogCaptureFixture) -> None:
    events = []
    for now in range(200):
        events += [(now, extended(round=now, device=now % 4)), (now, RoundProgress(now))]

    assert times_of_warnings(events, caplog) == [0, 60, 120, 180]


def test_reports_a_hang_but_not_every_long_round(caplog: pytest.LogCaptureFixture) -> None:
    # Ten rounds take 70 s each, and the next one never ends.
    events = [(70 * round + s, long_round(round, s)) for round in range(10) for s in (30, 60)]
    events += [(700 + s, long_round(10, s)) for s in range(30, 300, 30)]

    assert times_of_warnings(events, caplog) == [30, 60, 700 + 120, 700 + 240]


def test_escapes_control_characters(caplog: pytest.LogCaptureFixture) -> None:
    WaitLog(participants=4).observe(structs.replace(extended(), reason="a\x1b[2J\nb"), now=0)

    assert notices_in(caplog)[0].text.isprintable()


def test_the_final_model_is_mentioned_only_if_its_delivery_lasts(
    caplog: pytest.LogCaptureFixture,
) -> None:
    delivering = FinalModelPending(devices=[3])

    times = times_of_warnings([(0, delivering), (30, delivering)], caplog)

    assert times == [30]
    assert codes(notices_in(caplog)) == ["final-model-unconfirmed"]
