"""The states of devices on the disk."""

import errno
import os
import shutil
import time
import weakref
import zlib
from collections.abc import Callable, Collection, Iterable
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
from support.disk import Disk
from support.expected_errors import raises
from support.notices import codes
from support.samples import exchanging, first_plan
from support.systems import needs_linux, needs_posix

from comlad.algorithms.estimators import StateVectors
from comlad.arrays.lazy import LazyVector
from comlad.experiment.toml_tables import read_experiment
from comlad.rounds.device import device_messages
from comlad.rounds.plan import LastAccepted
from comlad.rounds.states import DeviceState, StateHistory
from comlad.system.locks import lock
from comlad_device.storage import state_files
from comlad_device.storage.state_files import StateFiles
from comlad_server.setup.prepare import prepare

PREPARED = prepare(read_experiment(exchanging("preset=diloco", "devices.count=1")))
FIRST = first_plan(PREPARED).assignment_for([0])


def history_with(state: StateVectors) -> StateHistory:
    history = StateHistory()
    after = {0: DeviceState(state, {})}
    history.add(FIRST, [0], PREPARED.method.state, {}, after, payloads=[None])
    return history


def replies(
    directory: Path,
    rounds: Iterable[int],
    run: str = "a run",
    last: bytes | None = None,
    checkpoints: Collection[int] = (2,),
    *,
    before_round: Callable[[int, StateFiles], object] = lambda *_: None,
) -> list[bytes | None]:
    """The replies of a new process; None for a lost state.

    `last` is the reply that the server has accepted before the first of these rounds.
    """
    group = PREPARED.device_group()
    sent: list[bytes | None] = []
    with closing(StateFiles(directory, run)) as files:
        history = files.load()
        for round in rounds:
            before_round(round, files)
            accepted = LastAccepted(round, zlib.crc32(last or b""))
            assignment = replace(FIRST, round=round, last_accepted=(accepted,))
            asked = assignment, group.devices, group.method.state
            before, lost = history.states_before(*asked)
            (payload,), after = device_messages(group, assignment, before)
            after = files.stored(before, after)
            history.add(*asked, before, after, checkpoints=checkpoints, payloads=[payload])
            files.save(history)
            sent.append(last := None if lost or payload is None else bytes(payload.value_bytes))
    return sent


def test_continues_from_mapped_files(tmp_path: Path, monkeypatch: Any) -> None:
    whole = replies(tmp_path, range(6), "another run")
    monkeypatch.setattr(state_files, "_MAPPED_BYTES", 0)
    replies(tmp_path, range(5))

    for round in (5, 5, 2):  # the next round, the same one again, and the checkpoint
        assert replies(tmp_path, [round], last=whole[round - 1]) == [whole[round]]
    assert None not in whole


def test_keeps_three_states_and_those_of_checkpoints(tmp_path: Path) -> None:
    replies(tmp_path, range(6))

    assert len([*tmp_path.glob("*/*.npy")]) == 4 * 2  # the momentum and the number of rounds


def test_uses_no_damaged_state(tmp_path: Path, caplog: Any) -> None:
    _, last = replies(tmp_path, range(2))
    os.truncate(next(tmp_path.glob("*/*.npy")), 130)

    assert replies(tmp_path, [2], last=last) == [None]
    assert "device-state-lost" in codes(caplog)


def test_refuses_a_second_process(tmp_path: Path) -> None:
    with closing(StateFiles(tmp_path, "a run")), raises("unavailable"):
        replies(tmp_path, [0])


def test_uses_no_state_with_a_changed_value(tmp_path: Path) -> None:
    _, last = replies(tmp_path, range(2))
    path = next(tmp_path.glob("*/*.npy"))
    data = path.read_bytes()
    path.write_bytes(data[:-1] + bytes([data[-1] ^ 1]))

    assert replies(tmp_path, [2], last=last) == [None]


def finish(parent: Path, run: str) -> Path:
    with closing(StateFiles(parent, run)) as files:
        files.mark_finished(files.load())
    return files.directory


def test_a_large_finished_run_keeps_only_its_last_states(tmp_path: Path, monkeypatch: Any) -> None:
    last = replies(tmp_path, range(5))[-1]
    size = sum(path.stat().st_size for path in tmp_path.glob("*/*"))

    for limit, states in ((size, 4), (size - 1, 2)):
        monkeypatch.setattr(state_files, "_LARGE_RUN_BYTES", limit)
        finish(tmp_path, "a run")
        assert len([*tmp_path.glob("*/*.npy")]) == states * 2
    assert replies(tmp_path, [5], last=last) != [None]


