"""The verdict of whole runs: in both engines, in every output, and across restarts."""

import json
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.cluster import (
    PATIENCE_S,
    SMALL,
    devices,
    free_address,
    run_comlad,
    running,
    serving,
    summary_in,
    wait_until,
    write_experiment_file,
)
from support.expected_errors import raises
from support.notices import codes
from support.scripts import verdict_script

import comlad
from comlad.errors import ConfigError, RoundError
from comlad_cli.main import main
from comlad_deploy.local import module_command
from comlad_server.records.reader import RunReader
from comlad_server.records.status import RunState

pytestmark = pytest.mark.integration

# No step of this size changes a parameter.
FROZEN = SMALL | {"step": {"learning_rate": 1e-320}}
DIVERGING = SMALL | {"step": {"learning_rate": 1e200}}
PATIENT = {"minimize": "site_loss", "patience": 2}


def scripts(directory: Path, *, count: int = 1, **script: Any) -> dict[str, Any]:
    initial = directory / "initial.safetensors"
    comlad.save_initial(verdict_script.new_model(), initial)
    return {
        "name": "verdict",
        "rounds": 4,
        "preset": "fedavg",
        "devices": {"count": count, "command": [sys.executable, verdict_script.__file__]},
        "problem": {"kind": "script", "initial": str(initial)},
        "script": {"rate": 1, **script},
    }


def finished(tables: dict[str, Any], **options: Any) -> comlad.FinishedRun:
    """The result of a run, even if its verdict is bad."""
    try:
        return comlad.run(tables, progress=False, **options)
    except RoundError as error:
        result: comlad.FinishedRun = error.result
        return result


