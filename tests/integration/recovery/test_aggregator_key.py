"""The key of the history filter's sketch: secret for remote devices, and kept with the run."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.cluster import run_summary, write_experiment_file
from support.loopback import loopback_server
from support.parity import is_replayed

import comlad
from comlad.experiment.toml_tables import read_experiment
from comlad_cli.main import main
from comlad_server.setup.prepare import prepare

pytestmark = [pytest.mark.central, pytest.mark.integration]

# The model is longer than a sketch, so the key changes the weights of the updates.
TABLES: dict[str, Any] = {
    "name": "sketched",
    "rounds": 6,
    "devices": {"count": 4, "byzantine": [3]},
    "problem": {"kind": "linear-regression", "dimension": 5000},
    "attack": {"kind": "zero"},
    "step": {"learning_rate": 1e-8},
}


def serve(directory: Path, rounds: int = 6, **options: Any) -> Any:
    """Run a server whose devices comlad has not started, and return the model in `out`."""
    prepared = prepare(read_experiment(TABLES | {"rounds": rounds}))
    with (
        loopback_server(prepared, directory, checkpoint_every=2, **options) as server,
        server.devices([0, 1, 2], [3]),
    ):
        server.finish()
    return np.load(server.out / "model.npy")


def key_in(out: Path) -> Any:
    return json.loads((out / "run.json").read_bytes()).get("aggregator_key")


def test_remote_runs_have_different_keys(tmp_path: Path) -> None:
    serve(tmp_path / "first", rounds=1)
    serve(tmp_path / "second", rounds=1)

    assert key_in(tmp_path / "first/out") != key_in(tmp_path / "second/out")


def test_the_key_changes_the_model_and_a_replay_knows_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The keys are fixed, because some pairs give the same model: the histories decide few steps.
    keys = iter([bytes([1] * 16), bytes([2] * 16)])
    monkeypatch.setattr("comlad_server.server.new_secret_key", lambda _: next(keys))

    first = serve(tmp_path / "first")
    second = serve(tmp_path / "second")

    assert not np.array_equal(first, second)
    assert is_replayed(tmp_path / "first/out")
    assert is_replayed(tmp_path / "second/out")


def test_the_key_is_in_no_result_or_setting(tmp_path: Path) -> None:
    serve(tmp_path)

    key = key_in(tmp_path / "out").encode()
    files = [file for file in (tmp_path / "out").iterdir() if file.is_file()]
    assert [file.name for file in files if key in file.read_bytes()] == ["run.json"]


def test_a_saved_replay_takes_over_the_key(tmp_path: Path) -> None:
    model = serve(tmp_path / "first")
    replay = ["--engine=inprocess", f"--replay={tmp_path}/first/out/rounds.jsonl"]

    main(["run", f"{tmp_path}/first/out/resolved.toml", *replay, f"--out={tmp_path}/replay"])

    assert np.array_equal(np.load(tmp_path / "replay/model.npy"), model)
    assert is_replayed(tmp_path / "replay")


def test_a_resumed_server_keeps_its_key_even_without_run_json(tmp_path: Path) -> None:
    serve(tmp_path, rounds=4)
    key = key_in(tmp_path / "out")
    (tmp_path / "out/run.json").unlink()

    serve(tmp_path, resume=True)

    assert key_in(tmp_path / "out") == key


def test_a_simulation_resumes_a_remote_run_with_its_key(tmp_path: Path) -> None:
    serve(tmp_path, rounds=4)

    comlad.run(TABLES, out=tmp_path / "out", resume=True, progress=False)

    assert key_in(tmp_path / "out") is not None
    assert is_replayed(tmp_path / "out")


def test_a_launcher_of_local_devices_gets_the_model_of_a_simulation(tmp_path: Path) -> None:
    model = serve(tmp_path, has_local_devices=True)

    assert key_in(tmp_path / "out") is None
    assert np.array_equal(model, comlad.run(TABLES, progress=False).model)


@pytest.mark.long
def test_local_processes_derive_the_key_from_the_seed(tmp_path: Path) -> None:
    file = write_experiment_file(tmp_path, TABLES)

    networked = run_summary(file, tmp_path / "networked", "--engine=processes")
    simulated = run_summary(file, tmp_path / "simulated", "--engine=inprocess")

    assert key_in(tmp_path / "networked") is None
    assert networked["model_sha256"] == simulated["model_sha256"]
