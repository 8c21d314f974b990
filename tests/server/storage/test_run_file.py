"""A run keeps its id when it is resumed, and records what its scripts received."""

from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

from support.notices import only_notice

import comlad
from comlad.experiment.experiment import Experiment
from comlad.experiment.toml_tables import read_experiment
from comlad.rounds.stages.script_settings import ScriptSettings
from comlad_server.cli import _without_unused_command
from comlad_server.ledger.accounts import Layer, Purpose
from comlad_server.ledger.byte_count import ByteCount
from comlad_server.storage.result_files import ResultFiles
from comlad_server.storage.run_file import RUN_FILE, RunInfo

SCRIPTS = read_experiment(
    {
        "rounds": 4,
        "preset": "fedavg",
        "devices": {"count": 2, "command": ["python", "train.py", "--lr=0.1"]},
        "problem": {"kind": "script"},
    }
)


def with_settings(**settings: Any) -> Experiment:
    return replace(SCRIPTS, script=ScriptSettings.from_table(settings))


def open_files(out: Path, experiment: Experiment, **options: Any) -> ResultFiles:
    """Open the files of a run whose model is never needed."""
    return ResultFiles(out, Mock(experiment=experiment), **options)


def id_after_start(out: Path, experiment: Experiment, **options: Any) -> str:
    with open_files(out, experiment, **options) as results:
        return results.run.id


def test_a_run_without_a_checkpoint_keeps_its_id_only_if_it_is_resumed(tmp_path: Path) -> None:
    first = id_after_start(tmp_path, SCRIPTS, resume=True)

    resumed = id_after_start(tmp_path, replace(with_settings(lr=1), rounds=9), resume=True)
    others = [
        id_after_start(tmp_path, SCRIPTS, resume=True, overwrite=True),
        id_after_start(tmp_path, SCRIPTS),
        id_after_start(tmp_path, replace(SCRIPTS, seed=1), resume=True),
    ]

    assert resumed == first
    assert len({first, *others}) == 4


def test_a_run_without_a_checkpoint_keeps_its_bytes_as_long_as_its_id(tmp_path: Path) -> None:
    handshake = ByteCount(2)
    handshake.add_measured(Layer.TCP, (0,), up=100, down=200, purpose=Purpose.SETUP)
    with open_files(tmp_path, SCRIPTS, resume=True) as results:
        results.save_unrecorded(handshake.accounts())

    # A resumed run may change [script], but a different seed starts a new run.
    with open_files(tmp_path, with_settings(lr=1), resume=True) as results:
        assert results.unrecorded == handshake.accounts()
    with open_files(tmp_path, replace(SCRIPTS, seed=1), resume=True) as results:
        assert results.unrecorded == {}


def test_the_checkpoint_keeps_the_id_which_does_not_affect_the_results(tmp_path: Path) -> None:
    tables = {
        "rounds": 2,
        "devices": {"count": 2},
        "problem": {"kind": "linear-regression"},
        "step": {"learning_rate": 1e-6},
    }
    first = comlad.run(tables, out=tmp_path, progress=False).summary
    (tmp_path / RUN_FILE).unlink()

    resumed = comlad.run(tables, {"rounds": 3}, out=tmp_path, resume=True, progress=False).summary
    again = comlad.run(tables, out=tmp_path, overwrite=True, progress=False).summary

    assert resumed["run_id"] == first["run_id"] != again["run_id"]
    assert again["model_sha256"] == first["model_sha256"]
    assert again["bytes"] == first["bytes"]


def test_lists_every_crash_before_the_first_checkpoint(tmp_path: Path) -> None:
    id_after_start(tmp_path, SCRIPTS, resume=True)

    for finished_rounds in (3, 1):
        (tmp_path / "rounds.jsonl").write_text("{}\n" * finished_rounds)
        with open_files(tmp_path, SCRIPTS, resume=True) as results:
            restarts = results.totals.restarts

    assert restarts == [{"round": 0, "again": 3}, {"round": 0, "again": 1}]
    with open_files(tmp_path, SCRIPTS, overwrite=True) as results:
        assert not results.totals.restarts


def test_the_history_omits_unchanged_settings_and_repeated_rounds() -> None:
    run = RunInfo.new()

    for from_round, lr in [(0, 1), (1, 1), (2, 5), (3, 6), (2, 1.0)]:
        run = run.continued(with_settings(lr=lr), from_round)

    assert [(period.from_round, period.config) for period in run.script_history] == [
        (0, {"lr": 1}),
        (2, {"lr": 1.0}),
    ]
    assert RunInfo.from_table(run.to_table()) == run


def test_the_server_records_a_command_only_if_it_is_run(monkeypatch: Any, caplog: Any) -> None:
    assert _without_unused_command(SCRIPTS).devices.command is None
    assert "ignores devices.command" in only_notice(caplog, "server-ignores-setting").text

    monkeypatch.setenv("COMLAD_STARTS_SCRIPTS", "1")
    assert _without_unused_command(SCRIPTS) == SCRIPTS
