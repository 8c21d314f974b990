"""Filter programs in whole runs: both engines, replays, studies, scripts, signals and the guide."""

import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any

import psutil
import pytest
import tomli_w
from support.cluster import (
    PATIENCE_S,
    devices,
    free_address,
    run_comlad,
    running,
    serving,
    summary_in,
    wait_until,
    write_experiment_file,
)
from support.cluster import comlad as comlad_command
from support.document_text import code_blocks, read_page
from support.example_copies import copy_examples, run_script
from support.expected_errors import raises
from support.samples import tables
from support.scripts.filter_program import filter_command, filter_table
from support.study_samples import run_study, study_of, written

import comlad
from comlad_cli.main import main
from comlad_deploy.local import module_command

pytestmark = [pytest.mark.central, pytest.mark.long, pytest.mark.integration]

# A robust aggregator can discard the attackers, so that all attacks give the same model.
MEAN = {"kind": "mean"}
MISSING = {"kind": "filter", "command": ["./missing"]}


def model_of(experiment: Any, changes: dict[str, Any] | None = None, **options: Any) -> str:
    finished = comlad.run(experiment, changes, progress=False, **options)
    return str(finished.summary["model_sha256"])


def is_running(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def pids_in(file: Path) -> list[int]:
    return [int(line) for line in file.read_text("utf-8").split()] if file.exists() else []


@pytest.mark.skipif(
    not (shutil.which("cc") and shutil.which("node")), reason="NOT TESTED HERE: needs cc and node"
)
def test_the_filters_of_the_guide_give_the_models_of_the_built_in_attacks(tmp_path: Path) -> None:
    file = copy_examples(tmp_path, rounds=5) / "attacker/experiment.toml"
    small = {"devices": {"count": 4, "byzantine": 1}, "aggregator": MEAN}
    file.write_text(tomli_w.dumps(tomllib.loads(file.read_text("utf-8")) | small), "utf-8")
    blocks = code_blocks(read_page("docs/guides/attackers.md"), "sh")
    [script] = (block for block in blocks if "flip.c" in block)
    script += """
        comlad run experiment.toml --engine inprocess --set attack.kind=sign-flip --out out/flip
        comlad run experiment.toml --engine inprocess --set attack.kind=alie --set attack.z=1.5 \
            --out out/alie
    """

    run_script(script, tmp_path)

    digests = {out.name: summary_in(out)["model_sha256"] for out in file.parent.glob("out/*/")}
    assert digests["attacker"] == digests["flip"] == model_of(file)
    assert digests["js"] == digests["alie"] != digests["flip"]


@pytest.mark.parametrize(
    "assignments",
    [
        ["compressor={kind='top-k',keep=2}", "estimator={kind='ef21'}"],
        ["compressor={kind='qsgd',levels=4}", "attack.replaces=message"],
        ["devices.redraw=true", "attack.schedule={turns=2}"],
    ],
    ids=["error feedback", "message", "redraw"],
)
@pytest.mark.parametrize(
    ("attack", "built_in"),
    [
        (filter_table(), {"kind": "sign-flip"}),
        (filter_table("alie", statistics=True), {"kind": "alie", "z": 1.5}),
    ],
    ids=["flip", "alie"],
)
def test_matches_the_built_in_attack_with_other_methods(
    attack: dict[str, Any], built_in: dict[str, Any], assignments: list[str]
) -> None:
    expected = model_of(tables(*assignments, attack=built_in, aggregator=MEAN))

    assert model_of(tables(*assignments, attack=attack, aggregator=MEAN)) == expected


def test_a_program_with_state_gives_the_same_model_everywhere(tmp_path: Path) -> None:
    given = tables("devices.byzantine=2", attack=filter_table("counts"), aggregator=MEAN)
    out = tmp_path / "run"

    networked = model_of(given, engine="processes", out=out)
    main(["report", str(out), "--replay"])

    assert json.loads((out / "report.json").read_text("utf-8"))["replay"]["equal"]
    assert networked == model_of(given)
    assert networked != model_of(given, {"attack": filter_table()})


def test_attacks_the_updates_of_a_script(tmp_path: Path) -> None:
    directory = copy_examples(tmp_path, rounds=2) / "shards"
    subprocess.run([sys.executable, "write_shards.py"], cwd=directory, check=True)
    file = directory / "experiment.toml"
    few = {"devices.count": 3, "devices.byzantine": 1, "coding.load": 1, "aggregator": MEAN}

    filtered = model_of(file, few | {"attack": filter_table()})

    assert filtered == model_of(file, few | {"attack.kind": "sign-flip"})


def test_a_study_notices_a_rebuilt_program(tmp_path: Path) -> None:
    program = tmp_path / "attacker"
    axis = '[axis.attack]\nmine = { attack = { kind = "filter", command = ["./attacker"] } }\n'
    study = written(tmp_path, axis, seeds=1)

    models = []
    for mode in ("flip", "counts"):
        program.write_text(f"#!/bin/sh\nexec {shlex.join(filter_command(mode))}\n")
        program.chmod(0o755)
        run_study(study, tmp_path / "out", jobs=1)
        (run,) = json.loads((tmp_path / "out/results.json").read_text("utf-8"))["runs"]
        models.append(run["model_sha256"])

    assert models[0] != models[1]


def test_a_study_axis_changes_only_the_command_of_a_filter(tmp_path: Path) -> None:
    axes = '[axis.attack]\nmine = { attack = { kind = "filter", command = ["a"] } }\n'
    axes += '[axis.program]\nb = { attack.command = ["b"] }\n'

    (variant,) = study_of(tmp_path, axes).variants()

    assert variant.tables["attack"] == {"kind": "filter", "command": ["b"]}


@pytest.mark.parametrize("engine", ["inprocess", "processes"])
def test_a_missing_program_is_refused_before_the_run(engine: str, tmp_path: Path) -> None:
    with raises("unavailable", "attack.command"):
        model_of(tables(attack=MISSING), engine=engine, out=tmp_path / "out")

    assert not (tmp_path / "out").exists()


def test_a_device_refuses_a_missing_program_before_it_connects(tmp_path: Path) -> None:
    options = ["--server=127.0.0.1:1", "--device=0", "--attack=filter", "--set=command=['./flip']"]
    command = module_command("comlad_device.byzantine", *options)

    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)

    assert done.returncode == 2
    assert f"'./flip' is not an executable program on the PATH or in {tmp_path}" in done.stderr


