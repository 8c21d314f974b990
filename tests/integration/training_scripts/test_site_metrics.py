"""Site metrics, the best model, early stopping and the final model, in both engines."""

import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc.aio
import numpy as np
import pytest
from safetensors.numpy import load_file
from support.clients import new_client
from support.cluster import PATIENCE_S, wait_until, write_experiment_file
from support.expected_errors import raises
from support.loopback import loopback_server, run_on_loopback
from support.scripts import table_script
from support.summaries import purpose_bytes

import comlad
from comlad.experiment.toml_tables import read_experiment
from comlad_cli.engines.run import RunSettings, run_prepared
from comlad_cli.main import main
from comlad_device.client.client import Client
from comlad_device.connection import downloads, rpc
from comlad_device.connection.downloads import FinalModelRequest
from comlad_server.coordinator import _final
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun

pytestmark = pytest.mark.integration

EVALUATE = """
from pathlib import Path
import numpy as np

def evaluate(model):
    with np.load(Path(__file__).with_name("own-5.npz")) as samples:
        logits = samples["features"] @ model["w"]
        return {"held_out_loss": np.mean(np.logaddexp(0, logits) - samples["labels"] * logits)}
"""
STOPPING = {
    "sites": {"every": 2, "minimize": "site_loss", "patience": 2},
    "server": {"every": 2, "minimize": "held_out_loss", "patience": 2},
}


@pytest.fixture
def data(tmp_path: Path) -> Path:
    """The directory of the devices' files. The sixth file is the server's test set."""
    table_script.write_samples(tmp_path, [20] * 6)
    (tmp_path / "evaluate.py").write_text(EVALUATE)
    return tmp_path


def tables(data: Path, *behaviors: str, count: int = 1, **changes: Any) -> dict[str, Any]:
    command = table_script.command(data, *behaviors)
    return {
        "name": "sites",
        "rounds": 100,
        "devices": {"count": count, "command": command} | changes.pop("devices", {}),
        "problem": table_script.problem(data) | {"evaluate": f"{data}/evaluate.py:evaluate"},
        "aggregator": {"kind": "trimmed-mean"},
        "step": {"learning_rate": 1.0},
        **changes,
    }


def attacked(data: Path, count: int = 3, **changes: Any) -> dict[str, Any]:
    devices = {"byzantine": [1], "deadline_s": PATIENCE_S}
    return tables(data, count=count, devices=devices, attack={"kind": "sign-flip"}, **changes)


def reporting(data: Path, *behaviors: str, **changes: Any) -> PreparedRun:
    return prepare(read_experiment(tables(data, *behaviors, **changes)))


def built_in(data: Path, **changes: Any) -> dict[str, Any]:
    problem = {"kind": "softmax-regression", "data": str(data / "own-0.npz")}
    return {"name": "shared", "problem": problem, "step": {"learning_rate": 0.3}, **changes}


@pytest.mark.long
@pytest.mark.parametrize("evaluation", STOPPING.values(), ids=STOPPING)
def test_both_engines_and_a_replay_stop_early_alike(
    data: Path, tmp_path: Path, evaluation: dict[str, Any], capsys: pytest.CaptureFixture[str]
) -> None:
    experiment = attacked(data, evaluation=evaluation)
    prepared = prepare(read_experiment(experiment))
    out = tmp_path / "networked"
    file = write_experiment_file(tmp_path, experiment)

    networked = run_on_loopback(prepared, out)
    local = run_prepared(prepared, tmp_path / "local", RunSettings("inprocess")).to_json()
    replay = "--replay", str(out / "rounds.jsonl"), "--out", str(tmp_path / "replay"), "--json"
    main(["run", str(file), "--engine", "inprocess", *replay])
    replayed = json.loads(capsys.readouterr().out)

    assert networked["stopped_early"]
    assert 0 < networked["best"]["rounds"] < networked["rounds"] < 100
    assert networked["sites"]["rounds"] == networked["rounds"]
    assert networked["final_model"]["received"] == [0, 1, 2]
    assert "recovery" not in networked["traffic"]["purposes"]
    for key in ("rounds", "best", "sites", "model_sha256", "metrics"):
        assert networked[key] == local[key] == replayed[key]
    for way, layers in local["bytes"].items():
        assert layers["message"] == networked["bytes"][way]["message"]
    shorter = comlad.run(attacked(data, rounds=local["best"]["rounds"]))
    for directory in (out, tmp_path / "local"):
        assert np.array_equal(load_file(directory / "best/model.safetensors")["w"], shorter.model)


@pytest.mark.long
@pytest.mark.parametrize("evaluation", STOPPING.values(), ids=STOPPING)
def test_the_best_model_and_the_patience_survive_a_resume(
    data: Path, tmp_path: Path, evaluation: dict[str, Any]
) -> None:
    def run(rounds: int, **options: Any) -> comlad.FinishedRun:
        experiment = tables(data, rounds=rounds, evaluation=evaluation)
        return comlad.run(experiment, **options)

    whole = run(100)
    run(whole.summary["best"]["rounds"] + 2, out=tmp_path / "out")
    resumed = run(100, out=tmp_path / "out", resume=True)

    assert whole.summary["stopped_early"]
    assert resumed.summary["rounds"] == whole.summary["rounds"]
    assert resumed.summary["best"] == whole.summary["best"]
    assert resumed.best_model is not None
    assert whole.best_model is not None
    assert np.array_equal(resumed.best_model, whole.best_model)


