"""Runs with [devices] overlap follow its rule in both engines."""

import asyncio
import json
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Any, cast

import pytest
from support.cluster import PATIENCE_S, run_comlad, summary_in, write_experiment_file
from support.overrides import with_assignments
from support.parity import compare_engines, run_simulated
from support.paths import SCRIPTS
from support.samples import first_plan
from support.scripts import overlap_script
from support.scripts.overlap_script import change_of

import comlad
from comlad.experiment.toml_tables import read_experiment
from comlad.rounds.device import device_messages
from comlad.rounds.stages.scripts import ScriptUpdate
from comlad_deploy.scripts import running_scripts
from comlad_device.client import stream
from comlad_device.connection import pending_reply
from comlad_device.training.next_round import train_ahead
from comlad_server.setup.prepare import prepare

pytestmark = pytest.mark.integration

ROUNDS = 5
_ADAMW = {"steps": 3, "optimizer": {"kind": "adamw", "learning_rate": 0.01}}
_BUILT_IN = {
    "rounds": ROUNDS,
    "devices": {"count": 4, "byzantine": 1, "overlap": True},
    "problem": {"kind": "softmax-regression"},
    "attack": {"kind": "sign-flip"},
    "preset": "fedavg",
    "local": {"steps": 3, "learning_rate": 0.1},
}
_NETS = SCRIPTS / "torch_nets.py"
_BATCH_NORM = {"kind": "torch", "model": f"{_NETS}:deep_batch_norm", "data": "digits"}
_TOP_K = {"estimator": {"kind": "ef21"}, "compressor": {"kind": "top-k", "keep": 0.1}}


@pytest.fixture(autouse=True)
def _in_a_project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    comlad.save_initial(overlap_script.new_model(), "initial.safetensors")


@pytest.mark.long
@pytest.mark.parametrize(
    "tables",
    [
        {"attack": {"kind": "label-flip"}},
        {"attack": {"kind": "alie"}, **_TOP_K},
        pytest.param(
            {"problem": _BATCH_NORM, "sampling": {"batch_size": 8}}, marks=pytest.mark.torch
        ),
        pytest.param(
            {"preset": "streaming-diloco", "local": _ADAMW, "attack": {"kind": "ipm"}},
            marks=pytest.mark.torch,
        ),
    ],
)
def test_built_in_training_agrees_in_both_engines(tables: dict[str, Any], tmp_path: Path) -> None:
    mean = {} if "preset" in tables else {"aggregator": {"kind": "mean"}}

    compare_engines(prepare(read_experiment(_BUILT_IN | mean | tables)), tmp_path, per_process=2)


