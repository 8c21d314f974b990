"""Runs whose files are open in a different program, which on Windows blocks their replacement.

The tests open the files on every system. Outside Windows, `Readers` also applies Windows' rule.
"""

import errno
import json
import os
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.cluster import SMALL, summary_in
from support.expected_errors import raises
from support.loopback import LoopbackServer, loopback_server

from comlad import run
from comlad.rounds.states import StateHistory
from comlad.system import files
from comlad.wire.arrays import encode_dataset
from comlad_device.client.client import Client
from comlad_device.client.options import ClientOptions
from comlad_device.connection.downloads import Datasets, FinalModelRequest
from comlad_device.storage.state_files import StateFiles
from comlad_server.records import checkpoint_format
from comlad_server.records.events.training import CheckpointFailed
from comlad_server.storage import result_files

EXPERIMENT = SMALL | {"rounds": 4, "devices": SMALL["devices"] | {"count": 1}}
_ERROR_SHARING_VIOLATION = 32


class Readers(ExitStack):
    """Keeps files open until `close` is called."""

    def __init__(self) -> None:
        super().__init__()
        self._paths: set[Path] = set()

    def open(self, path: Path) -> None:
        self.enter_context(path.open("rb"))
        self._paths.add(path)
        self.callback(self._paths.discard, path)

    def guarded(self, operation: Callable[..., None]) -> Callable[..., None]:
        """A version of a function such as `os.replace` that refuses open files."""

        def guarded_operation(*paths: Any, **options: Any) -> None:
            if self._paths.intersection(map(Path, paths)):
                error = PermissionError(errno.EACCES, "the file is open", str(paths[0]))
                vars(error)["winerror"] = _ERROR_SHARING_VIOLATION
                raise error
            operation(*paths, **options)

        return guarded_operation


@pytest.fixture
def readers(monkeypatch: pytest.MonkeyPatch) -> Iterator[Readers]:
    monkeypatch.setattr(files, "_READER_WAIT_S", 0.1)
    with Readers() as readers:
        if os.name != "nt":
            for name in ("rename", "replace", "unlink"):
                monkeypatch.setattr(os, name, readers.guarded(getattr(os, name)))
        yield readers


