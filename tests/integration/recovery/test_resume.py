"""Runs that are stopped or killed, and then resumed, give the model of an uninterrupted run."""

import re
import shutil
import signal
import subprocess
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from support.cluster import (
    DIGITS,
    PATIENCE_S,
    SMALL,
    comlad,
    descendants_of,
    devices,
    free_address,
    read_rounds,
    running,
    serving,
    summary_in,
    wait_for_exits,
    wait_until,
    write_experiment_file,
)
from support.expected_errors import raises
from support.loopback import loopback_server
from support.summaries import purpose_bytes
from support.systems import needs_linux

from comlad.config.arguments import format_ids
from comlad.experiment.toml_tables import read_experiment
from comlad.rounds.roles import process_groups
from comlad_cli.engines.run import Engine, RunSettings, run_prepared
from comlad_server.records.checkpoint_format import checkpoint_path, read_checkpoint
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun

pytestmark = [pytest.mark.central, pytest.mark.integration]

BASE: dict[str, Any] = SMALL | {
    "devices": {"count": 5, "byzantine": [4], "deadline_s": PATIENCE_S},
    "aggregator": {"kind": "centered-clipping"},  # which has a state
    "attack": {"kind": "sign-flip"},
}
# An estimator and an attack with a state, which device processes lose when they end.
DEVICE_STATES: dict[str, Any] = BASE | {
    "sampling": {"batch_size": 1},
    "estimator": {"kind": "byz-vr-dm21"},
    "compressor": {"kind": "top-k", "keep": 0.3},
    "attack": {"kind": "replay", "delay": 2},
}


def prepared(tables: dict[str, Any], rounds: int) -> PreparedRun:
    return prepare(read_experiment(tables | {"rounds": rounds}))


def run(
    experiment: PreparedRun, out: Path, engine: Engine = "inprocess", resume: bool = False
) -> dict[str, Any]:
    """Run an experiment with a checkpoint every 5 rounds; its summary."""
    return run_prepared(
        experiment, out, RunSettings(engine, 9, checkpoint_every=5, resume=resume)
    ).to_json()


def run_with_restarts(
    tables: dict[str, Any],
    directory: Path,
    signals: Sequence[signal.Signals],
    rounds: int,
) -> dict[str, Any]:
    """Run an experiment with a server that is ended and resumed, while its devices keep running.

    Args:
        tables: The experiment.
        directory: For all files.
        signals: Each ends the server after some more rounds.
        rounds: How many more, at least, before each signal and after the last one.
    """
    tables = tables | {"rounds": 10**6}
    file = write_experiment_file(directory, tables)
    address = free_address()
    experiment = read_experiment(tables)
    honest, byzantine = process_groups(experiment.devices, experiment.seed, 9)
    options = ("--resume", "--checkpoint-every", 15)
    closed = 0
    with ExitStack() as stack:
        processes = stack.enter_context(devices(address, *map(format_ids, honest)))
        attackers = devices(
            address,
            *map(format_ids, byzantine),
            options=("--experiment", file),
            program="comlad_device.byzantine",
        )
        processes += stack.enter_context(attackers)
        for number in signals:
            with serving(tables, directory, *options, listen=address) as server:
                # Device processes may need long to start, and each wait has its own timeout.
                wait_until(lambda: server.rounds_closed() > closed, "a round")  # noqa: B023
                goal = closed + rounds
                wait_until(lambda: server.rounds_closed() >= goal, f"{goal} rounds")  # noqa: B023
                wait_until(lambda: any(server.out.glob("checkpoints/*.npz")), "a checkpoint")
                server.process.send_signal(number)
                server.end()
                closed = server.rounds_closed()
        last = ("--set", f"rounds={closed + rounds}")
        with serving(tables, directory, *options, *last, listen=address) as server:
            summary = server.finish()
        assert [process.wait(PATIENCE_S) for process in processes] == [0] * len(processes)
    assert [record["round"] for record in read_rounds(server.out)] == list(range(closed + rounds))
    return summary


