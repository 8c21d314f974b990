"""The devices of `comlad run` save their states only at checkpoints, and when they stop."""

import os
import signal
import subprocess
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from support.cluster import (
    PATIENCE_S,
    SMALL,
    comlad,
    descendants_of,
    running,
    summary_in,
    wait_for_exits,
    wait_until,
    write_experiment_file,
)
from support.loopback import LoopbackServer, loopback_server
from support.notices import codes, only_notice
from support.systems import needs_posix

from comlad.algorithms.estimators import ESTIMATORS
from comlad.experiment.toml_tables import read_experiment
from comlad_cli.engines.device_states import ResumePoint, networked_resume, state_directory
from comlad_cli.engines.run import RunSettings, run_prepared
from comlad_device.client.options import ClientOptions
from comlad_device.storage.kept_states import KeptStates
from comlad_device.storage.state_files import StateFiles
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun
from comlad_server.storage.checkpoints import find_checkpoint

pytestmark = pytest.mark.integration

MOMENTUM: dict[str, Any] = SMALL | {
    "devices": {"count": 5, "byzantine": [3, 4], "deadline_s": PATIENCE_S},
    "sampling": {"batch_size": 1},
    "estimator": {"kind": "momentum"},
    "compressor": {"kind": "random-sparsification", "keep": 0.5},
    "aggregator": {"kind": "mean"},  # every attacker's vector then affects the model
    "attack": {"kind": "ipm"},
}
TOP_K = {"kind": "top-k", "keep": 0.5}
COMPRESSORS = {
    **dict.fromkeys(("ef14", "ef21", "ef21-sgdm", "byz-dm21", "byz-vr-dm21"), TOP_K),
    "rosdhb": MOMENTUM["compressor"] | {"index": "common"},
}


def prepared(tables: dict[str, Any], rounds: int) -> PreparedRun:
    return prepare(read_experiment(tables | {"rounds": rounds}))


def uninterrupted(tables: dict[str, Any], rounds: int, directory: Path) -> str:
    summary = run_prepared(
        prepared(tables, rounds), directory / "uninterrupted", RunSettings()
    ).to_json()
    return str(summary["model_sha256"])


def with_estimator(estimator: str, attack: str) -> dict[str, Any]:
    return MOMENTUM | {
        "estimator": {"kind": estimator},
        "compressor": COMPRESSORS.get(estimator, MOMENTUM["compressor"]),
        "attack": {"kind": attack},
    }


def serve(run: PreparedRun, directory: Path, *, saves: bool = True) -> dict[str, Any]:
    """Start or resume a run with fresh clients that have the options of `comlad run`."""
    create = LoopbackServer._client_options
    state = state_directory(run.experiment, directory / "out") if saves else None

    def deferring(*arguments: Any) -> ClientOptions:
        return replace(create(*arguments), state=state, defers_saving=True)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(LoopbackServer, "_client_options", deferring)
        with loopback_server(run, directory, resume=True, checkpoint_every=4) as server:
            clients = [server.connect(group) for group in ((0, 1, 2), (3, 4))]
            summary = server.finish()
            for client in clients:
                client.result(PATIENCE_S)
    return summary


def resume_point(run: PreparedRun, out: Path, per_process: int = 3) -> ResumePoint:
    newest = find_checkpoint(out, run)
    assert newest is not None
    return networked_resume(run, out, newest, per_process, chosen=None)


@pytest.mark.long
@pytest.mark.parametrize(
    ("estimator", "attack"),
    [
        *((estimator, "oppose") for estimator in ESTIMATORS.kinds()),
        ("ef21-sgdm", "opt-ipm"),
        ("momentum", "ipm"),
        ("ef21", "sign-flip"),
        ("plain", "replay"),
    ],
)
def test_fresh_devices_continue_exactly(estimator: str, attack: str, tmp_path: Path) -> None:
    tables = with_estimator(estimator, attack)
    serve(prepared(tables, 6), tmp_path)

    summary = serve(prepared(tables, 10), tmp_path)

    assert summary["model_sha256"] == uninterrupted(tables, 10, tmp_path)
    assert "lost_states" not in summary


