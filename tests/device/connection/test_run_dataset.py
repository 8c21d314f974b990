"""A device builds exactly the server's dataset from cached samples or from a local copy."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from comlad.experiment.toml_tables import read_experiment
from comlad.wire import packing
from comlad.wire.arrays import DatasetDigest, encode_arrays
from comlad.wire.control import parse_response
from comlad.wire.welcome import decode_welcome
from comlad_device.connection import downloads
from comlad_device.connection.downloads import Datasets
from comlad_device.connection.run_dataset import RunDataset
from comlad_server.network.connections.datasets import DatasetCache
from comlad_server.network.connections.welcome import encode_welcome
from comlad_server.setup.distribution import subsets_for, training_data
from comlad_server.setup.prepare import prepare

CACHE = Path("cache")
IMAGES = np.random.default_rng(0).integers(16, size=(240, 16, 16), dtype=np.uint8)
LABELS = np.arange(240) % 4
FIXED = {"load": 1, "tasks": "fixed"}
TABLE = {"data": "table.csv", "label": "outcome"}
ATTACKED: dict[str, Any] = {
    "devices": {"count": 7, "byzantine": 2},
    "attack": {"kind": "sign-flip"},
}
BOTH = ["index", "dataset"]


class Server:
    """Stands in for the channel of device 0, and records its fetches."""

    def __init__(self, problem: dict[str, Any] | None = None, **changes: Any) -> None:
        tables = {
            "rounds": 1,
            "devices": {"count": 4},
            "problem": {"kind": "softmax-regression", "data": "images.npz"} | (problem or {}),
            "coding": {"load": 2, "tasks": "rotating"},
            "step": {"learning_rate": 0.1},
        }
        prepared = prepare(read_experiment(tables | changes))
        self.arrays = training_data(prepared, subsets_for(prepared, [0]))
        self.datasets = DatasetCache(prepared)
        self.offer = asyncio.run(self.datasets.offer([0]))
        message = encode_welcome(prepared, [0], self.offer.dataset, index=self.offer.dataset_index)
        self.welcome = decode_welcome(parse_response(message).welcome, code=[Path.cwd()])
        self.fetches: list[str] = []
        self.cuts_first_fetches = False

    async def fetch(
        self, _token: bytes, digest: DatasetDigest, offset: int, _label: str
    ) -> AsyncIterator[bytes]:
        self.fetches.append("dataset" if digest == self.offer.dataset else "index")
        download = await self.datasets.download([0], digest)
        data = b"".join(download.pieces)
        if self.cuts_first_fetches and offset == 0:
            yield data[:100]
            raise ConnectionError
        yield data[offset:]

    def serve(self, dataset: RunDataset) -> None:
        stream: Any = SimpleNamespace(channel=self, token=b"")
        arrays = asyncio.run(dataset.get(stream))
        assert encode_arrays(arrays).digest() == encode_arrays(self.arrays).digest()

    def join(self, cache: Path | None = None, local_copy: str | None = None) -> list[str]:
        """Serve a new device process, and return the fetches so far."""
        self.serve(RunDataset(self.welcome, Datasets(cache), local_copy))
        return self.fetches


@pytest.fixture(autouse=True)
def data_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(downloads, "fetch_dataset", Server.fetch)
    monkeypatch.setattr(downloads, "available_memory", lambda: 2**30)
    monkeypatch.chdir(tmp_path)
    np.savez("images.npz", x_train=IMAGES, y_train=LABELS, x_test=IMAGES // 2, y_test=LABELS)
    np.savez("no-test-set.npz", x=IMAGES, y=LABELS)
    table = np.column_stack([IMAGES[:, 0, :2], LABELS, LABELS % 2])
    np.savetxt("table.csv", table, "%d", delimiter=",", header="a,b,site,outcome", comments="")


def warning_codes(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [vars(record)["code"] for record in caplog.records if record.levelname == "WARNING"]


def test_fetches_no_index_without_a_cache_or_a_copy() -> None:
    assert Server().join() == ["dataset"]


def test_reuses_the_samples_of_a_different_split() -> None:
    assert Server().join(CACHE) == BOTH

    assert Server({"split": "dirichlet"}, seed=7).join(CACHE) == ["index"]
    assert Server({"sizes": [5, 6, 7, 222]}).join(CACHE) == ["index"]
    assert Server(**ATTACKED, coding=FIXED).join(CACHE) == ["index"]


def test_reuses_samples_that_were_compressed_differently(monkeypatch: pytest.MonkeyPatch) -> None:
    first = Server()
    first.join(CACHE)
    monkeypatch.setattr(packing, "_USEFUL_PLANE_RATIO", 0)
    second = Server()

    assert second.offer.dataset != first.offer.dataset
    assert "dataset" not in second.join(CACHE)


def test_a_device_with_fixed_tasks_caches_only_its_own_samples() -> None:
    by_label = {"split": "label"}
    Server(by_label, coding=FIXED).join(CACHE)

    assert Server(by_label, coding=FIXED, seed=7).join(CACHE) == ["index"]  # it keeps class 0
    assert Server().join(CACHE) == BOTH


@pytest.mark.parametrize(("keys", "fetches"), [({}, BOTH), ({"data_seed": 0}, [])])
def test_a_drawn_test_set_needs_a_fixed_data_seed(keys: dict[str, Any], fetches: list[str]) -> None:
    np.savez("narrow.npz", x=IMAGES[:, 0], y=LABELS)
    problem = {"data": "narrow.npz", "standardize": True} | keys
    Server(problem).join(CACHE)

    assert Server(problem, seed=7).join(CACHE) == fetches


def test_no_download_depends_on_a_held_out_sample() -> None:
    problem = {"data": "no-test-set.npz", "standardize": True}
    training = Server(problem | {"standardize": False}).arrays["features"]
    known = {sample.tobytes() for sample in training}
    is_held_out = [image.tobytes() not in known for image in IMAGES]
    offer = Server(problem, coding=FIXED).offer

    changed = IMAGES.copy()
    changed[is_held_out] = 0
    np.savez("no-test-set.npz", x=changed, y=LABELS)

    assert sum(is_held_out) == 48  # a fifth
    assert Server(problem, coding=FIXED).offer == offer


@pytest.mark.parametrize(("size", "is_corrupt"), [(100, False), (10**6, True)])
def test_replaces_damaged_samples(
    caplog: pytest.LogCaptureFixture, size: int, is_corrupt: bool
) -> None:
    caplog.set_level("INFO")
    Server().join(CACHE)
    samples = max(CACHE.iterdir(), key=lambda file: file.stat().st_size)  # they are uncompressed
    samples.write_bytes(bytes(size))

    assert Server(seed=7).join(CACHE) == BOTH
    assert Server(seed=8).join(CACHE) == ["index"]
    assert ("the saved dataset is corrupt" in caplog.text) == is_corrupt


def test_logs_an_unwritable_cache_once(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO")

    assert Server().join(Path("table.csv/cache")) == BOTH
    assert caplog.text.count("cannot cache the dataset") == 1


@pytest.mark.parametrize("restarts", [False, True])
def test_continues_both_downloads(restarts: bool) -> None:
    server = Server()
    server.cuts_first_fetches = True
    dataset = RunDataset(server.welcome, Datasets(CACHE), None)

    for _ in BOTH:
        with pytest.raises(ConnectionError):
            server.serve(dataset)
        if restarts:
            dataset = RunDataset(server.welcome, Datasets(CACHE), None)
    server.serve(dataset)

    assert server.fetches == ["index", "index", "dataset", "dataset"]
    assert Server(seed=7).join(CACHE) == ["index"]


@pytest.mark.parametrize(
    ("problem", "changes"),
    [
        ({"data": "images.npz", "sizes": [5, 6, 7, 8]}, {}),
        ({"data": "no-test-set.npz", "classes": [3, 2, 1, 0], "class_weights": "balanced"}, {}),
        ({"data": "digits", "standardize": True}, {"coding": FIXED}),
        (TABLE | {"owner": "site"}, {"coding": FIXED}),
        (TABLE | {"kind": "ridge-regression"}, {"coding": FIXED}),
        (TABLE | {"kind": "logistic-regression", "unit_rows": True}, {}),
    ],
    ids=str,
)
def test_a_local_copy_replaces_the_download(
    problem: dict[str, Any], changes: dict[str, Any]
) -> None:
    assert Server(problem, **changes).join(local_copy=problem["data"]) == ["index"]


def test_downloads_if_the_copy_differs(caplog: pytest.LogCaptureFixture) -> None:
    np.savez("short.npz", x=IMAGES[:-1], y=LABELS[:-1])
    np.savez("relabelled.npz", x=IMAGES, y=LABELS[::-1])
    server = Server({"standardize": True})
    copies = ["missing.npz", "short.npz", "relabelled.npz", "table.csv"]

    for copy in copies:
        server.join(local_copy=copy)

    assert server.fetches == BOTH * len(copies)
    assert warning_codes(caplog) == ["local-copy-unused"] * len(copies)
