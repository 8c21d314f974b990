"""Devices with an optimizer on a network, and their state over restarts."""

import shutil
from pathlib import Path
from typing import Any

import pytest
from support.cluster import (
    PATIENCE_S,
    devices,
    free_address,
    run_comlad,
    run_summary,
    serving,
    summary_in,
    wait_until,
    write_experiment_file,
)
from support.parity import compare_engines, run_simulated
from support.samples import exchanging

from comlad.experiment.toml_tables import read_experiment
from comlad_cli.engines.run import RunSettings, run_prepared
from comlad_server.setup.prepare import prepare
from comlad_server.storage.checkpoints import find_checkpoint

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def state_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


def undisturbed(tables: dict[str, Any], directory: Path) -> Any:
    return run_simulated(prepare(read_experiment(tables)), directory / "whole")["model_sha256"]


@pytest.mark.parametrize(
    ("preset", "attack"),
    [
        ("robust-fine-tuning", "alie"),
        pytest.param("sparseloco", "lone", marks=pytest.mark.long),
        pytest.param("diloco", "sign-flip", marks=pytest.mark.long),
    ],
)
def test_has_the_bits_of_one_process(preset: str, attack: str, tmp_path: Path) -> None:
    settings = f"preset={preset}", "devices.byzantine=1", f"attack.kind={attack}"

    compare_engines(prepare(read_experiment(exchanging(*settings, rounds=3))), tmp_path, 2)


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "setting"),
    [
        ("sgd", "preset=robust-fine-tuning"),
        ("sgd", "preset=sparseloco"),
        pytest.param("adamw", "preset=robust-fine-tuning", marks=pytest.mark.torch),
    ],
)
def test_killed_devices_and_server_lose_nothing(kind: str, setting: str, tmp_path: Path) -> None:
    tables = exchanging(setting, rounds=80)
    tables["devices"] = {"count": 3, "quorum": 3, "deadline_s": PATIENCE_S}
    if kind == "adamw":
        pytest.importorskip("torch")
        tables["local"]["optimizer"] = {"kind": kind, "learning_rate": 1e-3, "warmup": 200}
    address = free_address()
    options = ("--resume", "--checkpoint-every", 10)

    with devices(address, 0):  # each process is killed at the end of its block
        with serving(tables, tmp_path, *options, listen=address) as server:
            with devices(address, "1-2"):
                wait_until(lambda: server.rounds_closed() > 11, "a checkpoint")
            with devices(address, "1-2"):
                wait_until(lambda: server.rounds_closed() > 16, "further rounds")
            assert server.rounds_closed() < 80
        with serving(tables, tmp_path, *options, listen=address) as server, devices(address, "1-2"):
            summary = server.finish()
            wait_until(lambda: not any((tmp_path / "state/comlad").iterdir()), "no files")

    assert "lost_states" not in summary
    assert summary["model_sha256"] == undisturbed(tables, tmp_path)


@pytest.mark.long
def test_comlad_run_resumes_with_the_states_of_its_devices(tmp_path: Path) -> None:
    tables = exchanging(
        "preset=robust-fine-tuning", "devices.byzantine=1", "attack.kind=lone", rounds=8
    )
    file = write_experiment_file(tmp_path, tables)
    out = tmp_path / "out"
    run_summary(file, out, "--per-process", 4, "--set", "rounds=4")

    done = run_comlad("run", file, "--out", out, "--per-process", 4, "--resume")

    assert "without the devices'" not in done.stderr
    assert summary_in(out)["model_sha256"] == undisturbed(tables, tmp_path)


@pytest.mark.parametrize("engine", ["inprocess", pytest.param("processes", marks=pytest.mark.long)])
def test_a_finished_run_drops_large_states(engine: Any, tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setattr("comlad_cli.engines.run._LARGE_STATES_BYTES", 0)
    prepared = prepare(read_experiment(exchanging()))

    run_prepared(prepared, tmp_path, RunSettings(engine, 5, checkpoint_every=50))

    checkpoint = find_checkpoint(tmp_path, prepared)
    assert checkpoint is not None
    assert not checkpoint.snapshot.device_states()
    assert not (tmp_path / "checkpoints" / "devices").exists()
    assert "downlink/model" not in checkpoint.snapshot.arrays
    sent = checkpoint.snapshot.server_state(prepared.method).sent
    assert sent is not None
    assert sent.model.tolist() == checkpoint.snapshot.arrays["model"].tolist()


@pytest.mark.long
def test_the_states_of_a_different_run_count_as_lost(tmp_path: Path) -> None:
    file = write_experiment_file(tmp_path, exchanging())
    out = tmp_path / "a"
    other = tmp_path / "b"
    run_summary(file, out, "--per-process", 5)
    run_summary(file, other, "--per-process", 5)
    shutil.rmtree(out / "checkpoints/devices")
    shutil.copytree(other / "checkpoints/devices", out / "checkpoints/devices")

    run_comlad("run", file, "--out", out, "--per-process", 5, "--resume", "--set", "rounds=12")

    assert summary_in(out).get("lost_states") == dict.fromkeys("01234", 1)
