import json
import logging
import sys
from typing import Any

import numpy as np
import pytest
from support.run_events import Event, round_event

from comlad.errors import Notice
from comlad.system.printable import printable
from comlad_server import events
from comlad_server.events import EventLog, event_printer, fan_out

EVENT: Event = {"event": "started", "round": 0}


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


def test_prints_the_metrics_of_the_last_evaluation(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(events, "_PRINT_INTERVAL_S", 0.0)
    observe = event_printer(as_json=True)

    for event in (round_event(0, 2, accuracy=0.5), round_event(1, 2, evaluated=False)):
        observe(event)

    printed = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert printed == [
        {"event": "round", "round": round, "loss": 1.0, "accuracy": 0.5} for round in range(2)
    ]


@pytest.mark.parametrize(
    ("terminals", "level", "is_printed"),
    [
        (["stdout", "stderr"], logging.INFO, False),
        (["stdout", "stderr"], logging.WARNING, True),
        (["stdout"], logging.INFO, True),
        (["stderr"], logging.INFO, True),
    ],
)
def test_does_not_repeat_a_line_that_the_log_shows_on_the_terminal(
    terminals: list[str],
    level: int,
    is_printed: bool,
    *,
    capsys: pytest.CaptureFixture[str],
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name in terminals:
        monkeypatch.setattr(getattr(sys, name), "isatty", lambda: True)
    caplog.set_level(level)

    event_printer(as_json=False)({"event": "listening", "address": "127.0.0.1:1"})

    assert capsys.readouterr().out == "listening on 127.0.0.1:1\n" * is_printed


def stray(round: int, device: int, reason: str = "too many bytes") -> Event:
    return {"event": "stray", "round": round, "device": device, "reason": reason}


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
        ({"event": "ready", "devices": [0, 1], "peer": "p"}, "INFO", "devices 0, 1 "),
        ({"event": "gone", "devices": [1]}, "WARNING", "device 1 "),
        ({"event": "recovered", "round": 3, "device": 1}, "INFO", "device 1"),
        ({"event": "lost_state", "round": 3, "device": 1}, "WARNING", "device 1"),
        ({"event": "late", "round": 2, "devices": list(range(12))}, "WARNING", "8, 9 and 2 more"),
        ({"event": "late", "round": 2, "devices": [1], "waited_s": 61}, "WARNING", "no progress"),
        ({"event": "waiting", "devices": [1]}, "WARNING", "device 1"),
        ({"event": "waiting", "devices": [0, 1]}, "WARNING", "no device"),
        ({"event": "cut_off", "devices": [1], "reason": "{x}\x1b[1m"}, "WARNING", "{x}�[1m"),
        (stray(0, 1, "NaN") | {"event": "rejected"}, "WARNING", "device 1: NaN"),
        (stray(0, 1), "WARNING", "device 1: too many bytes"),
        ({"event": "repeated", "round": 4, "reason": "too few", "left": 9}, "WARNING", "too few"),
    ],
)
def test_writes_a_line_for_an_event(
    event: Event, level: str, fact: str, lines: pytest.LogCaptureFixture
) -> None:
    EventLog(2).observe(event)

    (record,) = lines.records
    assert record.levelname == level
    assert fact in record.getMessage()
    assert getattr(record, "event") == event["event"]  # noqa: B009 - of no LogRecord's type


def test_writes_a_second_line_for_a_skipped_round(lines: pytest.LogCaptureFixture) -> None:
    EventLog(2).observe(round_event(3, 2, skipped="no device replied"))

    assert lines.messages[1] == "round 3 skipped: no device replied"


def test_ignores_unknown_events(lines: pytest.LogCaptureFixture) -> None:
    EventLog(2).observe({"event": "invented"})

    assert not lines.records


def test_writes_two_lines_for_many_stray_replies_in_a_round(
    lines: pytest.LogCaptureFixture,
) -> None:
    log = EventLog(2)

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
        log.observe({"event": "stranger", "reason": "no message"})
    now = 1.0
    log.observe({"event": "stranger", "reason": "no message"})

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
        log.observe({"event": "certificates", "expires": expires})
        now += day / 24

    first_day = lines.messages
    assert len(first_day) == 2
    assert "2027-01-14: device-1;" in first_day[0]
    assert "2027-01-18: server, device-0;" in first_day[1]
    assert "device-1; renew devices with comlad keys DIR --invite" in first_day[0]
    assert "renew server with comlad keys DIR --renew or --sign, and devices" in first_day[1]

    now += day / 24
    log.observe({"event": "certificates", "expires": expires})

    assert lines.messages[2:] == first_day


def test_has_three_lines_a_minute_on_a_device_that_lags(caplog: pytest.LogCaptureFixture) -> None:
    log = EventLog(2, iter(range(100)).__next__)

    for round in range(61):
        log.observe(stray(round, 1, f"round {round}"))

    assert [vars(record)["round"] for record in caplog.records] == [0, 1, 2, 60]


def test_keeps_the_fix_at_the_end_of_a_long_warning(caplog: pytest.LogCaptureFixture) -> None:
    reason = "device 0 is slow; " * 15 + "raise deadline_s"

    EventLog(1).observe({"event": "warning", "code": "long", "reason": reason})

    assert caplog.messages == [reason]


def test_a_warning_event_turns_numpy_ids_into_json() -> None:
    ids: Any = tuple(np.arange(2))

    event = events.warning_event(Notice("example", "a warning", devices=ids))

    assert json.loads(json.dumps(event))["devices"] == [0, 1]
    assert events.event_notice(event) == Notice("example", "a warning", devices=(0, 1))