@pytest.mark.long
def test_devices_continue_with_a_server_that_was_killed_and_one_that_was_stopped(
    tmp_path: Path,
) -> None:
    summary = run_with_restarts(
        DEVICE_STATES, tmp_path, [signal.SIGKILL, signal.SIGTERM], rounds=40
    )

    uninterrupted = run(prepared(DEVICE_STATES, summary["rounds"]), tmp_path / "uninterrupted")
    for key in ("model_sha256", "loss", "faults"):
        assert summary[key] == uninterrupted[key]
    assert summary["bytes"]["up"]["payload"] == uninterrupted["bytes"]["up"]["payload"]
    after_kill, after_stop = summary["resumed"]
    assert after_kill["round"] > 0
    assert after_stop["again"] == 0  # a server that is stopped writes a last checkpoint


@pytest.mark.long
def test_devices_return_to_a_checkpoint_many_rounds_ago(tmp_path: Path) -> None:
    """Also the attacker, with the momenta that it simulates. The server has no copy of them."""
    tables = BASE | {
        "sampling": {"batch_size": 1},
        "estimator": {"kind": "momentum"},
        "attack": {"kind": "ipm"},
    }
    options: dict[str, Any] = {"listen": free_address(), "checkpoint_every": 50}
    with loopback_server(tables | {"rounds": 10**6}, tmp_path, **options) as first:
        with first.devices(range(4), [4]):
            wait_until(lambda: first.count("checkpoint") >= 2, "checkpoints")
            goal = len(first.rounds()) + 20
            wait_until(lambda: len(first.rounds()) >= goal, "further rounds")
            rounds = first.stop()["rounds"] + 10
            # As if the server had been killed: without the checkpoint that it writes at the end.
            max(first.out.glob("checkpoints/*")).unlink()
            again = tables | {"rounds": rounds}
            with loopback_server(again, tmp_path, resume=True, **options) as second:
                summary = second.finish()

    assert summary["model_sha256"] == run(prepared(tables, rounds), tmp_path)["model_sha256"]
    assert "lost_states" not in summary


# Each kind of state occurs once: that of an aggregator, an attack, an estimator and an optimizer.
TRIALS: dict[str, dict[str, Any]] = {
    "Com-LAD with centered clipping and mimic": {
        "aggregator": {"kind": "centered-clipping"},
        "attack": {"kind": "mimic"},
    },
    "draco-cyclic": {
        "coding": {"kind": "draco-cyclic", "load": 7},
        "compressor": {"kind": "identity"},
        "aggregator": {"kind": "mean"},
    },
    "Byz-VR-DM21 and replay": {
        "attack": {"kind": "replay", "delay": 3},
        "coding": {"kind": "cyclic", "tasks": "fixed"},
        "sampling": {"batch_size": 1},
        "estimator": {"kind": "byz-vr-dm21"},
        "compressor": {"kind": "top-k", "keep": 0.3},
    },
    "worker momentum and Adam": {
        "sampling": {"batch_size": 1},
        "estimator": {"kind": "momentum"},
        "step": {"kind": "adam", "learning_rate": 0.01, "warmup": 50},
    },
    "Byz-DASHA-PAGE": {"sampling": {"batch_size": 1}, "estimator": {"kind": "byz-dasha-page"}},
}


@pytest.mark.long
@pytest.mark.parametrize("changes", TRIALS.values(), ids=TRIALS)
def test_a_server_can_be_killed_at_any_time(changes: dict[str, Any], tmp_path: Path) -> None:
    # Each server writes a checkpoint after at most 15 rounds, and the second one has resumed.
    summary = run_with_restarts(DIGITS | changes, tmp_path, [signal.SIGKILL] * 2, rounds=20)

    uninterrupted = run(prepared(DIGITS | changes, summary["rounds"]), tmp_path / "uninterrupted")
    assert summary["model_sha256"] == uninterrupted["model_sha256"]