def test_devices_train_while_their_reply_is_in_transit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No reply leaves before its process has begun the next round, and no round trains twice."""
    has_begun = {round: threading.Event() for round in range(1, ROUNDS)}
    used_results = []
    send = pending_reply.PendingReply._send

    def announce(group: Any, assignment: Any, states: Any) -> Any:
        has_begun[assignment.round].set()
        return train_ahead(group, assignment, states)

    def note(group: Any, assignment: Any, states: Any, trained: Any) -> Any:
        used_results.append(trained is not None)
        return device_messages(group, assignment, states, trained)

    async def send_late(reply: Any, *arguments: Any) -> None:
        event = has_begun.get(reply._reply.assignment.round + 1)
        assert event is None or await asyncio.to_thread(event.wait, PATIENCE_S)
        await send(reply, *arguments)

    monkeypatch.setattr(stream, "train_ahead", announce)
    monkeypatch.setattr(stream, "device_messages", note)
    monkeypatch.setattr(pending_reply.PendingReply, "_send", send_late)
    tables = _BUILT_IN | {"devices": {"count": 2, "overlap": True}}
    compare_engines(prepare(read_experiment(tables)), tmp_path, per_process=2)

    assert used_results == [False, True, True, True, True]


@pytest.mark.long
def test_device_processes_resume_to_the_same_model() -> None:
    tables = _BUILT_IN | {"name": "overlap", "devices": {"count": 2, "overlap": True}}
    file = write_experiment_file(Path.cwd(), tables)
    for options in (["--set=rounds=2"], ["--resume"]):
        done = run_comlad("run", file, "--per-process=2", "--out=resumed", *options)
        assert done.returncode == 0, done.stderr

    uninterrupted = run_simulated(prepare(read_experiment(tables)), Path("whole"))
    assert summary_in(Path("resumed"))["model_sha256"] == uninterrupted["model_sha256"]


def run_scripts(engine: str, *arguments: str, settings: Sequence[str] = ()) -> list[dict[str, Any]]:
    """Run two scripts into the directory `engine`, and return their logs."""
    command = ["python", overlap_script.__file__, *arguments]
    tables = {
        "name": "overlap",
        "rounds": ROUNDS,
        "preset": "fedavg",
        "devices": {"count": 2, "command": command, "overlap": True, "quorum": 1},
        "problem": {"kind": "script", "initial": "initial.safetensors"},
        "evaluation": {"every": 1, "maximize": "site_weight"},
    }
    file = write_experiment_file(Path.cwd(), with_assignments(tables, settings))
    done = run_comlad("run", file, "--engine", engine, "--out", engine)
    assert done.returncode == 0 or "leave" in arguments, done.stderr
    return [json.loads(Path(f"site-{device}.json").read_text()) for device in range(2)]


@pytest.mark.long
def test_scripts_start_from_their_own_update_and_score_the_global_model() -> None:
    logs = run_scripts("processes", "skip")

    assert run_scripts("inprocess", "skip") == logs
    networked, simulated = summary_in(Path("processes")), summary_in(Path("inprocess"))
    assert networked["model_sha256"] == simulated["model_sha256"]
    assert networked["bytes"]["up"]["message"] == simulated["bytes"]["up"]["message"]
    models = [0.0, 1.5, 2.25, 2.5, 2.6875, 2.78125]  # round 2 has only the update of device 0
    for device, log in enumerate(logs):
        expected = [0.0] + [models[t] + change_of(device, t) for t in range(ROUNDS - 1)]
        if device == 1:
            expected[3] = models[3]  # it has no message in transit
        assert list(log["starts"].values()) == expected
    assert [log["rounds"] for log in logs] == [[0, 1, 2, 3, 4], [0, 1, 3, 4]]
    assert [log["evaluations"] for log in logs] == [6, 5]

    lines = Path("processes/rounds.jsonl").read_text().splitlines()
    sites = [json.loads(line)["sites"] for line in lines]
    assert [metrics["weight"] for metrics in sites] == models[:-1]
    assert all(metrics.keys() == {"weight", "local/start"} for metrics in sites)
    assert networked["best"]["value"] == models[-1]


@pytest.mark.long
@pytest.mark.parametrize("final_model", ["true", "false"])
def test_an_early_stop_undoes_the_round_that_was_trained_ahead(final_model: str) -> None:
    settings = ['evaluation={every=1,minimize="site_weight",patience=1}']
    settings.append(f"devices.final_model={final_model}")
    logs = run_scripts("processes", settings=settings)

    assert run_scripts("inprocess", settings=settings) == logs
    assert [list(log["starts"]) for log in logs] == [["0", "1", "2"]] * 2
    assert [log["rounds"] for log in logs] == [[0, 1]] * 2


@pytest.mark.long
def test_a_repeated_round_leaves_the_state_of_one_evaluation() -> None:
    devices = {"count": 1, "command": ["python", overlap_script.__file__], "overlap": True}
    problem = {"kind": "script", "initial": "initial.safetensors"}
    tables = {"rounds": 1, "preset": "fedavg", "devices": devices, "problem": problem}
    prepared = prepare(read_experiment(tables, Path.cwd()))

    with running_scripts(prepared):
        for _ in range(2):  # as after a restart of the server
            plan = first_plan(prepared)
            _, states = device_messages(prepared.device_group(), plan.assignment_for([0]), {})
        script = cast("ScriptUpdate", prepared.method.local).scripts[0]
        script.continue_from(states[0].estimator)
        script.finish(plan.model, plan.buffers)

    log = json.loads(Path("site-0.json").read_text())
    assert (log["rounds"], log["evaluations"]) == ([0], 2)  # the round's model, and the final one


@pytest.mark.long
def test_the_last_update_counts_although_its_script_has_left() -> None:
    run_scripts("processes", "leave")

    assert summary_in(Path("processes"))["accepted"] == 2 * ROUNDS
