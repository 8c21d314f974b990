"""The server's operator steers the sites: [script], resumed runs, and --keep-running."""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.cluster import PATIENCE_S, SMALL, free_address, wait_until, write_experiment_file
from support.cluster import devices as started_devices
from support.expected_errors import raises
from support.loopback import loopback_server
from support.scripts import settings_script

import comlad
from comlad.errors import ComladError, RoundError
from comlad_cli.engines.replay import replay_run
from comlad_cli.output.text import describe_outcome
from comlad_cli.study.run_result import read_run
from comlad_server.records.reader import RunReader
from comlad_server.records.summary import Summary

pytestmark = pytest.mark.integration

SCRIPT = [sys.executable, settings_script.__file__]
DEVICE = [sys.executable, "-m", "comlad_device"]
SCALED_ATTACK = """
from dataclasses import dataclass

@dataclass(frozen=True)
class Scaled:
    def __call__(self, view):
        return {factor} * view.honest
"""


@pytest.fixture(autouse=True)
def _in_a_project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    comlad.save_initial({"w": np.zeros(1)}, "initial.safetensors")


def experiment(name: str = "first", rounds: int = 4, **script: Any) -> dict[str, Any]:
    return {
        "name": name,
        "rounds": rounds,
        "preset": "fedavg",
        "devices": {"count": 1},
        "problem": {"kind": "script", "initial": os.path.abspath("initial.safetensors")},
        "script": script,
    }


@contextmanager
def site(address: str, *command: str) -> Iterator[subprocess.Popen[bytes]]:
    """The process of device 0. Its log goes to the file "site.log"."""
    variables = {**os.environ, "COMLAD_SERVER": address, "COMLAD_DEVICE": "0"}
    with (
        Path("site.log").open("wb") as log,
        subprocess.Popen(command, env=variables, stderr=log) as process,
    ):
        try:
            yield process
        finally:
            process.kill()


def device_log() -> str:
    return Path("site.log").read_text("utf-8")


def started_scripts() -> list[str]:
    return Path("starts").read_text("utf-8").splitlines()


def finish(tables: dict[str, Any], address: str, directory: str = ".") -> tuple[float, Any]:
    """Run or resume an experiment, and return its final weight and its summary."""
    with loopback_server(tables, Path(directory), listen=address, resume=True) as server:
        summary = server.finish()
    return np.load(server.out / "model.npy").item(), summary


def stop_in_round_2(tables: dict[str, Any], address: str, directory: str = ".") -> None:
    """Stop the server while the script computes round 2, whose result the device then keeps."""
    Path("hold").touch()
    with loopback_server(tables, Path(directory), listen=address) as server:
        wait_until(Path("holding").exists, "round 2")
        server.stop()
    Path("hold").unlink()


class TestChangedSettings:
    def test_a_running_script_repeats_its_round_with_the_new_value(self) -> None:
        address = free_address()
        with site(address, *SCRIPT) as script:
            stop_in_round_2(experiment(step=1), address)
            weight, summary = finish(experiment(step=10, rounds=5), address)
            assert script.wait(PATIENCE_S) == 0, device_log()

        assert weight == 2 * 1 + 3 * 10
        assert started_scripts() == [f"{summary['run_id']} first"]
        assert summary["script_history"] == [
            {"from_round": 0, "rounds": 4, "device_count": 1, "config": {"step": 1}},
            {"from_round": 2, "rounds": 5, "device_count": 1, "config": {"step": 10}},
        ]

    @pytest.mark.long
    def test_a_device_replaces_a_script_that_keeps_the_old_value(self) -> None:
        address = free_address()
        with site(address, *DEVICE, "--", *SCRIPT, "early", "accept") as device:
            stop_in_round_2(experiment(step=1), address)
            weight, summary = finish(experiment(step=10), address)
            assert device.wait(PATIENCE_S) == 0, device_log()

        assert weight == 2 * 1 + 2 * 10
        assert len(started_scripts()) == 2
        assert summary["faults"]["missing"] == 0

    @pytest.mark.long
    def test_a_fresh_script_that_cannot_use_the_state_reports_its_loss(self) -> None:
        address = free_address()
        with site(address, *DEVICE, "--", *SCRIPT, "early") as device:
            stop_in_round_2(experiment(step=1), address)
            Path("edited").touch()
            _, summary = finish(experiment(step=10), address)
            assert device.wait(PATIENCE_S) == 0, device_log()

        assert summary["lost_states"]
        assert "has lost its state after round 1" in device_log()

    @pytest.mark.long
    def test_a_directly_started_script_that_keeps_the_old_value_fails(self) -> None:
        address = free_address()
        with site(address, *SCRIPT, "early") as script:
            stop_in_round_2(experiment(step=1), address)
            with loopback_server(
                experiment(step=10), Path(), listen=address, resume=True
            ) as server:
                assert script.wait(PATIENCE_S) == 1
                summary = server.stop()

        assert summary["rounds"] == 2
        assert (
            "run.config['step'] has changed from 1 to 10, but the script has used" in device_log()
        )

    @pytest.mark.long
    def test_a_script_whose_state_has_decayed_the_old_value_fails(self) -> None:
        tables = experiment(rounds=2, step=1)
        tables["devices"]["command"] = [*SCRIPT, "early", "decay"]
        comlad.run(tables, out="out", progress=False)

        changes = {"rounds": 3, "script.step": 10}
        with pytest.raises(ComladError, match=r'accept_changes=\["script.step"\]'):
            comlad.run(tables, changes, out="out", resume=True, progress=False)

        resumed = comlad.run(tables, {"rounds": 3}, out="out", resume=True, progress=False)
        assert resumed.model.item() == 1 + 0.5 + 0.25

    @pytest.mark.long
    @pytest.mark.parametrize("mode", ["loop", "early"])
    def test_a_replay_follows_the_recorded_values_or_refuses(self, mode: str) -> None:
        tables = experiment(rounds=2, step=1)
        tables["devices"]["command"] = [*SCRIPT, mode, "accept"]
        first = comlad.run(tables, out="out", progress=False)
        changes = {"rounds": 3, "script.step": 10}
        resumed = comlad.run(tables, changes, out="out", resume=True, progress=False)
        reader = RunReader(Path("out"))
        reader.rows()

        assert resumed.model.item() == 2 * 1 + 10
        assert "script    step: 1 -> 10 from round 2" in describe_outcome(
            Summary.from_json(resumed.summary)
        )
        assert started_scripts() == [f"{first.summary['run_id']} first"] * 2
        if mode == "loop":
            assert replay_run(reader).is_exact
        else:
            with raises("conflict", "--replay"):
                replay_run(reader)