def test_every_output_begins_with_the_verdict(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    result = comlad.run(SMALL, out=tmp_path, progress=False)
    main(["report", str(tmp_path)])

    assert result.verdict is not None
    assert (result.verdict.kind, result.verdict.exit_status) == ("trained", 0)
    assert next(iter(summary_in(tmp_path))) == "verdict"
    assert repr(result).startswith(f"verdict: {result.verdict}\n")
    assert capsys.readouterr().out.startswith(f"verdict: {result.verdict}\n")


@pytest.mark.parametrize("engine", ["inprocess", pytest.param("processes", marks=pytest.mark.long)])
@pytest.mark.parametrize(("tables", "kind"), [(FROZEN, "untrained"), (DIVERGING, "diverged")])
def test_a_bad_verdict_fails_the_run_and_its_resume_but_keeps_the_results(
    tmp_path: Path, tables: dict[str, Any], kind: Any, engine: Any
) -> None:
    for resume in (False, True):
        with pytest.raises(RoundError) as raised:
            comlad.run(tables, engine=engine, out=tmp_path, resume=resume, progress=False)

        assert raised.value.code == raised.value.result.verdict.kind == kind
    reader = RunReader(tmp_path)
    list(reader.read())
    assert reader.status().state is RunState.FAILED
    assert (tmp_path / "model.npy").exists()
    assert "resumed" not in summary_in(tmp_path)


def test_a_resumed_run_remembers_the_peak_from_which_it_collapses(tmp_path: Path) -> None:
    tables = {
        "rounds": 22,
        "devices": {"count": 10, "byzantine": 3},
        "problem": {"kind": "softmax-regression", "data": "digits", "split": "iid"},
        "step": {"learning_rate": 0.5},
        "aggregator": {"kind": "mean"},
        "attack": {"kind": "gaussian", "deviation": 300.0, "schedule": {"first": 20}},
    }
    options: dict[str, Any] = {"out": tmp_path, "resume": True}

    finished(tables | {"rounds": 21}, **options)
    resumed = finished(tables, **options).summary

    assert codes(resumed)[0] == "model-collapsed"
    assert resumed["verdict"] == finished(tables).summary["verdict"]


def test_an_evaluation_is_not_an_untrained_run() -> None:
    assert comlad.run(SMALL | {"rounds": 0}).summary["verdict"]["kind"] == "evaluated"


def test_fine_tuning_a_converged_model_does_not_count_as_worse(tmp_path: Path) -> None:
    tables = {
        "rounds": 150,
        "devices": {"count": 3},
        "problem": {"kind": "softmax-regression", "data": "wine", "data_seed": 0},
        "step": {"learning_rate": 0.5},
        "evaluation": {"every": 150},
    }
    comlad.run(tables, out=tmp_path, progress=False)
    noise = {"rounds": 2, "compressor": {"kind": "random-sparsification", "keep": 0.1}}

    tuned = comlad.run(tables | noise, start_from=tmp_path, progress=False)

    assert tuned.summary["verdict"]["kind"] in ("trained", "not-improved")
    assert codes(tuned.summary) == []


def test_the_last_model_of_an_early_stop_is_examined_like_any_other() -> None:
    tables = {
        "rounds": 50,
        "devices": {"count": 3},
        "problem": {"kind": "softmax-regression", "data": "wine", "data_seed": 0},
        "step": {"learning_rate": 0.5},
        "evaluation": {"maximize": "accuracy", "patience": 1, "every": 1},
    }

    stopped = comlad.run(tables, progress=False).summary
    planned = comlad.run(tables | {"rounds": stopped["rounds"]}, progress=False).summary

    assert stopped["stopped_early"]
    assert (stopped["verdict"], stopped["recall"]) == (planned["verdict"], planned["recall"])


@pytest.mark.usefixtures("no_figures")
def test_a_study_records_bad_verdicts_and_continues(tmp_path: Path) -> None:
    rates = {"frozen": FROZEN, "diverging": DIVERGING, "usual": SMALL}
    axis = {name: {"step": tables["step"]} for name, tables in rates.items()}
    study = {"name": "rates", "experiment": SMALL, "axis": {"rate": axis}}

    comlad.study(study, seeds=1, out=tmp_path, jobs=1, progress=False)

    runs = json.loads((tmp_path / "results.json").read_text())["runs"]
    assert [run["verdict"] for run in runs] == ["untrained", "diverged", "trained"]


@pytest.mark.long
@pytest.mark.parametrize(
    ("script", "kind", "rounds"),
    [
        ({"rate": 0}, "untrained", 4),
        ({"rate": -1}, "worse", 4),
        ({"limit": 1}, "diverged", 3),
        ({"limit": 1, "report": "local"}, "diverged", 2),
        ({"limit": 3}, "diverged", 4),  # only the final model
        ({"report": "none"}, "unchecked", 4),
    ],
)
def test_both_engines_judge_scripts_alike(
    tmp_path: Path, script: dict[str, Any], kind: str, rounds: int
) -> None:
    tables = scripts(tmp_path, **script)

    local = finished(tables).summary
    networked = finished(tables, engine="processes").summary

    assert (local["verdict"]["kind"], local["rounds"]) == (kind, rounds)
    for key in ("verdict", "rounds", "model_sha256"):
        assert networked[key] == local[key]
    assert ("worse-than-at-start" in codes(networked)) == (kind == "worse")


@pytest.mark.long
def test_an_attacker_cannot_hide_that_no_honest_device_trains(tmp_path: Path) -> None:
    tables = scripts(tmp_path, count=3, rate=0, attacker=2)
    tables["aggregator"] = {"kind": "mean"}
    tables["devices"]["tolerate"] = 1

    result = finished(tables)

    assert result.model.any()
    assert result.summary["verdict"]["kind"] == "untrained"


@pytest.mark.long
def test_a_smaller_server_step_repairs_a_worse_model(tmp_path: Path) -> None:
    tables = scripts(tmp_path, rate=10)

    assert finished(tables).summary["verdict"]["kind"] == "worse"
    lower = finished(tables | {"step": {"learning_rate": 0.05}})
    assert lower.summary["verdict"]["kind"] == "trained"


@pytest.mark.long
def test_the_programs_print_a_bad_verdict_and_exit_with_1(tmp_path: Path) -> None:
    file = write_experiment_file(tmp_path, DIVERGING)
    done = run_comlad("run", file, "--engine=inprocess", "--out", tmp_path / "local")
    with serving(FROZEN, tmp_path) as server, devices(server.address, f"0-{_last_id(FROZEN)}"):
        status, _ = server.end()

    assert (done.returncode, status) == (1, 1)
    assert "\nverdict: diverged\n" in f"\n{done.stdout}"
    assert "comlad: diverged: " in done.stderr
    *_, verdict, ending = (event for event in server.events() if event["event"] != "warning")
    assert (verdict["kind"], verdict["exit_status"]) == ("untrained", 1)
    assert ending["event"] == "finished"


def _last_id(tables: dict[str, Any]) -> int:
    return int(tables["devices"]["count"]) - 1


@pytest.mark.long
def test_a_kill_after_the_last_round_does_not_hide_an_infinite_final_loss(tmp_path: Path) -> None:
    gate = tmp_path / "gate"
    tables = scripts(tmp_path, limit=3, gate=str(gate))
    command = tables["devices"].pop("command")
    address = free_address()
    device = module_command("comlad_device", f"--server={address}", "--device=0")
    device += ["--state", str(tmp_path / "state"), "--", *command]

    with ExitStack() as stack:
        with serving(tables, tmp_path, listen=address) as server:
            process = stack.enter_context(running(device, stderr=subprocess.DEVNULL))
            wait_until((server.out / "summary.json").exists, "the provisional summary")
        provisional = summary_in(server.out)
        gate.touch()
        with serving(tables, tmp_path, "--resume", listen=address) as again:
            status, log = again.end()
        process.wait(PATIENCE_S)

    uninterrupted = finished(scripts(tmp_path, limit=3)).summary
    assert provisional["verdict"]["kind"] == "trained"
    assert status == 1, log
    assert summary_in(again.out)["verdict"] == uninterrupted["verdict"]


@pytest.mark.long
def test_a_resumed_run_is_compared_with_its_first_model(tmp_path: Path) -> None:
    tables = scripts(tmp_path, rate=-1)
    options = {"engine": "processes", "out": tmp_path / "out", "resume": True}

    finished(tables | {"rounds": 2}, **options)
    resumed = finished(tables, **options)

    assert resumed.summary["verdict"] == finished(tables).summary["verdict"]


@pytest.mark.long
def test_a_resume_after_an_early_stop_is_refused_until_the_patience_is_raised(
    tmp_path: Path,
) -> None:
    tables = scripts(tmp_path) | {"rounds": 10, "evaluation": PATIENT}
    out = tmp_path / "out"
    stopped = finished(tables, out=out)
    changed = tables | {"rounds": 12, "script": {"rate": -1}}

    with serving(changed, tmp_path, "--resume") as server:
        status, log = server.end()
    kept = summary_in(out)
    more_patient = changed | {"evaluation": PATIENT | {"patience": 3}}
    resumed = finished(more_patient, engine="processes", out=out, resume=True)

    assert status == 2
    assert "raise rounds (after an early stop, evaluation.patience)" in log
    assert kept == stopped.summary
    assert resumed.summary["rounds"] > kept["rounds"]
    assert not np.array_equal(resumed.model, stopped.model)


def test_a_finished_run_takes_new_settings_only_with_more_rounds(tmp_path: Path) -> None:
    options: dict[str, Any] = {"out": tmp_path, "resume": True, "progress": False}
    first = comlad.run(SMALL, **options)
    changed = SMALL | {"evaluation": {"minimize": "loss"}}

    with raises("conflict", key="rounds", error=ConfigError):
        comlad.run(changed, **options)
    assert summary_in(tmp_path) == first.summary

    longer = comlad.run(changed | {"rounds": SMALL["rounds"] + 1}, **options)
    assert longer.summary["best"]["rounds"] == SMALL["rounds"] + 1
