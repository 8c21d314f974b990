"""Dataset downloads continue from their offset, and the disk cache is safe to rely on."""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.disk import file_size_limit
from support.systems import has_mode

from comlad.errors import MessageError
from comlad.wire.arrays import DatasetDigest, encode_arrays, encode_dataset
from comlad_device.connection import downloads
from comlad_device.connection.downloads import Datasets

CHUNK = 1000


class Server:
    """Stands in for the channel, and records the offsets of the fetches."""

    def __init__(self, first: int = 0, *, packs: bool = False) -> None:
        self.values = np.arange(first, first + 1000)
        encode = encode_dataset if packs else encode_arrays
        encoded = encode({"values": self.values})
        self.data = b"".join(encoded.pieces)
        self.sha256 = encoded.digest().sha256
        self.offsets: list[int] = []
        self.breaks_at: int | None = None

    async def fetch(
        self, _token: bytes, _digest: object, offset: int, _what: str
    ) -> AsyncIterator[bytes]:
        self.offsets.append(offset)
        for start in range(offset, len(self.data), CHUNK):
            if start == self.breaks_at:
                self.breaks_at = None
                raise ConnectionError
            await asyncio.sleep(0)
            yield self.data[start : start + CHUNK]

    async def serve(self, datasets: Datasets) -> None:
        digest = DatasetDigest(len(self.data), self.sha256)
        channel: Any = self
        assert np.array_equal((await datasets.get(channel, b"", digest))["values"], self.values)

    def __call__(self, datasets: Datasets) -> None:
        asyncio.run(self.serve(datasets))


@pytest.fixture(autouse=True)
def fetch_from_fake_server(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(downloads, "fetch_dataset", Server.fetch)


@pytest.mark.parametrize("restarts", [False, True])
def test_continues_an_interrupted_download(tmp_path: Path, restarts: bool) -> None:
    server = Server()
    datasets = Datasets(tmp_path if restarts else None)
    server.breaks_at = 3000

    with pytest.raises(ConnectionError):
        server(datasets)
    server(Datasets(tmp_path) if restarts else datasets)

    assert server.offsets == [0, 3000]


def test_caches_privately_in_the_xdg_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    server = Server()

    server(Datasets("auto"))
    server(Datasets("auto"))

    (file,) = (tmp_path / "comlad/datasets").iterdir()
    assert server.offsets == [0]
    assert has_mode(file, 0o600)
    assert has_mode(file.parent, 0o700)


@pytest.mark.parametrize(("size", "offsets"), [(10**5, [0]), (500, [500, 0])])
def test_replaces_a_corrupt_file(tmp_path: Path, size: int, offsets: list[int]) -> None:
    Server()(Datasets(tmp_path))
    (file,) = tmp_path.iterdir()
    server = Server()
    file.write_bytes(bytes(size))

    server(Datasets(tmp_path))

    assert (server.offsets, file.read_bytes()) == (offsets, server.data)


@pytest.mark.parametrize("sha256", [bytes(32), b"short", bytes(200)])
def test_keeps_nothing_with_a_wrong_digest(tmp_path: Path, sha256: bytes) -> None:
    server = Server()
    server.sha256 = sha256

    with pytest.raises(MessageError) as error:
        server(Datasets(tmp_path))

    assert error.value.key == "dataset_sha256"
    assert not any(tmp_path.iterdir())


def test_concurrent_downloads_share_a_file(tmp_path: Path) -> None:
    server = Server()

    async def download(delay: int) -> None:
        for _ in range(delay):
            await asyncio.sleep(0)
        await server.serve(Datasets(tmp_path))

    async def download_all() -> None:
        await asyncio.gather(*map(download, (0, 0, 3, 5)))

    asyncio.run(download_all())

    assert [file.read_bytes() for file in tmp_path.iterdir()] == [server.data]


def test_evicts_only_the_least_recently_used_dataset(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(downloads, "_MAX_CACHE_BYTES", 2 * downloads._MIN_FILE_BYTES)
    (tmp_path / "notes").touch()
    servers = [Server(first) for first in range(3)]
    for age, server in enumerate(servers[:2]):
        server(Datasets(tmp_path))
        os.utime(next(tmp_path.glob(f"{server.sha256.hex()}*")), (age, age))

    servers[0](Datasets(tmp_path))
    servers[2](Datasets(tmp_path))

    kept = {file.name[:64] for file in tmp_path.iterdir()}
    assert kept == {"notes", servers[0].sha256.hex(), servers[2].sha256.hex()}


@pytest.mark.parametrize("fault", ["not a directory", "no home", "full disk", "too large"])
def test_logs_once_and_continues_if_the_cache_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, fault: str
) -> None:
    datasets = Datasets(tmp_path)
    limit: AbstractContextManager[None] = nullcontext()
    caplog.set_level("INFO")
    if fault == "not a directory":
        datasets = Datasets(Path(__file__, "cache"))
    elif fault == "no home":
        datasets = Datasets("auto")
        monkeypatch.delenv("XDG_CACHE_HOME", raising=False)
        monkeypatch.setattr(os.path, "expanduser", lambda path: path)
    elif fault == "too large":
        monkeypatch.setattr(downloads, "_MAX_CACHE_BYTES", 2500)
    else:
        limit = file_size_limit(2500)

    with limit:
        Server(0)(datasets)
        Server(1)(datasets)

    assert caplog.text.count("cannot cache the dataset") == 1
    assert not any(tmp_path.iterdir())


def test_starts_afresh_if_a_restarted_server_compresses_differently(tmp_path: Path) -> None:
    first = Server()
    first.breaks_at = 2 * CHUNK
    second = Server(packs=True)
    datasets = Datasets(tmp_path)
    with pytest.raises(ConnectionError):
        first(datasets)

    second(datasets)
    second(Datasets(tmp_path))

    assert second.offsets == [0]


def test_refuses_a_dataset_that_expands_beyond_the_available_memory(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(downloads, "available_memory", lambda: 7999)
    monkeypatch.setattr(downloads, "_MIN_UNPACKING_LIMIT", 1)

    with pytest.raises(MessageError, match="needs 8000 bytes of memory, but only 7999"):
        Server(packs=True)(Datasets())


def test_refuses_a_compressed_model() -> None:
    with pytest.raises(MessageError, match="must not be compressed"):
        Server(packs=True)(Datasets(allows_packing=False))
