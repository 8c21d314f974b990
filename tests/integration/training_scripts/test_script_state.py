"""The state of training scripts survives restarts of sites and of the server."""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.cluster import (
    PATIENCE_S,
    free_address,
    run_comlad,
    serving,
    summary_in,
    wait_for_released_states,
    wait_until,
    write_experiment_file,
)
from support.notices import codes, only_notice
from support.scripts import stateful_script

import comlad

pytestmark = pytest.mark.integration

SCRIPT = stateful_script.__file__
ENGINES = ["inprocess", pytest.param("processes", marks=pytest.mark.long)]


@pytest.fixture(autouse=True)
def _in_a_project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    model = stateful_script.new_model()
    comlad.save_initial(model, "initial.safetensors", keep_local=stateful_script.KEEP_LOCAL)


def experiment(*faults: str, rounds: int, preset: str = "fedavg", **devices: Any) -> dict[str, Any]:
    return {
        "name": "stateful",
        "rounds": rounds,
        "preset": preset,
        "devices": {"count": 2, "command": ["python", SCRIPT, *faults], **devices},
        "problem": {"kind": "script", "initial": os.path.abspath("initial.safetensors")},
    }


def run(tables: dict[str, Any], engine: str, out: str, *options: str) -> str:
    """Run an experiment with `comlad run`, and return its output."""
    file = write_experiment_file(Path.cwd(), tables)
    done = run_comlad("run", file, "--engine", engine, "--out", out, *options)
    assert done.returncode == 0, done.stderr
    return done.stdout + done.stderr


def take_final_models(count: int = 2) -> list[dict[str, list[float]]]:
    """Read and delete the files that the scripts have written after their loops."""
    models = []
    for path in sorted(Path.cwd().glob("final-*.npz")):
        with np.load(path) as arrays:
            models.append({name: arrays[name].tolist() for name in arrays})
        path.unlink()
    assert len(models) == count
    return models


class Site:
    """A script that is started again whenever it is killed."""

    def __init__(self, address: str, device: int, faults: tuple[str, ...]) -> None:
        self._variables = {**os.environ, "COMLAD_SERVER": address, "COMLAD_DEVICE": str(device)}
        self._command = [sys.executable, SCRIPT, *faults]
        self.log = Path(f"site-{device}.log")
        self.process = self._start()

    def _start(self) -> subprocess.Popen[bytes]:
        with self.log.open("a") as log:
            return subprocess.Popen(self._command, env=self._variables, stderr=log)

    def has_finished(self) -> bool:
        status = self.process.poll()
        assert status is None or status <= 0, self.log.read_text()
        if status:
            self.process = self._start()
        return status == 0


@contextmanager
def sites(address: str, *faults: str, count: int = 2) -> Iterator[list[Site]]:
    started = [Site(address, device, faults) for device in range(count)]
    try:
        yield started
    finally:
        for site in started:
            site.process.kill()
            site.process.wait(PATIENCE_S)


def supervise(running: list[Site], until_file: str | None = None) -> None:
    """Restart killed sites until all have finished, or until a file exists."""

    def is_done() -> bool:
        finished = [site.has_finished() for site in running]
        return all(finished) if until_file is None else Path(until_file).exists()

    wait_until(is_done, until_file or "the sites")


@pytest.mark.long
@pytest.mark.parametrize(
    ("preset", "checkpoint_every"),
    [("sparseloco", 2), pytest.param("fedavg", 50, marks=pytest.mark.long)],
)
def test_kills_on_both_sides_and_an_extension_change_nothing(
    preset: str, checkpoint_every: int, tmp_path: Path
) -> None:
    run(experiment(rounds=8, preset=preset, quorum=2), "inprocess", "undisturbed")
    expected = take_final_models()
    address = free_address()
    options = "--resume", "--checkpoint-every", checkpoint_every
    tables = experiment(rounds=6, preset=preset, quorum=2, too_few="wait")

    with sites(address, "kill:1:1", "wait:0:3", "kill:0:final") as running:
        with serving(tables, tmp_path, *options, listen=address):
            supervise(running, until_file="wait-0-3")
        Path("continue").touch()
        with serving(tables, tmp_path, *options, listen=address):
            supervise(running)
    assert [model["rounds"] for model in take_final_models()] == [list(range(6))] * 2

    with serving(tables | {"rounds": 8}, tmp_path, *options) as server:
        with sites(server.address) as running:
            supervise(running)
        summary = server.finish()

    assert take_final_models() == expected
    assert summary["model_sha256"] == summary_in(Path("undisturbed"))["model_sha256"]
    assert "lost_states" not in summary


