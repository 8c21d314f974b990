"""Checkpoints that follow the clock, and the report of the rounds that a resumed run repeats."""

import logging
from pathlib import Path
from typing import Any

import pytest
from support.cluster import SMALL, wait_until
from support.loopback import loopback_server
from support.notices import only_notice

from comlad.experiment.toml_tables import read_experiment
from comlad_cli.engines.run import Engine, RunSettings, run_prepared
from comlad_cli.output.text import describe_outcome
from comlad_server.records.checkpoint_format import checkpoint_path, list_checkpoints
from comlad_server.records.summary import Summary
from comlad_server.setup.prepare import prepare
from comlad_server.storage import checkpoint_schedule

pytestmark = pytest.mark.integration

TABLES: dict[str, Any] = SMALL | {
    "rounds": 8,
    "devices": {"count": 5},
    "estimator": {"kind": "momentum"},
}
ENDLESS = TABLES | {"rounds": 10**6}


def run(out: Path, engine: Engine = "inprocess", resume: bool = False) -> dict[str, Any]:
    settings = RunSettings(engine, per_process=5, checkpoint_every=None, resume=resume)
    return run_prepared(prepare(read_experiment(TABLES)), out, settings).to_json()


@pytest.mark.long
def test_timed_checkpoints_change_neither_the_model_nor_the_message_bytes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    untimed = run(tmp_path / "untimed")
    monkeypatch.setattr(checkpoint_schedule, "_INTERVAL_S", 0.0)

    timed = run(tmp_path / "timed")
    with loopback_server(TABLES, tmp_path) as server, server.devices(range(5)):
        networked = server.finish()

    assert len(list_checkpoints(tmp_path / "untimed/checkpoints")) == 1
    assert len(list_checkpoints(tmp_path / "timed/checkpoints")) == 2
    assert server.count("checkpoint") >= 2
    for summary in (timed, networked):
        assert summary["model_sha256"] == untimed["model_sha256"]
        for direction in ("up", "down"):
            assert summary["bytes"][direction]["message"] == untimed["bytes"][direction]["message"]


def test_saves_the_finished_rounds_while_it_waits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with loopback_server(ENDLESS, tmp_path) as server:
        client = server.connect(range(5))
        server.wait_for_rounds(3)
        client.cancel()
        wait_until(lambda: server.count("waiting") > 0, "a pause")

        monkeypatch.setattr(checkpoint_schedule, "_INTERVAL_S", 0.0)  # the minute has passed

        wait_until(lambda: checkpoint_path(server.out, server.count("round")).exists(), "a save")


def test_reports_the_interval_of_slow_checkpoints(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(checkpoint_schedule, "_INTERVAL_S", 0.0)
    monkeypatch.setattr(checkpoint_schedule, "_MAX_TIME_SHARE", 1e-9)

    summary = run(tmp_path)

    interval = f"only every {summary['checkpoint_interval_s']:,} s"
    assert caplog.text.count(interval) == 1
    assert interval in describe_outcome(Summary.from_json(summary))
    assert [path.stem[-1] for path in list_checkpoints(tmp_path / "checkpoints")] == ["8", "1"]


@pytest.mark.long
@pytest.mark.parametrize("engine", ["inprocess", "processes"])
def test_names_the_repeated_rounds_of_a_crash_before_the_first_checkpoint(
    tmp_path: Path, engine: Engine, caplog: pytest.LogCaptureFixture
) -> None:
    first = run(tmp_path)
    for path in (checkpoint_path(tmp_path, 8), tmp_path / "summary.json", tmp_path / "model.npy"):
        path.unlink()
    (tmp_path / "model.json").unlink(missing_ok=True)

    with caplog.at_level(logging.WARNING):
        second = run(tmp_path, engine, resume=True)

    assert "rounds 0 to 7" in only_notice(caplog, "rounds-repeated").text
    assert second["resumed"] == [{"round": 0, "again": 8}]
    assert "repeated rounds 0 to 7" in describe_outcome(Summary.from_json(second))
    assert second["model_sha256"] == first["model_sha256"]
