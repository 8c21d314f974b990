"""Runs on a full disk, simulated by a limit on the size of files."""

import re
from pathlib import Path
from typing import Any

import pytest
from support.cluster import read_rounds, summary_in, write_experiment_file
from support.disk import file_size_limit
from support.loopback import loopback_server
from support.parity import run_simulated

from comlad.experiment.toml_tables import read_experiment
from comlad_cli.main import main
from comlad_server.setup.prepare import prepare

pytestmark = pytest.mark.integration

EXPERIMENT: dict[str, Any] = {
    "name": "disk",
    "rounds": 8,
    "devices": {"count": 4},
    "problem": {"kind": "quadratic", "dimension": 2000},
    "aggregator": {"kind": "centered-clipping"},
    "step": {"learning_rate": 1e-3},
}


# A checkpoint has the model and the aggregate: twice the size of model.npy, 16 kB.
def test_a_run_continues_without_checkpoints(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    file = write_experiment_file(tmp_path, EXPERIMENT)
    command = ["run", str(file), "--out", str(tmp_path), "--engine", "inprocess"]

    with file_size_limit(24_000):
        main([*command, "--checkpoint-every", "2"])

    assert re.search(r"checkpoint .*\b2\b.*File too large", caplog.text)
    assert len(read_rounds(tmp_path)) == 8
    assert list((tmp_path / "checkpoints").iterdir()) == []  # no incomplete file is left


def test_a_server_continues_without_checkpoints(tmp_path: Path) -> None:
    with file_size_limit(24_000), loopback_server(EXPERIMENT, tmp_path) as server:
        with server.devices(range(4)):
            server.finish()

    assert server.count("no_checkpoint") > 0
    assert len(read_rounds(server.out)) == 8


@pytest.mark.long
@pytest.mark.parametrize("engine", ["inprocess", pytest.param("processes", marks=pytest.mark.long)])
def test_a_run_that_could_not_write_a_round_can_be_resumed(
    tmp_path: Path, engine: str, capsys: pytest.CaptureFixture[str]
) -> None:
    small = {"rounds": 80, "problem": {"kind": "quadratic", "dimension": 20}}
    file = write_experiment_file(tmp_path, EXPERIMENT | small)
    out = tmp_path / "out"
    command = ["run", str(file), "--out", str(out), "--checkpoint-every", "2"]

    # Only rounds.jsonl outgrows this limit. The summary has about 11 kB.
    with file_size_limit(18_000), pytest.raises(SystemExit) as caught:
        main([*command, "--engine", engine, "--per-process", "4"])
    written = len(read_rounds(out))  # of whole lines
    errors = capsys.readouterr().err
    main([*command, "--engine", "inprocess", "--resume"])

    assert caught.value.code == 1
    assert re.search(f"{out}/rounds.jsonl.*File too large", errors)
    assert 5 < written < 80
    assert [record["round"] for record in read_rounds(out)] == list(range(80))
    uninterrupted = run_simulated(prepare(read_experiment(EXPERIMENT | small)), tmp_path / "whole")
    summary = summary_in(out)
    assert summary["model_sha256"] == uninterrupted["model_sha256"]