def test_saves_only_the_first_round_the_checkpoints_and_the_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    saves = []
    monkeypatch.setattr(StateFiles, "save", lambda *arguments, **_: saves.append(arguments))

    serve(prepared(MOMENTUM, 8), tmp_path)

    processes = 2
    assert 0 < len(saves) <= processes * 4


@pytest.mark.long
def test_resumes_from_the_newest_checkpoint_that_all_devices_have_saved(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    keep = KeptStates.keep_checkpoints
    with monkeypatch.context() as patch:  # as if the devices were killed before the last checkpoint
        patch.setattr(KeptStates, "_save_deferred_rounds", lambda _: None)
        patch.setattr(StateFiles, "mark_finished", lambda *_: None)
        patch.setattr(
            KeptStates, "keep_checkpoints", lambda self, rounds: 7 in rounds or keep(self, rounds)
        )
        serve(prepared(MOMENTUM, 7), tmp_path)
    longer = prepared(MOMENTUM, 10)
    assert resume_point(longer, tmp_path / "out") == ResumePoint(checkpoint=None, has_states=False)
    for name in ("summary.json", "model.npy"):  # only an unfinished run may repeat rounds
        (tmp_path / "out" / name).unlink()
    settings = RunSettings("processes", per_process=3, checkpoint_every=4, resume=True)

    summary = run_prepared(longer, tmp_path / "out", settings).to_json()

    assert summary["resumed"] == [{"round": 4, "again": 3}]
    assert summary["model_sha256"] == uninterrupted(MOMENTUM, 10, tmp_path)


@pytest.mark.long
def test_knows_when_the_states_are_missing(tmp_path: Path) -> None:
    tables = with_estimator("plain", "replay")  # the server cannot notice the loss of this state
    out = tmp_path / "out"
    serve(prepared(tables, 2), tmp_path)
    longer = prepared(tables, 3)

    assert resume_point(longer, out).has_states
    assert not resume_point(longer, out, per_process=1).has_states
    run_prepared(longer, out, RunSettings(checkpoint_every=4, resume=True))
    assert not resume_point(longer, out).has_states  # the files are outdated now


@pytest.mark.long
def test_an_attacker_says_that_it_has_lost_its_state(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    tables = with_estimator("ef21", "oppose")  # the server restores only the estimator's state
    serve(prepared(tables, 2), tmp_path, saves=False)
    assert "device-state-lost" not in codes(caplog)

    serve(prepared(tables, 4), tmp_path, saves=False)

    assert "round 2" in only_notice(caplog, "device-state-lost").text


@pytest.mark.long
@pytest.mark.parametrize("name", ["SIGINT", "SIGKILL"], ids=["Ctrl-C", "kill -9"])
@needs_posix("process groups")
def test_a_signal_to_comlad_run_loses_no_state(name: str, tmp_path: Path) -> None:
    file = write_experiment_file(tmp_path, MOMENTUM | {"rounds": 10**6})
    out = tmp_path / "out"
    command = comlad("run", file, "--out", out, "--per-process", 3)
    rounds = out / "rounds.jsonl"
    with running(command, stderr=subprocess.DEVNULL) as process:
        wait_until(lambda: rounds.exists() and rounds.read_text().count("\n") > 5, "some rounds")
        children = descendants_of(process)

        os.killpg(process.pid, signal.Signals[name])
        process.wait(PATIENCE_S)
    wait_for_exits(children)
    stopped = summary_in(out)["rounds"]
    longer = prepared(MOMENTUM, stopped + 5)

    assert resume_point(longer, out) == ResumePoint(checkpoint=None, has_states=True)
    summary = serve(longer, tmp_path)
    assert "lost_states" not in summary
    assert summary["model_sha256"] == uninterrupted(MOMENTUM, stopped + 5, tmp_path)
