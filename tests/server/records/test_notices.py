import json
import logging
from pathlib import Path

import pytest
from pythonjsonlogger.json import JsonFormatter
from support.notices import codes, notices_in, only_notice

import comlad
from comlad.errors import Notice
from comlad_server.monitoring.console.log import EventLog
from comlad_server.records.events.devices import StateLost
from comlad_server.records.events.training import WarningIssued
from comlad_server.records.json_values import from_json_values, to_json_values
from comlad_server.records.notices import RunNotices
from comlad_server.storage.run_file import StartupReport

SLOW = Notice("slow", "device 3 is slow: 100% of {rounds}", devices=(3,))
FULL = Notice("full", "the disk is full")
# The undefended mean gets a warning at the start, and the rising loss gets one at the end.
ATTACKED = {
    "rounds": 2,
    "devices": {"count": 5, "byzantine": 1},
    "problem": {"kind": "linear-regression"},
    "aggregator": {"kind": "mean"},
    "attack": {"kind": "sign-flip", "factor": -50.0},
    "step": {"learning_rate": 1e-6},
}


def test_repeats_incidents_but_not_conditions() -> None:
    published: list[Notice] = []
    notices = RunNotices(published.append)

    notices.report([SLOW, SLOW])
    notices.report_once([FULL])
    notices.report_once([SLOW, FULL])

    assert published == [SLOW, SLOW, FULL, SLOW]


def test_a_result_file_has_the_sentences_and_the_codes() -> None:
    table = json.loads(json.dumps(to_json_values(StartupReport(1, notices=(SLOW, FULL)))))

    assert table["warnings"] == [SLOW.text, FULL.text]
    assert from_json_values(table, StartupReport).notices == (SLOW, FULL)


def test_the_json_log_has_the_code_and_the_devices(caplog: pytest.LogCaptureFixture) -> None:
    log = EventLog(4)

    with caplog.at_level(logging.WARNING):
        log.observe(WarningIssued(SLOW))
        log.observe(StateLost(round=1, device=2))

    slow, lost = (json.loads(JsonFormatter().format(record)) for record in caplog.records)
    assert notices_in(caplog)[0] == SLOW
    assert (slow["event"], slow["code"], slow["devices"]) == ("warning", "slow", [3])
    assert (lost["event"], lost["code"], lost["devices"]) == (
        "lost_state",
        "device-state-lost",
        [2],
    )


def test_the_log_the_files_and_the_result_have_the_same_codes(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    run = comlad.run(ATTACKED, out=tmp_path, progress=False)

    start = json.loads((tmp_path / "run.json").read_text("utf-8"))
    assert codes(caplog) == codes(run.notices)
    assert codes(caplog)[:2] == ["undefended", "worse-than-at-start"]
    assert start["warnings"] == [only_notice(start, "undefended").text]
    assert run.summary["warnings"][0] == only_notice(run.summary, "worse-than-at-start").text


def test_computes_the_start_warnings_once(monkeypatch: pytest.MonkeyPatch) -> None:
    calls = []

    def before_run(*arguments: object) -> list[Notice]:
        calls.append(arguments)
        return []

    monkeypatch.setattr("comlad_cli.engines.run.before_run", before_run)

    comlad.run(ATTACKED, progress=False)

    assert len(calls) == 1


def test_a_resumed_run_has_the_same_notices(tmp_path: Path) -> None:
    uninterrupted = comlad.run(ATTACKED, progress=False)
    comlad.run(ATTACKED, {"rounds": 1}, out=tmp_path, progress=False)

    resumed = comlad.run(ATTACKED, out=tmp_path, resume=True, progress=False)

    assert resumed.notices == uninterrupted.notices
