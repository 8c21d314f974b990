"""Every run ends with the same few lines, whose figures agree with the other outputs."""

import re
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace
from support.cluster import (
    comlad,
    devices,
    free_address,
    wait_until,
    write_experiment_file,
)

from comlad.errors import Notice
from comlad_cli.api import FinishedRun
from comlad_cli.main import main
from comlad_server.monitoring.console.closing import closing_lines, read_outcome
from comlad_server.monitoring.dashboard.contents import RunContents
from comlad_server.records.joins import ROLES_CODE
from comlad_server.records.reader import read_summary
from comlad_server.records.summary import Summary

pytestmark = pytest.mark.integration

Capture = pytest.CaptureFixture[str]

EXPERIMENT: dict[str, Any] = {
    "name": "small",
    "rounds": 12,
    "devices": {"count": 5, "byzantine": [0]},
    "problem": {"kind": "softmax-regression", "data": "digits", "split": "iid"},
    "attack": {"kind": "sign-flip"},
    "step": {"learning_rate": 0.5},
}
LABELS = ["verdict:", "accuracy", "attackers", "bytes", "saving", "results"]


def run(directory: Path, *options: str, **tables: Any) -> Summary:
    file = write_experiment_file(directory, EXPERIMENT | tables)
    main(["run", str(file), "--engine=inprocess", f"--out={directory / 'out'}", *options])
    summary = read_summary(directory / "out")
    assert summary is not None
    return summary


def labels(output: str) -> list[str]:
    """The first word of each line from the verdict on."""
    ending = output[output.index("verdict:") :]
    return [line.split()[0] for line in ending.splitlines()]


def test_the_run_the_report_and_the_dashboard_state_one_saving(
    tmp_path: Path, capsys: Capture
) -> None:
    half = {"dtype": "float16"}
    summary = run(tmp_path, compressor={"kind": "identity", **half}, downlink=half)
    printed = capsys.readouterr().out
    main(["report", str(tmp_path / "out")])

    # 16 bits instead of 32
    line = "  saving    2.0× in payload, compared with uncompressed float32\n"
    saving = read_outcome(summary, tmp_path / "out").saving
    assert labels(printed) == LABELS
    assert line in printed
    assert line in capsys.readouterr().out
    assert saving is not None
    assert saving.factor == RunContents(tmp_path / "out").view()["traffic"]["saving"]


def test_every_output_states_the_same_payload(tmp_path: Path, capsys: Capture) -> None:
    run(tmp_path, preset="com-lad", devices={"count": 10, "byzantine": 3})
    printed = capsys.readouterr().out
    main(["report", str(tmp_path / "out")])
    report = capsys.readouterr().out
    notebook = repr(FinishedRun(tmp_path / "out", data=None, classes=None))
    panel = RunContents(tmp_path / "out").view()["coding"]

    # Up: 195 of the 650 float32 values, and 72 B for their positions.
    line = "852 B up, 2.61 kB down per round and device (payload without setup)"
    for output in (printed, report, notebook):
        assert line in output
    sent = [device["sent"] for device in panel["devices"]]
    assert sent == pytest.approx([852] * 10, abs=2)  # the coded positions vary a little


def test_the_mean_gives_an_attacker_the_influence_of_its_norm(tmp_path: Path) -> None:
    # With the full load, all gradients are equal, so the norms are 2, 1, 1, 1 and 1.
    summary = run(tmp_path, aggregator={"kind": "mean"}, coding={"load": 5})

    influence = read_outcome(summary, tmp_path / "out").influence
    assert influence.share == pytest.approx(2 / 6, abs=0.001)


def test_a_silent_attacker_is_a_fault_but_saves_no_bytes(tmp_path: Path, capsys: Capture) -> None:
    run(tmp_path, attack={"kind": "crash"}, devices=EXPERIMENT["devices"] | {"deadline_s": 1})

    printed = capsys.readouterr().out
    # The model travels as float64, and the updates as float32.
    assert "none: 1.5× as much payload as uncompressed float32" in printed
    assert re.search(r"faults +missing replies: \d+ \(device 0\)", printed)


def test_an_unknown_influence_is_not_shown_as_a_number(tmp_path: Path) -> None:
    summary = run(tmp_path)
    attacker, *honest = summary.site_table
    unseen = replace(summary, site_table=[replace(attacker, influence=None), *honest])
    wrong_roles = summary.with_warnings([Notice(ROLES_CODE, "the roles differ")])
    redrawn = run(tmp_path, "--overwrite", devices={"count": 5, "byzantine": 1, "redraw": True})

    assert "%" in closing_lines(summary, tmp_path)[2]
    for unknown in (unseen, wrong_roles, redrawn):
        assert "%" not in closing_lines(unknown, tmp_path)[2]


def test_an_audited_run_names_the_ban_and_the_period_of_its_influence(
    tmp_path: Path, capsys: Capture
) -> None:
    run(tmp_path, audit={"per_round": 0.01, "closing": 1})

    printed = capsys.readouterr().out
    assert "with 0% of the influence in sampled rounds since the last rollback" in printed
    assert "device 0 banned" in printed
    # The replies of a banned device count as rejected.
    assert re.search(r"rejected replies: \d+ \(device 0\)", printed)


def test_a_failed_run_gives_its_reason_once(tmp_path: Path, capsys: Capture) -> None:
    problem = {"kind": "ridge-regression", "data": "diabetes"}

    with pytest.raises(SystemExit):
        run(tmp_path, problem=problem, step={"learning_rate": 1e30})

    printed = capsys.readouterr()
    assert "verdict: diverged\n" in printed.out
    assert (printed.out + printed.err).count("learning rate") == 1


def test_only_a_resume_shows_the_results_of_an_earlier_run(tmp_path: Path, capsys: Capture) -> None:
    run(tmp_path)
    capsys.readouterr()

    with pytest.raises(SystemExit):
        run(tmp_path)
    refused = capsys.readouterr().out
    run(tmp_path, "--resume")

    assert "verdict" not in refused
    assert labels(capsys.readouterr().out) == LABELS


@pytest.mark.long
@pytest.mark.parametrize("engine", ["inprocess", "processes"])
def test_an_interrupted_run_shows_its_results_so_far(engine: str, tmp_path: Path) -> None:
    file = write_experiment_file(tmp_path, EXPERIMENT | {"rounds": 10**6})
    out = tmp_path / "out"
    rounds = out / "rounds.jsonl"
    command = comlad("run", file, "--engine", engine, "--per-process=5", "--out", out)

    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            wait_until(lambda: rounds.exists() and rounds.stat().st_size > 0, "the first round")
        finally:
            process.send_signal(signal.SIGTERM)
        printed, _ = process.communicate()

    assert "verdict: stopped\n" in printed
    assert labels(printed) == LABELS


@pytest.mark.long
def test_a_server_that_was_started_by_hand_ends_in_the_same_way(tmp_path: Path) -> None:
    file = write_experiment_file(tmp_path, EXPERIMENT | {"devices": {"count": 2}})
    address = free_address()
    command = [sys.executable, "-m", "comlad_server", f"--experiment={file}"]
    command += [f"--listen={address}", f"--out={tmp_path / 'out'}"]

    with devices(address, "0-1"):
        output = subprocess.check_output(command, stderr=subprocess.STDOUT, text=True, timeout=300)

    assert labels(output) == LABELS