def test_a_new_run_deletes_the_oldest_finished_or_abandoned_runs(
    tmp_path: Path, monkeypatch: Any
) -> None:
    ages_in_days = {"newest": 1, "older": 2, "extended": 3, "paused": 4, "abandoned": 40}
    directories = {run: finish(tmp_path, run) for run in ages_in_days}
    for run in ("extended", "paused", "abandoned"):
        replies(tmp_path, [0], run)
    finish(tmp_path, "extended")
    unrelated = tmp_path / ("0" * 16)  # it has neither states nor the mark of a finished run
    unrelated.mkdir()
    os.utime(unrelated, (0, 0))
    for run, days in ages_in_days.items():
        os.utime(directories[run], (0, time.time() - days * 24 * 3600))
    monkeypatch.setattr(state_files, "_EARLIER_RUNS_BYTES", state_files._MIN_RUN_BYTES)

    with closing(StateFiles(tmp_path, "extended")):
        assert all(directory.exists() for directory in directories.values())  # the run is not new
        replies(tmp_path, [0], "a new run")

    kept = [run for run, directory in directories.items() if directory.exists()]
    assert kept == ["newest", "extended", "paused"]
    assert unrelated.exists()


def test_earlier_runs_count_with_their_size(tmp_path: Path, monkeypatch: Any) -> None:
    directories = [finish(tmp_path, f"run {age}") for age in range(3)]
    for age, directory in enumerate(directories):
        (directory / "vector.npy").write_bytes(bytes(100))
        os.utime(directory, (0, time.time() - 60 * age))
    monkeypatch.setattr(state_files, "_MIN_RUN_BYTES", 1)
    monkeypatch.setattr(state_files, "_EARLIER_RUNS_BYTES", 200)

    finish(tmp_path, "a new run")

    assert [directory.exists() for directory in directories] == [True, True, False]


