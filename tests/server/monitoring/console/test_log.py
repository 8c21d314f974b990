import json
import logging
from collections.abc import Iterable
from typing import Any

import numpy as np
import pytest
from support.run_events import round_event

from comlad.errors import Notice
from comlad.system.printable import printable
from comlad_server.monitoring.console.log import EventLog
from comlad_server.records.events.base import Event, fan_out
from comlad_server.records.events.defense import (
    CertificatesChecked,
    DevicesCutOff,
    ReplyRejected,
    StrangerRejected,
    StrayReply,
)
from comlad_server.records.events.devices import (
    DevicesDisconnected,
    DevicesReady,
    StateLost,
    StateRestored,
)
from comlad_server.records.events.measurements import WaitContinues
from comlad_server.records.events.startup import DevicesAwaited, RunStarted
from comlad_server.records.events.training import (
    DeadlineMissed,
    RoundExtended,
    TrainingContinued,
    TrainingStalled,
    WarningIssued,
)

EVENT: Event = RunStarted(round=0)


@pytest.mark.parametrize(
    ("text", "shown"),
    [("a" * 200, "a" * 200), ("a" * 201, "a" * 199 + "…"), ("\x1b[2Jé\n", "�[2Jé�")],
)
def test_text_of_peers_is_short_and_printable(text: str, shown: str) -> None:
    assert printable(text) == shown


def test_an_observer_that_raises_gets_no_further_events(caplog: pytest.LogCaptureFixture) -> None:
    seen: list[Event] = []

    def fail(event: Event) -> None:
        raise OSError("disk full")

    observe = fan_out([fail, seen.append])
    observe(EVENT)
    observe(EVENT)

    assert seen == [EVENT, EVENT]
    assert len(caplog.records) == 1


def stray(round: int, device: int, reason: str = "too many bytes") -> Event:
    return StrayReply(round=round, device=device, reason=reason)


@pytest.fixture
def lines(caplog: pytest.LogCaptureFixture) -> pytest.LogCaptureFixture:
    caplog.set_level(logging.INFO, "comlad_server")
    return caplog


@pytest.mark.parametrize(
    ("event", "level", "fact"),
    [
        (round_event(3, 2), "INFO", "round 3: loss 0.25"),
        (round_event(3, 2, loss=None), "INFO", "loss nan"),
        (round_event(3, 2, evaluated=False), "INFO", "round 3"),
        (round_event(3, 2, loss=0.0), "INFO", "loss 0"),
        (DevicesReady(devices=[0, 1], peer="p"), "INFO", "devices 0, 1 "),
        (DevicesDisconnected(devices=[1]), "WARNING", "device 1 "),
        (StateRestored(round=3, device=1), "INFO", "device 1"),
        (StateLost(round=3, device=1), "WARNING", "device 1"),
        (DeadlineMissed(round=2, devices=list(range(12))), "WARNING", "8, 9 and 2 more"),
        (DeadlineMissed(round=2, devices=[1], waited_s=61), "WARNING", "no sign of life"),
        (DevicesAwaited(devices=[1]), "WARNING", "device 1"),
        (DevicesAwaited(devices=[0, 1]), "WARNING", "waiting for devices 0, 1"),
        (DevicesCutOff(devices=[1], reason="{x}\x1b[1m"), "WARNING", "{x}�[1m"),
        (ReplyRejected(round=0, device=1, reason="NaN"), "WARNING", "device 1: NaN"),
        (stray(0, 1), "WARNING", "device 1: too many bytes"),
        (
            RoundExtended(round=4, devices=[1], reason="too few", extensions_left=9),
            "WARNING",
            "too few",
        ),
    ],
)
def test_writes_a_line_for_an_event(
    event: Event, level: str, fact: str, lines: pytest.LogCaptureFixture
) -> None:
    EventLog(2).observe(event)

    (record,) = lines.records
    assert record.levelname == level
    assert fact in record.getMessage()
    assert getattr(record, "event") == event.name()  # noqa: B009 - of no LogRecord's type


def test_writes_a_second_line_for_a_skipped_round(lines: pytest.LogCaptureFixture) -> None:
    EventLog(2).observe(round_event(3, 2, skipped="no device replied"))

    assert lines.messages[1] == "round 3 skipped: no device replied"


def test_ignores_an_event_without_a_message(lines: pytest.LogCaptureFixture) -> None:
    EventLog(2).observe(Event())

    assert not lines.records


def test_writes_two_lines_for_many_stray_replies_in_a_round(
    lines: pytest.LogCaptureFixture,
) -> None:
    log = EventLog(2, clock=lambda: 0.0)

    for _ in range(1000):
        log.observe(stray(5, 1))
    log.observe(stray(5, 0))
    log.observe(round_event(5, 2))
    log.observe(stray(6, 1))

    assert [line for line in lines.messages if "stray" in line] == [
        "stray reply of device 1: too many bytes",
        "stray reply of device 0: too many bytes",
        "1000 stray replies of device 1 in round 5",
        "stray reply of device 1: too many bytes",
    ]