@pytest.mark.torch
@pytest.mark.long
def test_a_neural_network_survives_a_killed_server(tmp_path: Path) -> None:
    """The devices keep their momenta, and the attacker those of all devices, which it simulates."""
    tables: dict[str, Any] = {
        "name": "network",
        "devices": {"count": 5, "byzantine": [4], "deadline_s": PATIENCE_S},
        "problem": {"kind": "torch", "model": "mlp", "split": "dirichlet", "device": "cpu"},
        "sampling": {"batch_size": 5},
        "estimator": {"kind": "momentum"},
        "compressor": {"kind": "random-sparsification", "keep": 0.3},
        "aggregator": {"kind": "trimmed-mean", "before": [{"kind": "nnm"}]},
        "attack": {"kind": "ipm"},
        "step": {"kind": "adam", "learning_rate": 0.01},
        "evaluation": {"samples": 100},
    }

    summary = run_with_restarts(tables, tmp_path, [signal.SIGKILL], rounds=25)

    uninterrupted = run(prepared(tables, summary["rounds"]), tmp_path / "uninterrupted")
    assert summary["model_sha256"] == uninterrupted["model_sha256"]
    assert "lost_states" not in summary


@pytest.mark.long
@pytest.mark.parametrize(
    ("engine", "number", "reason"),
    [
        ("inprocess", signal.SIGTERM, "interrupted"),
        pytest.param("processes", signal.SIGINT, "SIGTERM", marks=pytest.mark.long),
    ],
)
def test_an_interrupted_command_can_be_resumed(
    engine: Engine, number: signal.Signals, reason: str, tmp_path: Path
) -> None:
    file = write_experiment_file(tmp_path, BASE | {"rounds": 10**6})
    out = tmp_path / "out"
    command = comlad("run", file, "--out", out, "--engine", engine, "--per-process", 9)
    rounds = out / "rounds.jsonl"
    with running(command, stderr=subprocess.PIPE) as process:
        wait_until(lambda: rounds.exists() and rounds.read_text().count("\n") > 5, "some rounds")
        children = descendants_of(process)

        process.send_signal(number)
        _, errors = process.communicate(timeout=PATIENCE_S)
    stopped = summary_in(out)
    longer = prepared(BASE, stopped["rounds"] + 10)
    summary = run(longer, out, engine, resume=True)

    assert process.returncode == 130
    assert bool(children) == (engine == "processes")
    wait_for_exits(children)
    assert re.fullmatch(r"comlad: interrupted.*\n", errors)
    assert reason in stopped["stopped"]
    uninterrupted = run(longer, tmp_path / "uninterrupted")
    for key in ("model_sha256", "loss", "faults", "configured_byzantine", "rounds"):
        assert summary[key] == uninterrupted[key]
    if engine == "inprocess":
        for key in ("bytes", "devices", "streams", "traffic"):
            assert summary[key] == uninterrupted[key]


@needs_linux("TCP counters")
def test_a_finished_run_can_be_resumed_with_more_rounds(tmp_path: Path) -> None:
    short, whole = (run(prepared(BASE, rounds), tmp_path / f"{rounds}") for rounds in (3, 6))
    shutil.copytree(tmp_path / "3", tmp_path / "networked" / "out")

    again = run(prepared(BASE, 3), tmp_path / "3", resume=True)
    longer = run(prepared(BASE, 6), tmp_path / "3", resume=True)
    with loopback_server(BASE | {"rounds": 6}, tmp_path / "networked", resume=True) as server:
        with server.devices(range(4), [4]):
            networked = server.finish()

    assert again["model_sha256"] == short["model_sha256"]
    for summary in (longer, networked):
        assert summary["model_sha256"] == whole["model_sha256"]
        assert summary["bytes"]["up"].items() >= whole["bytes"]["up"].items()
    assert longer["traffic"] == whole["traffic"]
    # Only the last three rounds have TCP bytes, and the others must not lower their mean.
    per_round = networked["traffic"]["per_round"]["up"]
    assert per_round["tcp"]["median"] > per_round["message"]["median"]
    for out in (tmp_path / "3", server.out):
        assert [record["round"] for record in read_rounds(out)] == list(range(6))