@pytest.mark.parametrize("is_disk_full", [False, True])
def test_stores_a_lazy_vector(is_disk_full: bool, tmp_path: Path, monkeypatch: Any) -> None:
    def fail(_: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(state_files, "_MAPPED_BYTES", 0)
    if is_disk_full:
        monkeypatch.setattr(os, "fsync", fail)
    error = np.arange(300_000, dtype=np.float32)

    with closing(StateFiles(tmp_path, "a run")) as files:
        stored = files.store(LazyVector.of(error))
        files.save(history_with({"error": stored}))
    with closing(StateFiles(tmp_path, "a run")) as files:
        loaded = files.load().final_state(0, None, PREPARED.method.state)

    assert np.array_equal(stored, error)
    assert len([*tmp_path.glob("*/*")]) == (0 if is_disk_full else 2)
    assert is_disk_full or np.array_equal(loaded["error"], error)


def save_only(files: StateFiles, vector: np.ndarray) -> np.ndarray:
    """Store a vector, make it the only saved state, and return its memory map."""
    stored = files.store(LazyVector.of(vector))
    files.save(history_with({"error": stored}))
    return stored


def test_overwrites_a_file_that_is_no_longer_used(tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setattr(state_files, "_MAPPED_BYTES", 0)
    shorter = np.arange(10.0)

    with closing(StateFiles(tmp_path, "a run")) as files:
        save_only(files, np.ones(1000))
        (first,) = tmp_path.glob("*/*.npy")
        os.link(first, tmp_path / "first")
        save_only(files, np.zeros(1000))
        save_only(files, shorter)
    with closing(StateFiles(tmp_path, "a run")) as files:
        loaded = files.load().final_state(0, None, PREPARED.method.state)

    (last,) = tmp_path.glob("*/*.npy")
    assert last.samefile(tmp_path / "first")
    assert last.stat().st_size < 1000
    assert np.array_equal(loaded["error"], shorter)


def test_restores_snapshots_of_any_size_and_address(tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setattr(state_files, "_MAPPED_BYTES", 0)
    rng = np.random.default_rng(0)

    # Later snapshots overwrite the files of earlier ones, which have been read through the cache.
    with closing(StateFiles(tmp_path, "a run")) as files:
        for size in (50_000, 4096, 1, 8192, 4095, 70_001, 20_000):
            snapshot = rng.integers(256, size=size + 100, dtype=np.uint8)[rng.integers(100) :]
            assert np.array_equal(save_only(files, snapshot), snapshot)
    with closing(StateFiles(tmp_path, "a run")) as files:
        loaded = files.load().final_state(0, None, PREPARED.method.state)

    assert np.array_equal(loaded["error"], snapshot)


@needs_linux("direct I/O")
@pytest.mark.parametrize("is_refused", [False, True])
def test_writes_a_snapshot_in_aligned_pages_unless_the_disk_refuses(
    is_refused: bool, tmp_path: Path, monkeypatch: Any
) -> None:
    open_file = os.open
    write = os.pwrite
    offsets: list[int] = []

    def write_one_page(descriptor: int, data: memoryview, offset: int) -> int:
        assert (np.asarray(data).ctypes.data % 4096, offset % 4096, len(data) % 4096) == (0, 0, 0)
        if is_refused and offsets:
            raise OSError(errno.EINVAL, "Invalid argument")
        offsets.append(offset)
        return write(descriptor, data[:4096], offset)

    def open_cached(path: str, flags: int, *mode: int) -> int:
        return open_file(path, flags & ~os.O_DIRECT, *mode)

    monkeypatch.setattr(state_files, "_MAPPED_BYTES", 0)
    monkeypatch.setattr(os, "open", open_cached)  # this file system may lack direct I/O
    monkeypatch.setattr(os, "pwrite", write_one_page)
    values = np.random.default_rng(0).integers(256, size=8 * 4096, dtype=np.uint8)
    first = (100 - values.ctypes.data) % 4096
    snapshot = values[first : first + 5 * 4096]  # it contains four whole pages

    with closing(StateFiles(tmp_path, "a run")) as files:
        stored = save_only(files, snapshot)

    assert len(offsets) == (1 if is_refused else 4)
    assert np.array_equal(stored, snapshot)


def test_never_overwrites_a_file_that_is_still_read(tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setattr(state_files, "_MAPPED_BYTES", 0)

    with closing(StateFiles(tmp_path, "a run")) as files:
        view = save_only(files, np.ones(1000))[10:20]
        for value in (2.0, 3.0, 4.0):
            save_only(files, np.full(1000, value))

    assert view.tolist() == [1.0] * 10


@pytest.mark.parametrize("has_spare", [True, False])
def test_keeps_at_most_seven_versions_on_disk(
    has_spare: bool, tmp_path: Path, monkeypatch: Any
) -> None:
    method = PREPARED.method
    model_bytes = method.width * method.dtype.itemsize
    if has_spare:
        monkeypatch.setattr(state_files, "_MAPPED_BYTES", model_bytes - 1)
    model_counts = []
    save = StateFiles.save

    def count_and_save(files: StateFiles, history: StateHistory) -> None:
        paths = [path for path in files.directory.iterdir() if path.suffix != ".json"]
        model_counts.append(sum(path.stat().st_size > model_bytes for path in paths))
        save(files, history)

    monkeypatch.setattr(StateFiles, "save", count_and_save)

    # The server announces each checkpoint together with the two before it.
    replies(tmp_path, range(9), checkpoints=(1, 2, 3))

    assert any(tmp_path.glob("*/spare")) == has_spare
    assert max(model_counts) == 7  # three rounds, three checkpoints, and the one being written


def test_a_finished_run_keeps_no_spare_file(tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setattr(state_files, "_MAPPED_BYTES", 0)
    replies(tmp_path, range(6))
    assert any(tmp_path.glob("*/spare"))

    finish(tmp_path, "a run")

    assert not any(tmp_path.glob("*/spare"))


@pytest.mark.parametrize(
    ("pattern", "mapped_bytes"), [("..", 2**22), ("*.npy", 0), ("history.json", 2**22)]
)
def test_writes_deleted_files_again(
    pattern: str, mapped_bytes: int, tmp_path: Path, monkeypatch: Any, caplog: Any
) -> None:
    is_in_use = pattern == ".." or (mapped_bytes == 0 and pattern != "history.json")
    if is_in_use and os.name == "nt":
        pytest.skip("needs Linux or macOS: deleting files that are in use")
    monkeypatch.setattr(state_files, "_MAPPED_BYTES", mapped_bytes)
    directory = tmp_path / "deleted"
    caplog.set_level("INFO")

    def delete(round: int, files: StateFiles) -> None:
        if round == 5 and pattern == "..":
            shutil.rmtree(directory)
        elif round == 5:
            for path in files.directory.glob(pattern):
                path.unlink()

    expected = replies(directory, range(6), before_round=delete)

    assert None not in expected
    assert replies(directory, [5], last=expected[4]) == expected[5:]
    assert replies(directory, [2], last=expected[1]) == expected[2:3]  # from the checkpoint
    assert caplog.text.count("were deleted, so the state is saved again") == 1
    assert codes(caplog) == []


def test_locks_a_directory_that_it_has_created_again(tmp_path: Path) -> None:
    with closing(StateFiles(tmp_path, "a run")) as files:
        shutil.rmtree(files.directory)

        files.save(StateHistory())

        with raises("unavailable", "--state"):
            StateFiles(tmp_path, "a run")


@needs_posix("deleting files that are in use")
def test_leaves_a_deleted_directory_to_the_process_that_took_it(tmp_path: Path) -> None:
    with closing(StateFiles(tmp_path, "a run")) as first:
        shutil.rmtree(first.directory)
        with closing(StateFiles(tmp_path, "a run")) as second:
            second.save(StateHistory())

            first.save(StateHistory())

            assert first.has_failed
            assert not second.has_lost_files


def test_restores_every_field_of_a_history(tmp_path: Path) -> None:
    group = PREPARED.device_group()
    accepted = LastAccepted(4, 2**32 - 1)
    payloads, _ = device_messages(group, FIRST, {})
    assignment = replace(FIRST, round=4, last_accepted=(accepted,))
    before = {0: DeviceState({"old": np.ones(2)}, {})}
    every_field = [{name: np.full(2, index)} for index, name in enumerate(DeviceState._fields)]
    after = {0: DeviceState(*every_field)}
    history = StateHistory()
    history.recover(0, accepted, before[0].estimator)

    with closing(StateFiles(tmp_path, "a run")) as files:
        stored = files.stored(before, after)
        history.add(assignment, [0], group.method.state, before, stored, payloads=payloads)
        files.save(history)
    with closing(StateFiles(tmp_path, "a run")) as files:
        restored = files.load()

    # Every field has a value, except for the one that each round clears.
    assert [name for name, value in vars(history).items() if not value] == ["_recovered"]
    np.testing.assert_equal(vars(restored), vars(history))
    np.testing.assert_equal(restored.latest, after)


@pytest.mark.parametrize("mapped_bytes", [0, 2**22], ids=["large", "small"])
def test_a_saved_state_survives_a_power_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mapped_bytes: int
) -> None:
    monkeypatch.setattr(state_files, "_MAPPED_BYTES", mapped_bytes)
    with closing(StateFiles(tmp_path, "a run")) as files:
        disk = Disk(files.directory, monkeypatch)

    replies(tmp_path, range(1))

    vectors = {path.name for path in files.directory.glob("*.npy")}
    assert vectors
    assert disk.renamed_early == []
    assert disk.durable() == {"history.json", *vectors}


@pytest.mark.skipif(os.name != "posix", reason="file modes require POSIX")
def test_other_users_cannot_read_the_states(tmp_path: Path) -> None:
    with closing(StateFiles(tmp_path, "a run")) as files:
        assert files.directory.stat().st_mode & 0o777 == 0o700


@pytest.mark.parametrize("mapped_bytes", [0, 2**22], ids=["large", "small"])
def test_restores_arrays_of_every_layout(
    tmp_path: Path, monkeypatch: Any, mapped_bytes: int
) -> None:
    monkeypatch.setattr(state_files, "_MAPPED_BYTES", mapped_bytes)
    matrix = np.arange(6.0).reshape(2, 3)
    state = {
        "columns": matrix.T,
        "strided": matrix[0, ::2],
        "count": np.array(7),
        "none": matrix[:0],
    }

    with closing(StateFiles(tmp_path, "a run")) as files:
        files.save(history_with(state))
    with closing(StateFiles(tmp_path, "a run")) as files:
        loaded = files.load().latest[0].estimator

    for name, array in state.items():
        np.testing.assert_array_equal(loaded[name], array, strict=True)


def test_writes_each_vector_only_once(tmp_path: Path) -> None:
    shared = np.ones(2)
    history = history_with({"first": shared, "second": shared})

    with closing(StateFiles(tmp_path, "a run")) as files:
        files.save(history)
        (path,) = tmp_path.glob("*/*.npy")
        files.save(history)
    with closing(StateFiles(tmp_path, "a run")) as files:
        restored = files.load()
        unchanged = files.stored(before=restored.latest, after=restored.latest)
        files.save(restored)

    assert list(tmp_path.glob("*/*.npy")) == [path]
    assert unchanged[0] is restored.latest[0]
    assert unchanged[0].estimator["first"] is unchanged[0].estimator["second"]


def test_a_new_vector_is_not_confused_with_a_freed_one_whose_file_remains(
    tmp_path: Path, monkeypatch: Any
) -> None:
    monkeypatch.setattr(state_files, "discard", Mock())  # as if a reader had them open on Windows
    # Python may reuse the id of a freed vector.
    monkeypatch.setattr(state_files, "id", lambda _: 1, raising=False)

    with closing(StateFiles(tmp_path, "a run")) as files:
        for value in range(2):
            vector = np.full(2, value)
            reference = weakref.ref(vector)
            files.save(history_with({"momentum": vector}))
            files.save(StateHistory())
            del vector
            assert reference() is None

    assert sorted(np.load(path)[0] for path in tmp_path.glob("*/*.npy")) == [0, 1]


@needs_posix("moving files that are in use")
def test_unlocks_a_directory_that_was_moved_away(tmp_path: Path) -> None:
    with closing(StateFiles(tmp_path, "a run")) as files:
        moved = files.directory.rename(tmp_path / "moved")

        files.save(StateHistory())

        lock(moved).close()


def test_keeps_a_small_lazy_vector_in_memory(tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setattr(state_files, "_MAPPED_BYTES", 16)

    with closing(StateFiles(tmp_path, "a run")) as files:
        files.store(LazyVector.of(np.ones(2)))
        assert not any(tmp_path.glob("*/*"))
        files.store(LazyVector.of(np.ones(3)))
        assert len([*tmp_path.glob("*/*")]) == 1


@needs_posix("deleting files that are in use")
def test_maps_new_states_from_a_directory_that_it_has_created_again(
    tmp_path: Path, monkeypatch: Any
) -> None:
    monkeypatch.setattr(state_files, "_MAPPED_BYTES", 0)
    after = {0: DeviceState({}, {}, simulated={"momentum": np.ones(2)})}

    with closing(StateFiles(tmp_path, "a run")) as files:
        shutil.rmtree(files.directory)
        assert isinstance(files.store(LazyVector.of(np.ones(2))).base, np.memmap)
        shutil.rmtree(files.directory)
        assert isinstance(files.stored({}, after)[0].vectors()[0].base, np.memmap)

    assert after[0].vectors()[0].base is None  # the argument is unchanged


@needs_posix("deleting files that are in use")
def test_saves_again_if_its_directory_is_deleted_meanwhile(
    tmp_path: Path, monkeypatch: Any
) -> None:
    def delete_once(_: int) -> None:
        monkeypatch.undo()
        shutil.rmtree(files.directory)

    with closing(StateFiles(tmp_path, "a run")) as files:
        monkeypatch.setattr(os, "fsync", delete_once)
        files.save(history_with({"momentum": np.ones(2)}))

        assert not files.has_failed
        assert len([*tmp_path.glob("*/*")]) == 2  # the vector and the index


def test_a_failed_write_frees_the_disk_and_keeps_no_spare(tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setattr(state_files, "_MAPPED_BYTES", 0)

    with closing(StateFiles(tmp_path, "a run")) as files:
        save_only(files, np.ones(3))
        monkeypatch.setattr(os, "fsync", Mock(side_effect=OSError(errno.ENOSPC, "No space left")))
        files.save(StateHistory())

    assert not any(tmp_path.glob("*/*"))


@needs_posix("deleting files that are in use")
def test_a_finished_run_does_not_miss_its_deleted_files(tmp_path: Path) -> None:
    with closing(StateFiles(tmp_path, "a run")) as files:
        assert not files.has_lost_files
        files.save(StateHistory())
        files.mark_finished(StateHistory())
        shutil.rmtree(files.directory)

        assert not files.has_lost_files
        files.delete()  # nothing is left to delete
