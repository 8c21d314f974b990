"""Dataset downloads between the real server and client."""

import asyncio
from pathlib import Path
from typing import Any

import grpc
import numpy as np
import pytest
from support.clients import new_client
from support.cluster import PATIENCE_S, SMALL, devices, summary_in, wait_until
from support.loopback import loopback_server, run_on_loopback
from support.parity import run_simulated
from support.retransmissions import pin_retransmissions
from support.scripts.stranger import Stranger
from support.summaries import purpose_bytes
from support.systems import needs_linux

from comlad.experiment.toml_tables import read_experiment
from comlad_device.connection.downloads import Datasets
from comlad_server.network.connections import datasets, downloads
from comlad_server.setup.prepare import prepare

pytestmark = pytest.mark.integration

TABLES = SMALL | {"problem": {"kind": "least-squares", "samples": 30, "dimension": 4000}}


def test_the_server_sends_the_bytes_from_a_valid_offset(tmp_path: Path) -> None:
    with loopback_server(TABLES, tmp_path) as server, Stranger(server.address, [0]) as device:
        sha256 = device.welcome.dataset_sha256
        data = device.fetch_dataset(sha256)

        for offset in (1, 70_001, len(data)):
            assert device.fetch_dataset(sha256, offset=offset) == data[offset:]
        with pytest.raises(grpc.RpcError) as error:
            device.fetch_dataset(sha256, offset=len(data) + 1)

    assert error.value.code() == grpc.StatusCode.INVALID_ARGUMENT


def test_a_device_that_timed_out_reconnects_and_finishes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with loopback_server(TABLES, tmp_path) as server:

        class SlowDatasets(Datasets):
            def _open(self, size: int) -> None:
                wait_until(lambda: server.count("not_ready") > 0, "the timeout")
                monkeypatch.undo()
                super()._open(size)

        monkeypatch.setattr(downloads, "_SILENCE_S", 0.2)
        client = new_client(server.address, (0, 1, 2, 3), datasets=SlowDatasets(tmp_path / "cache"))
        asyncio.run(asyncio.wait_for(client.run(), PATIENCE_S))

        assert server.finish()["rounds"] == TABLES["rounds"]


@needs_linux("TCP counters")
def test_devices_download_the_digits_compactly_and_train_the_same_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(datasets, "_MAX_INLINE_BYTES", 0)  # as for large data
    pin_retransmissions(monkeypatch)
    tables = {
        "rounds": 2,
        "devices": {"count": 4, "deadline_s": PATIENCE_S},
        "problem": {"kind": "softmax-regression", "data": "digits", "standardize": True},
        "coding": {"load": 2, "tasks": "redrawn"},
        "step": {"learning_rate": 0.5},
    }
    prepared = prepare(read_experiment(tables))

    summary = run_on_loopback(prepared, tmp_path / "networked")
    run_simulated(prepared, tmp_path / "simulated")

    uncompressed = 4 * prepared.data.train["features"].nbytes
    assert purpose_bytes(summary, "setup")["down"]["tcp"] < 0.1 * uncompressed
    model = np.load(tmp_path / "networked" / "model.npy")
    assert model.tobytes() == np.load(tmp_path / "simulated" / "model.npy").tobytes()


@needs_linux("TCP counters")
@pytest.mark.parametrize("option", ["--cache", "--local-copy"])
def test_a_second_seed_trains_the_same_model_without_the_download(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, option: str
) -> None:
    pin_retransmissions(monkeypatch)
    images = np.random.default_rng(0).integers(256, size=(600, 28, 28), dtype=np.uint8)
    labels = np.arange(600) % 2
    file = tmp_path / "images.npz"
    np.savez(file, x_train=images, y_train=labels, x_test=images // 2, y_test=labels)
    tables = {
        "rounds": 2,
        "devices": {"count": 4, "data_copies": 1, "deadline_s": PATIENCE_S},
        "problem": {"kind": "softmax-regression", "data": str(file)},
        "coding": {"load": 1, "tasks": "fixed"},
        "sampling": {"batch_size": 5},
        "step": {"learning_rate": 0.01},
    }
    path = tmp_path / "cache" if option == "--cache" else file

    def run(seed: int) -> dict[str, Any]:
        with (
            loopback_server(tables | {"seed": seed}, tmp_path / str(seed)) as server,
            devices(server.address, "0-3", options=(option, path)),
        ):
            return server.finish()

    run(seed=1)
    summary = run(seed=2)
    run_simulated(prepare(read_experiment(tables | {"seed": 2})), tmp_path / "simulated")

    # Random pixels do not compress.
    assert purpose_bytes(summary, "setup")["down"]["tcp"] < 0.1 * images.nbytes
    assert summary["model_sha256"] == summary_in(tmp_path / "simulated")["model_sha256"]