@pytest.mark.long
@pytest.mark.parametrize("engine", ENGINES)
def test_a_resumed_run_keeps_only_the_state_of_accepted_updates(engine: str) -> None:
    faults = "skip:0:0", "skip:1:2"
    run(experiment(*faults, rounds=5), "inprocess", "whole")
    expected = take_final_models()
    for marker in Path.cwd().glob("skip-*"):
        marker.unlink()

    run(experiment(*faults, rounds=3), engine, "parts", "--checkpoint-every=1")
    run(experiment(*faults, rounds=5), engine, "parts", "--checkpoint-every=1", "--resume")

    assert take_final_models() == expected
    assert [model["rounds"] for model in expected] == [[1, 2, 3, 4], [0, 1, 3, 4]]
    assert "lost_states" not in summary_in(Path("parts"))
    assert not Path("state").exists()  # `comlad run` keeps everything in its own directory


@pytest.mark.long
@pytest.mark.parametrize("engine", ENGINES)
def test_reports_a_state_whose_structure_has_changed_as_lost(engine: str) -> None:
    run(experiment(rounds=2, count=1), engine, "out", "--checkpoint-every=1")
    changed = experiment("changed", rounds=3, count=1)

    output = run(changed, engine, "out", "--checkpoint-every=1", "--resume")

    assert summary_in(Path("out"))["lost_states"] == {"0": 1}
    warning = only_notice(summary_in(Path("out")), "run-has-lost-state")
    assert warning.devices == (0,)
    assert warning.text in output
    assert [model["rounds"] for model in take_final_models(count=1)] == [[2]]


@pytest.mark.long
def test_both_sides_report_a_state_that_is_lost_before_the_final_model(tmp_path: Path) -> None:
    with (
        serving(experiment(rounds=2, quorum=2), tmp_path) as server,
        sites(server.address, "kill:0:final", "wait:1:final") as running,
    ):
        running[0].process.wait(PATIENCE_S)
        wait_until(Path("wait-1-final").exists, "device 1 to stop writing its state")
        wait_for_released_states(Path("state/comlad"), still_running=1)
        shutil.rmtree("state")
        supervise(running, until_file="final-0.npz")
        Path("continue").touch()
        supervise(running)
        summary = server.finish()

    assert summary["lost_states"] == {"0": 1}
    assert server.says("device 0 lost its state")
    assert "device 0 has lost its state after round 1" in running[0].log.read_text()


@pytest.mark.long
def test_a_device_replaces_its_deleted_state_directory(tmp_path: Path) -> None:
    faults = ("wait:0:1", "kill:0:3")
    with (
        serving(experiment(rounds=5, count=1), tmp_path) as server,
        sites(server.address, *faults, count=1) as running,
    ):
        supervise(running, until_file="wait-0-1")
        shutil.rmtree("state", ignore_errors=True)  # the device may be writing
        Path("continue").touch()
        supervise(running)
        summary = server.finish()

    assert [model["rounds"] for model in take_final_models(count=1)] == [[0, 1, 2, 3, 4]]
    assert "lost_states" not in summary
    assert "run-has-lost-state" not in codes(summary)


@pytest.mark.long
def test_a_device_reports_that_it_cannot_save_until_the_directory_is_back(tmp_path: Path) -> None:
    Path("state").symlink_to(tmp_path / "disk")
    Path("disk").mkdir()
    with (
        serving(experiment(rounds=5, count=1), tmp_path) as server,
        sites(server.address, "wait:0:1", "pause:0:2", "kill:0:3", count=1) as running,
    ):
        supervise(running, until_file="wait-0-1")
        Path("disk").rename("unmounted")
        Path("continue").touch()
        supervise(running, until_file="pause-0-2")
        Path("disk").mkdir()
        Path("pause-is-over").touch()
        supervise(running)
        summary = server.finish()

    assert 0 in only_notice(summary, "devices-cannot-save-state").devices
    assert server.says("reported that saving the state has failed")
    assert [model["rounds"] for model in take_final_models(count=1)] == [[0, 1, 2, 3, 4]]