def test_site_metrics_belong_to_the_round_of_their_model(data: Path) -> None:
    longer, shorter = (comlad.run(attacked(data, count=5, rounds=t)) for t in (5, 3))

    losses = sorted(each["loss"] for each in shorter.site_metrics.values())
    assert shorter.metrics["site_loss"] == pytest.approx(np.mean(losses[1:-1]))
    assert longer.rounds.set_index("rounds")["site_loss"][3] == shorter.metrics["site_loss"]
    assert longer.rounds["site_loss"].notna().all()


@pytest.mark.long
@pytest.mark.usefixtures("no_figures")
def test_a_study_uses_site_metrics_if_the_server_has_none(data: Path, tmp_path: Path) -> None:
    experiment = tables(data, count=2, rounds=4)
    del experiment["problem"]["evaluate"], experiment["name"]
    study = {"seeds": [0], "table": {"value": "site_accuracy"}}

    runs = comlad.study({**study, "experiment": experiment}, out=tmp_path / "study").runs

    alone = comlad.run(experiment | {"name": "alone", "seed": 0})
    assert runs["site_accuracy"].tolist() == [alone.metrics["site_accuracy"]]


def saving(address: str, devices: tuple[int, ...], directory: Path) -> Client:
    return new_client(address, devices, final=FinalModelRequest(directory))


@pytest.mark.long
def test_a_device_saves_the_model_of_the_server_that_it_confirms(
    data: Path, tmp_path: Path
) -> None:
    """The same request meets two servers, as if the first had crashed before the confirmation."""
    final = FinalModelRequest(tmp_path / "saved")

    for rate in (0.1, 0.2):
        experiment = built_in(data, rounds=1, devices={"count": 3}, step={"learning_rate": rate})
        with loopback_server(experiment, tmp_path / str(rate)) as server:
            server.run(new_client(server.address, (0, 1, 2), final=final)).result(PATIENCE_S)
            server.finish()

        saved = (tmp_path / "saved/model.npy").read_bytes()
        assert saved == (server.out / "model.npy").read_bytes()


@pytest.mark.long
def test_devices_save_the_exact_model_even_if_they_arrive_after_the_last_round(
    data: Path, tmp_path: Path
) -> None:
    devices = {"count": 3, "quorum": 2, "deadline_s": 0.2}
    experiment = built_in(data, rounds=3, devices=devices, downlink={"bits": 4})

    with loopback_server(experiment, tmp_path, stay_s=PATIENCE_S) as server:
        assert server.run(saving(server.address, (0, 1), tmp_path / "a")).result(PATIENCE_S)
        wait_until(lambda: server.count("staying") > 0, "the end of the run")
        assert server.run(saving(server.address, (2,), tmp_path / "b")).result(PATIENCE_S)
        summary = server.finish()
    with loopback_server(experiment, tmp_path, resume=True, stay_s=PATIENCE_S) as again:
        assert again.run(saving(again.address, (0, 1, 2), tmp_path / "c")).result(PATIENCE_S)
        again.finish()

    assert summary["final_model"]["received"] == [0, 1]
    assert purpose_bytes(summary, "setup")["down"]["tcp"] > summary["final_model"]["bytes"]
    for name in ("a", "b", "c"):
        for file in ("model.npy", "model.json"):
            assert (tmp_path / name / file).read_bytes() == (server.out / file).read_bytes()
        assert "seed" not in (tmp_path / name / "experiment.toml").read_text()
    with raises("exists", "--save"):
        FinalModelRequest(tmp_path / "a")


@pytest.mark.long
def test_a_slow_evaluation_misses_the_summary_but_ends_normally(
    data: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_final, "SILENCE_S", 0.05)  # shorter than the interval of `Working`
    prepared = reporting(data, "blocked", count=2, rounds=2)

    with loopback_server(prepared, tmp_path, stay_s=PATIENCE_S) as server:
        clients = [server.connect([device]) for device in range(2)]
        wait_until(lambda: server.count("staying") > 0, "the summary")
        (data / "continue").touch()
        assert [client.exception(PATIENCE_S) for client in clients] == [None] * 2
        summary = server.finish()

    assert summary["final_model"]["missing"] == [0, 1]
    assert "sites" not in summary


@pytest.mark.long
def test_a_download_of_the_final_model_continues_on_a_new_connection(
    data: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    offsets = list[int]()
    fetch = rpc.fetch_dataset

    async def breaking(*arguments: Any) -> AsyncIterator[bytes]:
        if arguments[-1] == "final model":
            offsets.append(arguments[3])
        async for chunk in fetch(*arguments):
            if len(offsets) == 1:
                yield chunk[:100]
                empty = grpc.aio.Metadata()
                raise grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, empty, empty, "broken")
            yield chunk

    monkeypatch.setattr(downloads, "fetch_dataset", breaking)

    summary = run_on_loopback(reporting(data, rounds=2), tmp_path / "out")

    assert offsets == [0, 100]
    assert summary["sites"]["rounds"] == 2


@pytest.mark.long
def test_the_final_reports_replace_the_best_model_that_was_written_before_them(
    data: Path, tmp_path: Path
) -> None:
    evaluation = {"every": 1, "minimize": "site_loss"}
    prepared = reporting(data, rounds=2, evaluation=evaluation, step={"learning_rate": 0.01})
    out = tmp_path / "out"

    summary = run_on_loopback(prepared, out)

    assert summary["best"]["rounds"] == 2
    assert (out / "best/model.safetensors").read_bytes() == (out / "model.safetensors").read_bytes()
    assert not list(out.glob("best.*"))
