"""Advice completes a summary, but the session alone sets the exit status."""

import json
from pathlib import Path
from typing import get_args
from unittest.mock import Mock

import pytest
from msgspec.structs import replace
from support.samples import small, tables
from support.summaries import VERSIONS, summary_with

import comlad
from comlad.errors import Notice, RoundError
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_server.monitoring.advice.after import after_run
from comlad_server.records.summary import EngineSummary, RunAdvice, StorageSummary
from comlad_server.records.verdict import Grade, Verdict, VerdictKind


@pytest.mark.parametrize("kind", get_args(VerdictKind))
def test_no_advice_changes_the_exit_status(kind: VerdictKind) -> None:
    summary = replace(summary_with(), verdict=Verdict.of(kind, "a reason"))
    notices = [Notice("any", "text")]

    for grade in get_args(VerdictKind):  # including those that are no grades
        advice = RunAdvice(grade=Grade(grade, "a grade"), notices=notices)
        advised = summary.with_advice(advice)

        assert advised.verdict.exit_status == summary.verdict.exit_status
        assert (advised.error() is None) == (summary.error() is None)
        assert advised.verdict.kind == (grade if kind == "unchecked" else kind)
        assert advised.stopped is None


# With float64, the server's loss overflows. With float32, the coordinator rejects the updates.
@pytest.mark.parametrize("dtype", ["float64", "float32"])
def test_keeps_the_verdict_on_a_divergence_that_the_session_has_found(dtype: str) -> None:
    compressor = {"kind": "identity", "dtype": dtype}
    prepared = small("rounds=12", "step.learning_rate=1e30", compressor=compressor)
    simulation = Simulation(prepared)
    session = simulation.session
    try:
        while not session.progress.is_over:
            simulation.record(simulation.run_round())
    except RoundError as error:
        session.progress.fail(error)
    result = session.result(EngineSummary("inprocess", 0.0), StorageSummary(VERSIONS))

    advice = after_run(prepared, result)
    advised = result.summary.with_advice(advice)

    assert result.summary.verdict.kind == advised.verdict.kind == "diverged"
    assert advised.stopped == str(session.progress.failure)
    assert advised.verdict == result.summary.verdict
    assert "; lower the learning rate" in advised.verdict.reason


def test_a_run_is_saved_even_if_its_advice_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    failing = Mock(side_effect=ZeroDivisionError("in a check"))
    monkeypatch.setattr("comlad_server.monitoring.advice.after.check_devices", failing)

    comlad.run(tables("rounds=3"), out=tmp_path)

    summary = json.loads((tmp_path / "summary.json").read_text("utf-8"))
    assert (tmp_path / "model.npy").exists()
    assert summary["verdict"]["kind"] == "unchecked"
    assert summary["verdict"]["exit_status"] == 0
    assert "advice-failed" in [notice["code"] for notice in summary["notices"]]
    assert "ZeroDivisionError: in a check" in caplog.text
