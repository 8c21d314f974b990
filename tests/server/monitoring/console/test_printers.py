import json
import logging
import sys

import pytest
from support.run_events import round_event

from comlad_server.monitoring.console.printers import event_printer
from comlad_server.records.events.startup import ServerListening


def test_prints_the_metrics_of_the_last_evaluation(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("comlad_server.monitoring.console.printers._PRINT_INTERVAL_S", 0.0)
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

    event_printer(as_json=False)(ServerListening(address="127.0.0.1:1"))

    assert capsys.readouterr().out == "listening on 127.0.0.1:1\n" * is_printed
