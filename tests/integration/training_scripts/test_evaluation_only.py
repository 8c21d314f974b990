"""`rounds = 0`: the sites evaluate a given model, and nothing is trained."""

import signal
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import tomli_w
from support.cluster import (
    PATIENCE_S,
    devices,
    serving,
    summary_in,
    wait_until,
    write_experiment_file,
)
from support.notices import codes, only_notice
from support.scripts import table_script
from support.systems import needs_posix

import comlad
from comlad_cli.main import main
from comlad_server.monitoring.dashboard.contents import RunContents
from comlad_server.records.reader import RunReader

pytestmark = pytest.mark.integration

# Device i reports the distance of the weight from i. Its arguments select a behavior.
SCRIPT = """
import pathlib, sys, time
import numpy as np
import comlad

model = {"w": np.zeros(1), "head": np.zeros(1)}
with comlad.join(model, keep_local=["head"]) as run:
    for round in run:
        raise AssertionError("there are no rounds")
    if "wait" in sys.argv:
        pathlib.Path("evaluating").touch()
        while not pathlib.Path("continue").exists():
            time.sleep(0.01)
    if f"silent-{run.device}" not in sys.argv:
        run.report({"error": abs(model["w"][0] - run.device)})
"""


@pytest.fixture(autouse=True)
def _in_a_project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("evaluate.py").write_text(SCRIPT)
    model = {"w": np.full(1, 5.0), "head": np.ones(1)}
    comlad.save_initial(model, "given.safetensors", keep_local=["head"])


def scripts(*arguments: str, **settings: Any) -> dict[str, Any]:
    command = ["python", "evaluate.py", *arguments]
    return {
        "name": "check",
        "rounds": 0,
        "preset": "fedavg",
        "devices": {"count": 2, "command": command, **settings},
        "problem": {"kind": "script", "initial": "given.safetensors"},
    }


def own_data(**changes: Any) -> dict[str, Any]:
    home = Path.cwd()
    table_script.write_samples(home, [40, 40])
    return {
        "name": "own",
        "rounds": 5,
        "devices": {"count": 2, "command": table_script.command(home)},
        "problem": table_script.problem(home),
        "step": {"learning_rate": 0.1},
        **changes,
    }


def run(tables: dict[str, Any], out: str, *options: str) -> int:
    """Call `comlad run`, and return its exit status."""
    file = write_experiment_file(Path.cwd(), tables)
    try:
        main(["run", str(file), "--engine", "inprocess", "--out", out, *options])
    except SystemExit as ended:
        return int(ended.code or 0)
    return 0


def test_scripts_evaluate_the_given_model(capsys: pytest.CaptureFixture[str]) -> None:
    status = run(scripts(), "out")

    summary = summary_in(Path("out"))
    assert status == 0
    assert summary["sites"]["metrics"] == {"error": 4.5}
    assert summary["bytes"]["up"]["payload"] == 0
    assert only_notice(summary, "evaluated-without-local-tensors").devices == (0, 1)
    assert "site_error 4.5 (2 of 2 devices) after 0 rounds" in capsys.readouterr().out

    main(["report", "out"])
    assert "error 4.5" in capsys.readouterr().out
    assert RunReader(Path("out")).rows() == []
    assert RunContents(Path("out")).view()["site_curve"]["site_error"] == [4.5]
    assert run(scripts(), "out") == 2  # the result is protected like any other


@pytest.mark.long
def test_does_not_present_an_old_evaluation_as_that_of_a_new_model() -> None:
    tables = own_data(rounds=0, start_from="evaluated")
    options = ["--resume"]
    assert run(own_data(), "evaluated", *options) == 0
    assert run(tables, "out", *options) == 0
    assert run(tables, "out", *options) == 0

    assert run(own_data(rounds=6), "evaluated", *options) == 0

    assert run(tables, "out", *options) == 2


@pytest.mark.long
def test_names_a_device_without_metrics() -> None:
    assert run(scripts("silent-0"), "out") == 0

    warnings = summary_in(Path("out"))["warnings"]
    assert [warning for warning in warnings if "of 2 devices" in warning] == [
        "the latest site metrics cover only 1 of 2 devices, without device 0, so do not compare "
        "them with values that cover different devices"
    ]


@pytest.mark.long
@pytest.mark.parametrize(
    ("tables", "reason"),
    [
        (scripts("silent-0", "silent-1"), "0 of 2 devices reported metrics (missing: 0-1)"),
        (scripts("silent-0", quorum=2), "1 of 2 devices reported metrics"),
        (scripts("silent-0", always_await=[0]), "reported metrics (missing: 0)"),
    ],
)
def test_fails_without_enough_reports(tables: dict[str, Any], reason: str) -> None:
    assert run(tables, "out") == 1
    assert reason in summary_in(Path("out"))["stopped"]


@pytest.mark.long
@pytest.mark.parametrize("name", ["SIGKILL", "SIGTERM"])
@needs_posix("signals to a process")
def test_a_restarted_server_repeats_an_unfinished_evaluation(tmp_path: Path, name: str) -> None:
    tables = scripts(count=1)
    options = ["--device=0", "--state=none", "--", sys.executable, "evaluate.py", "wait"]

    with serving(tables, tmp_path) as first, devices(first.address, None, options=options) as sites:
        wait_until(Path("evaluating").exists, "the evaluation")
        first.process.send_signal(signal.Signals[name])
        assert first.end()[0] != 0

        with serving(tables, tmp_path, "--resume", listen=first.address) as second:
            Path("continue").touch()
            summary = second.finish()
        assert sites[0].wait(PATIENCE_S) == 0

    assert summary["sites"]["metrics"] == {"error": 5.0}
    assert codes(summary)[0] == "evaluated-without-local-tensors"


@pytest.mark.parametrize("engine", ["inprocess", pytest.param("processes", marks=pytest.mark.long)])
def test_devices_score_an_earlier_run_as_they_did_at_its_end(engine: str) -> None:
    run(own_data(), "trained")

    status = run(own_data(rounds=0), "out", "--start-from=trained", f"--engine={engine}")

    trained = summary_in(Path("trained"))
    evaluated = summary_in(Path("out"))
    assert status == 0
    assert evaluated["sites"]["metrics"] == trained["sites"]["metrics"]
    assert evaluated["model_sha256"] == trained["model_sha256"]


def test_the_server_evaluates_central_data() -> None:
    tables = own_data(problem={"kind": "linear-regression"}, devices={"count": 2})
    run(tables, "trained")

    status = run(tables | {"rounds": 0}, "out", "--start-from=trained")

    trained_loss = summary_in(Path("trained"))["loss"]["final"]
    assert status == 0
    assert summary_in(Path("out"))["loss"]["final"] == trained_loss


@pytest.mark.long
def test_a_study_compares_evaluations(capsys: pytest.CaptureFixture[str]) -> None:
    study = {"seeds": [0], "experiment": scripts()}
    Path("study.toml").write_text(tomli_w.dumps(study))

    main(["study", "study.toml", "--out", "out"])

    assert "4.5" in capsys.readouterr().out