def test_a_networked_run_resumes_with_the_states_that_the_server_has(tmp_path: Path) -> None:
    """Its checkpoint has no device states: all devices recover theirs, on both engines."""
    tables = DEVICE_STATES | {"attack": {"kind": "sign-flip"}}
    with loopback_server(tables | {"rounds": 2}, tmp_path) as server:
        with server.devices(range(4), [4]):
            server.finish()
    shutil.copytree(server.out, tmp_path / "simulated")

    with loopback_server(tables | {"rounds": 4}, tmp_path, resume=True) as server:
        with server.devices(range(4), [4]):
            networked = server.finish()
    simulated = run(prepared(tables, 4), tmp_path / "simulated", resume=True)

    assert networked["model_sha256"] == simulated["model_sha256"]
    uninterrupted = run(prepared(tables, 4), tmp_path / "uninterrupted")
    assert networked["model_sha256"] != uninterrupted["model_sha256"]
    for out, summary in ((server.out, networked), (tmp_path / "simulated", simulated)):
        recovered = {r["round"]: r["recovered"] for r in read_rounds(out) if "recovered" in r}
        assert recovered == {2: [0, 1, 2, 3, 4]}
        assert summary["lost_states"] == dict.fromkeys("01234", 1)
    assert server.count("lost_state") == 5


def test_a_damaged_checkpoint_is_refused_before_anything_is_written(tmp_path: Path) -> None:
    experiment = prepared(BASE, 1)
    run(experiment, tmp_path)
    newest = max((tmp_path / "checkpoints").iterdir())
    newest.write_bytes(newest.read_bytes()[:-100])
    before = (tmp_path / "rounds.jsonl").read_bytes()

    with raises("unreadable") as caught:
        run(prepared(BASE, 20), tmp_path, "processes", resume=True)

    assert str(newest) in str(caught.value)
    assert (tmp_path / "rounds.jsonl").read_bytes() == before


@pytest.mark.long
def test_a_compressed_downlink_continues_after_a_kill_and_a_stop(tmp_path: Path) -> None:
    tables = DEVICE_STATES | {
        "problem": {"kind": "linear-regression", "dimension": 100},
        "downlink": {"bits": 2},
    }

    summary = run_with_restarts(tables, tmp_path, [signal.SIGKILL, signal.SIGTERM], rounds=20)

    uninterrupted = run(prepared(tables, summary["rounds"]), tmp_path / "uninterrupted")
    assert summary["model_sha256"] == uninterrupted["model_sha256"]


@pytest.mark.long
@pytest.mark.parametrize("engine", ["inprocess", "processes"])
@pytest.mark.parametrize("first_rounds", [5, 7], ids=["on schedule", "between checkpoints"])
def test_keeps_the_checkpoint_schedule(tmp_path: Path, engine: Engine, first_rounds: int) -> None:
    run(prepared(BASE, first_rounds), tmp_path)

    run(prepared(BASE, 9), tmp_path, engine, resume=True)

    saved = {int(path.stem.removeprefix("round-")) for path in tmp_path.glob("checkpoints/*.npz")}
    assert saved == {first_rounds, 9}  # the next scheduled checkpoint is at round 10


@pytest.mark.long
def test_saves_the_totals_of_a_restart_before_the_next_checkpoint_is_due(tmp_path: Path) -> None:
    run(prepared(BASE, 7), tmp_path, "processes")
    repeated = sum(line["bytes"]["up"]["message"] for line in read_rounds(tmp_path)[5:])
    checkpoint_path(tmp_path, 7).unlink()  # as if the run had been killed
    for name in ("summary.json", "model.npy"):
        (tmp_path / name).unlink()

    summary = run(prepared(BASE, 9), tmp_path, "processes", resume=True)

    header, _ = read_checkpoint(checkpoint_path(tmp_path, 5))
    assert header["totals"]["resumed"] == [{"round": 5, "again": 2}]
    assert purpose_bytes(summary, "recovery")["up"]["message"] == repeated