@pytest.fixture(params=["small model", "model in its own file"])
def model_size(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param != "small model":
        monkeypatch.setattr(checkpoint_format, "_SEPARATE_MODEL_BYTES", 0)


def contents(directory: Path) -> dict[Path, bytes]:
    paths = (path for path in directory.rglob("*") if path.is_file() and path.suffix != ".lock")
    return {path: path.read_bytes() for path in paths}


def serve(directory: Path, rounds: int, **options: Any) -> LoopbackServer:
    """Run a server with a checkpoint after every round to its end."""
    experiment = EXPERIMENT | {"rounds": rounds}
    with (
        loopback_server(experiment, directory, checkpoint_every=1, **options) as server,
        server.devices((0,)),
    ):
        server.finish()
    return server


def test_a_replacement_waits_for_a_brief_reader(
    readers: Readers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "model.npy"
    path.write_bytes(b"old")
    readers.open(path)
    monkeypatch.setattr(time, "sleep", lambda _: readers.close())

    with files.replacing(path) as file:
        file.write(b"new")

    assert contents(tmp_path) == {path: b"new"}


def test_a_model_never_changes_under_its_reader(readers: Readers, tmp_path: Path) -> None:
    path = tmp_path / "model.npy"
    path.write_bytes(b"old")
    readers.open(path)

    with pytest.raises(PermissionError), files.replacing(path) as file:
        file.write(b"new")

    assert path.read_bytes() == b"old"


@pytest.mark.parametrize("write", [files.write_record, files.write_file])
def test_a_record_is_updated_while_a_reader_keeps_it_open(
    write: Callable[[Path, bytes], None], readers: Readers, tmp_path: Path
) -> None:
    path = tmp_path / "results.json"
    path.write_bytes(b"longer than the new one")
    readers.open(path)

    write(path, b"new")

    assert contents(tmp_path) == {path: b"new"}


def test_the_final_summary_replaces_an_open_provisional_one(
    readers: Readers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_summary = result_files.write_summary
    provisional = []

    def write_and_open(directory: Path, summary: Any) -> None:
        write_summary(directory, summary)
        provisional.append(summary.provisional)
        for name in ("summary.json", "model.npy", "run.json", "joins.jsonl"):
            readers.open(directory / name)

    monkeypatch.setattr(result_files, "write_summary", write_and_open)
    with loopback_server(EXPERIMENT, tmp_path) as server:
        # The summary is provisional while a device downloads the final model.
        server.run(Client(ClientOptions(server.address, (0,), final=FinalModelRequest())))
        server.finish()

    assert provisional == [True, False]
    assert "provisional" not in server.summary()


@pytest.mark.usefixtures("model_size")
def test_open_checkpoints_fail_no_later_one(readers: Readers, tmp_path: Path) -> None:
    checkpoints = tmp_path / "out" / "checkpoints"
    serve(tmp_path, rounds=2)
    (tmp_path / "out" / "model.npy").unlink()  # it may be a hard link to a checkpoint's model
    for path in checkpoints.iterdir():  # including the one from which the run resumes
        readers.open(path)

    server = serve(tmp_path, rounds=5, resume=True)

    assert not [event for event in server.events if isinstance(event, CheckpointFailed)]
    assert checkpoint_format.checkpoint_path(tmp_path / "out", 5).exists()


def test_an_old_model_file_is_deleted_once_its_reader_has_left(
    readers: Readers, tmp_path: Path
) -> None:
    old, new = (tmp_path / f"round-000000000{round}.npz" for round in (1, 2))
    for path in (old, old.with_suffix(".npy"), new, new.with_suffix(".npy")):
        path.touch()
    readers.open(old.with_suffix(".npy"))
    checkpoint_format.discard_checkpoints(tmp_path, kept=[new])
    readers.close()

    checkpoint_format.discard_checkpoints(tmp_path, kept=[new])

    assert set(tmp_path.iterdir()) == {new, new.with_suffix(".npy")}


@pytest.mark.parametrize(
    ("name", "option"),
    [
        ("model.npy", "resume"),
        ("summary.json", "resume"),
        ("checkpoints/round-0000000004.npz", "overwrite"),
    ],
)
def test_a_run_that_must_delete_an_open_file_is_refused_before_it_changes_anything(
    name: str, option: str, readers: Readers, tmp_path: Path
) -> None:
    options: dict[str, Any] = {"out": tmp_path, "progress": False, option: True}
    run(EXPERIMENT, out=tmp_path, progress=False)
    before = contents(tmp_path)
    readers.open(tmp_path / name)

    with raises("unavailable", "--out") as caught:
        run(EXPERIMENT, {"rounds": 6}, **options)

    assert str(tmp_path / name) in str(caught.value)
    assert contents(tmp_path) == before

    readers.close()  # as the error advises
    run(EXPERIMENT, {"rounds": 6}, **options)

    assert summary_in(tmp_path)["rounds"] == 6


def test_a_resume_works_while_the_records_are_open(readers: Readers, tmp_path: Path) -> None:
    expected = run(EXPERIMENT, {"rounds": 6}, progress=False).model
    run(EXPERIMENT, out=tmp_path, progress=False)
    for name in ("experiment.toml", "resolved.toml", "run.json", "rounds.jsonl"):
        readers.open(tmp_path / name)

    resumed = run(EXPERIMENT, {"rounds": 6}, out=tmp_path, resume=True, progress=False)

    np.testing.assert_array_equal(resumed.model, expected)


def test_a_device_saves_its_state_while_the_index_is_open(readers: Readers, tmp_path: Path) -> None:
    state = StateFiles(tmp_path, "run")
    index = state.directory / "history.json"
    state.save(StateHistory())
    readers.open(index)

    state.save(StateHistory(), only_checkpoints=[3])
    state.close()

    assert not state.has_failed
    assert json.loads(index.read_bytes())["only_checkpoints"] == [3]


def test_an_open_best_model_stays_complete(readers: Readers, tmp_path: Path) -> None:
    def export(version: bytes) -> None:
        with result_files._exporting(tmp_path / "best") as draft:
            draft.mkdir()
            (draft / "model.npy").write_bytes(version)
            (draft / "model.json").write_bytes(version)

    export(b"provisional")
    before = contents(tmp_path / "best")
    readers.open(tmp_path / "best" / "model.npy")

    with raises("unavailable", "--out"):
        export(b"final")

    assert contents(tmp_path / "best") == before


def test_a_full_cache_stays_in_use_while_an_old_dataset_is_open(
    readers: Readers, tmp_path: Path
) -> None:
    old = tmp_path / f"{'0' * 64}-{2**32}"  # the name claims the size of the whole cache
    old.touch()
    readers.open(old)
    cache = Datasets(tmp_path)
    dataset = encode_dataset({"features": np.ones((1, 1))})

    cache.store(dataset)

    assert cache.load(dataset.digest()) is not None