@pytest.mark.long
def test_a_study_does_not_take_the_last_finite_score_of_a_diverged_run_as_its_result() -> None:
    script = """if True:
        import numpy as np, comlad
        model = {"w": np.zeros(1)}
        with comlad.join(model, evaluate=lambda m: {"loss": np.exp(m["w"][0])}, version="1") as run:
            for round in run:
                model["w"] += 400
                round.send(samples=1)
    """
    tables = experiment()
    tables["evaluation"] = {"every": 1}
    tables["devices"]["command"] = [sys.executable, "-c", script]
    with raises("diverged", error=RoundError):
        comlad.run(tables, out="out", progress=False)

    result = read_run(Path("out"))

    assert result.verdict == "diverged"
    assert "site loss is not finite" in str(result.failure)


@pytest.mark.long
def test_an_attacker_follows_the_edits_of_its_files_between_runs(tmp_path: Path) -> None:
    address = free_address()
    devices = SMALL["devices"] | {"byzantine": [0]}
    tables = SMALL | {"rounds": 2, "devices": devices, "aggregator": {"kind": "mean"}}
    custom = {"kind": f"{tmp_path}/scaled.py:Scaled"}
    edits = [
        ({"kind": "sign-flip"}, 1),
        ({"kind": "alie", "z": 0.5}, 1),
        (custom, 3),
        (custom, -40),
    ]
    file = write_experiment_file(tmp_path, tables | {"attack": {"kind": "sign-flip"}})
    attacker = [sys.executable, "-m", "comlad_device.byzantine", f"--experiment={file}"]

    networked = []
    simulated = []
    with (
        site(address, *attacker, "--keep-running"),
        started_devices(address, "1-3", options=["--keep-running"]),
    ):
        for number, (attack, factor) in enumerate(edits):
            Path("scaled.py").write_text(SCALED_ATTACK.format(factor=factor))
            edited = tables | {"attack": attack}
            write_experiment_file(tmp_path, edited)
            with loopback_server(edited, Path(f"run-{number}"), listen=address) as server:
                networked.append(server.finish()["model_sha256"])
            simulated.append(comlad.run(edited, progress=False).summary["model_sha256"])

    assert networked == simulated
    assert len(set(networked)) == len(edits)


@pytest.mark.long
def test_a_device_takes_part_in_one_run_after_another() -> None:
    address = free_address()
    with site(address, *DEVICE, "--keep-running", "--save=models", "--", *SCRIPT) as device:
        selecting = experiment(step=1) | {"evaluation": {"maximize": "site_weight"}}
        first_weight, first = finish(selecting, address, "first")
        assert first["best"]["rounds"] == 4

        # The finished run is served again. The device asks, but does not join.
        with loopback_server(
            selecting, Path("first"), listen=address, resume=True, stay_s=PATIENCE_S
        ) as server:
            server.finish()
        assert server.count("told") == 1
        assert len(started_scripts()) == 1

        extended_weight, _ = finish(selecting | {"rounds": 6}, address, "first")

        # The script fails in this run, because its setting is missing.
        with loopback_server(experiment("broken"), Path("broken"), listen=address) as server:
            wait_until(lambda: "trying again in 2 s" in device_log(), "the second failure")
            server.stop()

        stop_in_round_2(experiment("replaced", step=100), address, "replaced")
        last_weight, last = finish(experiment("../last", step=1), address, "last")
        wait_until(
            lambda: device_log().count("waiting for the next run") == 3, "the end of the run"
        )
        assert device.poll() is None

    assert (first_weight, extended_weight, last_weight) == (4, 6, 4)
    assert "run.config has no key 'step'; add it to [script]" in device_log()
    assert started_scripts()[-1] == f"{last['run_id']} ../last"
    saved = {path.parent.name: np.load(path).item() for path in Path("models").glob("*/model.npy")}
    assert saved == {
        f"first-{first['run_id'][:8]}": 4,
        f"first-{first['run_id'][:8]}-2": 6,
        f"last-{last['run_id'][:8]}": 4,
    }