def test_writes_one_line_a_second_for_rejected_connections(lines: pytest.LogCaptureFixture) -> None:
    now = 0.0
    log = EventLog(2, lambda: now)

    for _ in range(100):
        log.observe(StrangerRejected(reason="no message"))
    now = 1.0
    log.observe(StrangerRejected(reason="no message"))

    assert [vars(record)["times"] for record in lines.records] == [1, 100]


def test_writes_a_line_a_day_for_certificates_that_expire(lines: pytest.LogCaptureFixture) -> None:
    day = 86400.0
    now = 1.8e9
    log = EventLog(2, date=lambda: now)
    expires = {
        "authority": now + 16 * day,
        "server": now + 3 * day,
        "device-0": now + 3 * day,
        "device-1": now - day,
    }

    for _ in range(24):
        log.observe(CertificatesChecked(expires=expires))
        now += day / 24

    first_day = lines.messages
    assert len(first_day) == 2
    assert "2027-01-14: device-1;" in first_day[0]
    assert "2027-01-18: server, device-0;" in first_day[1]
    assert "device-1; renew them with comlad keys" in first_day[0]
    assert "server, device-0; renew" in first_day[1]

    now += day / 24
    log.observe(CertificatesChecked(expires=expires))

    assert lines.messages[2:] == first_day


def test_has_three_lines_a_minute_on_a_device_that_lags(caplog: pytest.LogCaptureFixture) -> None:
    log = EventLog(2, iter(range(100)).__next__)

    for round in range(61):
        log.observe(stray(round, 1, f"round {round}"))

    assert [vars(record)["round"] for record in caplog.records] == [0, 1, 2, 60]


def test_keeps_the_fix_at_the_end_of_a_long_warning(caplog: pytest.LogCaptureFixture) -> None:
    reason = "device 0 is slow; " * 15 + "raise deadline_s"

    EventLog(1).observe(WarningIssued(Notice("long", reason)))

    assert caplog.messages == [reason]


def test_a_warning_event_turns_numpy_ids_into_json() -> None:
    ids: Any = tuple(np.arange(2))

    event = WarningIssued(Notice("example", "a warning", devices=ids))

    assert json.loads(json.dumps(event.to_json()))["devices"] == [0, 1]
    assert event.message() == Notice("example", "a warning", devices=(0, 1))


def test_a_device_that_keeps_rejoining_neither_floods_the_log_nor_hides_a_stall(
    lines: pytest.LogCaptureFixture,
) -> None:
    log = EventLog(7, clock=lambda: 0.0)

    for _ in range(100):
        log.observe(DevicesDisconnected(devices=[0]))
        log.observe(TrainingStalled(devices=[0], needed=1, reason="too few"))
        log.observe(DevicesReady(devices=[0], peer="host"))
        log.observe(TrainingContinued())
    log.observe(TrainingStalled(devices=[5], needed=1, reason="too few"))

    assert len(lines.messages) == 4 * 3 + 1  # three lines of each kind per minute
    assert lines.messages[-1] == "training cannot continue without device 5: too few"


@pytest.mark.parametrize(("has_ended", "extra_lines"), [(False, 1), (True, 0)])
def test_logs_a_suppressed_stall_once_if_it_lasts(
    lines: pytest.LogCaptureFixture, has_ended: bool, extra_lines: int
) -> None:
    log = EventLog(7, clock=lambda: 0.0)
    for _ in range(3):  # device 0 uses up the limit
        log.observe(TrainingStalled(devices=[0], needed=1, reason="too few"))
        log.observe(TrainingContinued())
    log.observe(TrainingStalled(devices=[0, 5], needed=2, reason="too few"))
    if has_ended:
        log.observe(TrainingContinued())
    lines.clear()

    for _ in range(10):
        log.observe(WaitContinues())

    assert (
        lines.messages == ["training cannot continue without devices 0, 5: too few"] * extra_lines
    )


@pytest.mark.parametrize("devices", [[0] * 9, range(7)])
def test_logs_the_end_of_every_logged_stall(
    lines: pytest.LogCaptureFixture, devices: Iterable[int]
) -> None:
    log = EventLog(7, clock=lambda: 0.0)

    for device in devices:
        log.observe(TrainingStalled(devices=[device], needed=1, reason="too few"))
        log.observe(WaitContinues())
        log.observe(TrainingContinued())

    stalls = lines.messages[::2]
    assert len(stalls) > 3  # more than the limit for one kind of line
    assert lines.messages[1::2] == ["training continues"] * len(stalls)
