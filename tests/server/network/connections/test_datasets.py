"""The server's cache of encoded datasets."""

import asyncio
import threading
from typing import Any

import pytest
from support.cluster import PATIENCE_S

from comlad.experiment.toml_tables import read_experiment
from comlad.problems import Arrays
from comlad.wire.arrays import EncodedDataset, encode_dataset
from comlad_server.network.connections import datasets
from comlad_server.network.connections.datasets import DatasetCache
from comlad_server.setup.prepare import prepare


class Encoder:
    """Counts the calls of `encode_dataset`, and blocks them while `may_finish` is clear."""

    def __init__(self) -> None:
        self.calls = 0
        self.error: Exception | None = None
        self.has_started = threading.Event()
        self.may_finish = threading.Event()
        self.may_finish.set()

    def __call__(self, arrays: Arrays) -> EncodedDataset:
        self.calls += 1
        self.has_started.set()
        assert self.may_finish.wait(PATIENCE_S)
        if self.error is not None:
            raise self.error
        return encode_dataset(arrays)


@pytest.fixture
def encoder(monkeypatch: pytest.MonkeyPatch) -> Encoder:
    encoder = Encoder()
    monkeypatch.setattr(datasets, "encode_dataset", encoder)
    monkeypatch.setattr(datasets, "_MAX_INLINE_BYTES", 0)
    return encoder


def cache_for(tasks: str) -> DatasetCache:
    tables: dict[str, Any] = {
        "rounds": 1,
        "devices": {"count": 4},
        "problem": {"kind": "least-squares", "samples": 30, "dimension": 40},
        "coding": {"load": 3, "tasks": tasks},
        "step": {"learning_rate": 0.1},
    }
    return DatasetCache(prepare(read_experiment(tables)))


@pytest.mark.parametrize("inline_bytes", [0, 2**20])
@pytest.mark.parametrize(("tasks", "calls"), [("redrawn", 1), ("fixed", 4)])
def test_encodes_each_selection_of_subsets_once(
    encoder: Encoder, monkeypatch: pytest.MonkeyPatch, tasks: str, calls: int, inline_bytes: int
) -> None:
    monkeypatch.setattr(datasets, "_MAX_INLINE_BYTES", inline_bytes)
    cache = cache_for(tasks)

    async def download(device: int) -> None:
        digest = (await cache.offer([device])).dataset
        assert (await cache.download([device], digest)).digest() == digest

    async def scenario() -> None:
        await asyncio.gather(*(download(device % 4) for device in range(8)))

    asyncio.run(scenario())

    assert encoder.calls == calls


def test_a_peer_that_hangs_up_cannot_start_a_second_thread(encoder: Encoder) -> None:
    cache = cache_for("fixed")
    encoder.may_finish.clear()

    async def scenario() -> None:
        first = asyncio.create_task(cache.offer([0]))
        await asyncio.to_thread(encoder.has_started.wait, PATIENCE_S)
        first.cancel()
        await asyncio.wait([first])
        assert cache._lock.locked()

        encoder.may_finish.set()
        await cache.offer([0])

    asyncio.run(scenario())

    assert encoder.calls == 1


def test_recovers_from_a_failed_encoding(encoder: Encoder) -> None:
    cache = cache_for("fixed")

    async def scenario() -> None:
        encoder.error = MemoryError()
        with pytest.raises(MemoryError):
            await cache.offer([0])
        encoder.error = None
        await asyncio.wait_for(cache.offer([0]), PATIENCE_S)

    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("limit", "value", "rejoin_calls"), [("_SPARE_BYTES", 0, 0), ("_MAX_ENTRIES", 1, 1)]
)
def test_encodes_a_dropped_dataset_again_with_the_same_digest(
    encoder: Encoder, monkeypatch: pytest.MonkeyPatch, limit: str, value: int, rejoin_calls: int
) -> None:
    monkeypatch.setattr(datasets, limit, value)
    cache = cache_for("fixed")

    async def scenario() -> None:
        offer = await cache.offer([0])
        await cache.offer([1])

        assert await cache.offer([0]) == offer
        assert encoder.calls == 2 + rejoin_calls
        assert (await cache.download([0], offer.dataset)).digest() == offer.dataset
        assert encoder.calls == 3

    asyncio.run(scenario())