@pytest.mark.parametrize("engine", ["inprocess", "processes"])
def test_a_failed_program_fails_the_run(engine: str, tmp_path: Path) -> None:
    file = write_experiment_file(tmp_path, tables(attack=filter_table("fails")))

    done = run_comlad("run", file, f"--engine={engine}", "--per-process=5", cwd=tmp_path)

    assert done.returncode == 1
    assert "(exit status: 7)" in done.stderr.splitlines()[-1]
    assert "Traceback" not in done.stderr


def test_a_run_that_ends_during_a_stall_does_not_succeed(tmp_path: Path) -> None:
    attack = filter_table("stalls", timeout_s=8)
    file = write_experiment_file(tmp_path, tables("devices.deadline_s=1", attack=attack))

    done = run_comlad("run", file, "--per-process=5", cwd=tmp_path)

    assert done.returncode == 1
    assert "has been silent for 8 s" in done.stderr


def test_a_device_never_runs_the_command_of_the_server(tmp_path: Path) -> None:
    given = tables("devices.byzantine=[4]", attack=filter_table("flip", tmp_path / "pids"))
    attacker = "comlad_device.byzantine"

    with (
        serving(given, tmp_path) as server,
        devices(server.address, "0-3"),
        devices(server.address, 4, options=["--attack=sign-flip"], program=attacker),
    ):
        summary = server.finish()

    assert summary["faults"]["missing"] == 0
    assert pids_in(tmp_path / "pids") == []


def test_a_device_that_keeps_running_starts_a_new_program_for_each_run(tmp_path: Path) -> None:
    given = tables("devices.byzantine=[4]", attack=filter_table("counts"), aggregator=MEAN)
    address = free_address()
    options = ["--keep-running", f"--experiment={write_experiment_file(tmp_path, given)}"]

    models = []
    with (
        devices(address, "0-3", options=["--keep-running"]),
        devices(address, 4, options=options, program="comlad_device.byzantine"),
    ):
        for name in ("first", "second"):
            (tmp_path / name).mkdir()
            with serving(given, tmp_path / name, listen=address) as server:
                models.append(server.finish()["model_sha256"])

    assert models == [model_of(given)] * 2


def test_a_filter_without_its_kind_ends_the_run(tmp_path: Path) -> None:
    file = write_experiment_file(tmp_path, tables(attack={"command": filter_command("flip")}))

    done = run_comlad("run", file, "--per-process=5", cwd=tmp_path)

    assert done.returncode == 1
    assert "exited before the run started" in done.stderr


def test_a_restarted_server_and_attacker_continue_the_run(tmp_path: Path) -> None:
    given = tables("devices.byzantine=2", "rounds=6", attack=filter_table(), aggregator=MEAN)
    file = write_experiment_file(tmp_path, given)
    options = [f"--out={tmp_path / 'run'}", "--per-process=5"]

    run_comlad("run", file, *options, "--set=rounds=3")
    resumed = run_comlad("run", file, *options, "--resume")

    assert resumed.returncode == 0, resumed.stderr
    assert summary_in(tmp_path / "run")["model_sha256"] == model_of(given)


def test_ctrl_c_does_not_reach_the_program(tmp_path: Path) -> None:
    given = tables("rounds=1000000", attack=filter_table("flip", tmp_path / "pids"))
    command = comlad_command("run", write_experiment_file(tmp_path, given), "--engine=inprocess")

    with running(command, cwd=tmp_path, stderr=subprocess.PIPE) as process:
        wait_until(lambda: bool(pids_in(tmp_path / "pids")), "the program")
        os.killpg(process.pid, signal.SIGINT)  # as a terminal does
        _, errors = process.communicate(timeout=PATIENCE_S)

    assert process.returncode == 130, errors
    assert "filter" not in errors
    assert not is_running(*pids_in(tmp_path / "pids"))


def test_a_stalled_program_does_not_outlive_a_killed_run(tmp_path: Path) -> None:
    attack = filter_table("never reads", tmp_path / "pids")
    file = write_experiment_file(tmp_path, tables(attack=attack))

    with running(comlad_command("run", file, "--engine=inprocess"), cwd=tmp_path) as run:
        wait_until(lambda: bool(pids_in(tmp_path / "pids")), "the program")
        run.kill()

    wait_until(lambda: not is_running(*pids_in(tmp_path / "pids")), "the end of the program")
