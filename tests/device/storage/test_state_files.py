"""The states of devices on the disk."""

import errno
import os
import shutil
import time
import zlib
from collections.abc import Callable, Collection, Iterable
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.disk import Disk
from support.expected_errors import raises
from support.notices import codes
from support.samples import exchanging, first_plan
from support.systems import needs_linux, needs_posix

from comlad.arrays.lazy import LazyVector
from comlad.experiment import read_experiment
from comlad.rounds import DeviceState, LastAccepted, StateHistory, device_messages
from comlad.rounds.stages import Downlink
from comlad_device.storage import state_files
from comlad_device.storage.needs import Saving, estimate_needs
from comlad_device.storage.state_files import StateFiles
from comlad_server.setup import prepare

PREPARED = prepare(read_experiment(exchanging("preset=diloco", "devices.count=1")))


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
    first = first_plan(PREPARED).assignment_for([0])
    sent: list[bytes | None] = []
    with closing(StateFiles(directory, run)) as files:
        history = files.load()
        for round in rounds:
            before_round(round, files)
            accepted = LastAccepted(round, zlib.crc32(last or b""))
            assignment = replace(first, round=round, last_accepted=(accepted,))
            asked = assignment, group.devices, group.method.state
            before, lost = history.states_before(*asked)
            (payload,), after = device_messages(group, assignment, before)
            after = files.stored(before, after)
            history.add(*asked, before, after, checkpoints=checkpoints, payloads=[payload])
            files.save(history)
            sent.append(last := None if lost or payload is None else bytes(payload.value_bytes))
    return sent


@pytest.mark.parametrize("round", [8, 7, 2], ids=["next", "same", "checkpoint"])
def test_continues_from_mapped_files(round: int, tmp_path: Path, monkeypatch: Any) -> None:
    whole = replies(tmp_path, range(9), "another run")
    monkeypatch.setattr(state_files, "_MAPPED_BYTES", 0)
    replies(tmp_path, range(8))

    assert replies(tmp_path, range(round, 9), last=whole[round - 1]) == whole[round:]
    assert None not in whole


def test_keeps_three_states_and_those_of_checkpoints(tmp_path: Path) -> None:
    replies(tmp_path, range(9))

    assert len([*tmp_path.glob("*/*.npy")]) == 4 * 2  # the momentum and the number of rounds


def test_keeps_few_states_if_the_server_names_many_checkpoints(tmp_path: Path) -> None:
    replies(tmp_path, range(14), checkpoints=range(10))

    assert len([*tmp_path.glob("*/*.npy")]) == (3 + 4) * 2


def test_uses_no_state_of_another_run(tmp_path: Path) -> None:
    _, last = replies(tmp_path, range(2))

    assert replies(tmp_path, [2], "another run", last) == [None]


@pytest.mark.parametrize("round", [3, 2], ids=["latest", "earlier"])
def test_uses_no_state_after_another_reply(round: int, tmp_path: Path) -> None:
    replies(tmp_path, range(3))

    assert replies(tmp_path, [round], last=b"of a run with another aggregator") == [None]


def test_uses_no_damaged_state(tmp_path: Path, caplog: Any) -> None:
    _, last = replies(tmp_path, range(2))
    os.truncate(next(tmp_path.glob("*/*.npy")), 130)

    assert replies(tmp_path, [2], last=last) == [None]
    assert "saved-state-damaged" in codes(caplog)


def test_goes_on_with_a_full_disk(tmp_path: Path, caplog: Any, monkeypatch: Any) -> None:
    def fail(_: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    whole = replies(tmp_path, range(3))
    monkeypatch.setattr(os, "fsync", fail)

    assert replies(tmp_path, range(3)) == whole
    assert codes(caplog).count("state-not-saved") == 1
    assert not any(tmp_path.glob("*/*"))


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
    monkeypatch.setattr(state_files, "_LARGE_RUN_BYTES", 0)
    last = replies(tmp_path, range(9))[-1]

    finish(tmp_path, "a run")

    assert len([*tmp_path.glob("*/*.npy")]) == 2 * 2
    assert replies(tmp_path, [9], last=last) != [None]


def test_a_new_run_deletes_the_oldest_finished_or_abandoned_runs(
    tmp_path: Path, monkeypatch: Any
) -> None:
    ages_in_days = {"newest": 1, "older": 2, "extended": 3, "paused": 4, "abandoned": 40}
    directories = {run: finish(tmp_path, run) for run in ages_in_days}
    for run in ("extended", "paused", "abandoned"):
        replies(tmp_path, [0], run)
    finish(tmp_path, "extended")
    for run, days in ages_in_days.items():
        os.utime(directories[run], (0, time.time() - days * 24 * 3600))
    monkeypatch.setattr(state_files, "_EARLIER_RUNS_BYTES", state_files._MIN_RUN_BYTES)

    with closing(StateFiles(tmp_path, "extended")):
        replies(tmp_path, [0], "a new run")

    kept = [run for run, directory in directories.items() if directory.exists()]
    assert kept == ["newest", "extended", "paused"]


@pytest.mark.parametrize("is_disk_full", [False, True])
def test_stores_a_lazy_vector(is_disk_full: bool, tmp_path: Path, monkeypatch: Any) -> None:
    def fail(_: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(state_files, "_MAPPED_BYTES", 0)
    if is_disk_full:
        monkeypatch.setattr(os, "fsync", fail)
    error = np.arange(300_000, dtype=np.float32)
    group = PREPARED.device_group()
    assignment = first_plan(PREPARED).assignment_for([0])

    with closing(StateFiles(tmp_path, "a run")) as files:
        stored = files.store(LazyVector.of(error))
        after = {0: DeviceState({"error": stored}, {})}
        history = files.load()
        history.add(assignment, [0], group.method.state, {}, after, payloads=[None])
        files.save(history)
    with closing(StateFiles(tmp_path, "a run")) as files:
        loaded = files.load().final_state(0, None, group.method.state)

    assert np.array_equal(stored, error)
    assert len([*tmp_path.glob("*/*")]) == (0 if is_disk_full else 2)
    assert is_disk_full or np.array_equal(loaded["error"], error)


def save_only(files: StateFiles, vector: np.ndarray) -> np.ndarray:
    """Store a vector, make it the only saved state, and return its memory map."""
    stored = files.store(LazyVector.of(vector))
    after = {0: DeviceState({"error": stored}, {})}
    assignment = first_plan(PREPARED).assignment_for([0])
    history = StateHistory()
    history.add(assignment, [0], PREPARED.method.state, {}, after, payloads=[None])
    files.save(history)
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
def test_needs_the_estimated_disk_space(has_spare: bool, tmp_path: Path, monkeypatch: Any) -> None:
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

    needs = estimate_needs(method, devices=1, downlink=Downlink(), saves=Saving.EVERY_ROUND)
    assert any(tmp_path.glob("*/spare")) == has_spare
    assert max(model_counts) * model_bytes == needs.disk


def test_a_finished_run_keeps_no_spare_file(tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setattr(state_files, "_MAPPED_BYTES", 0)
    replies(tmp_path, range(9))
    assert any(tmp_path.glob("*/spare"))

    finish(tmp_path, "a run")

    assert not any(tmp_path.glob("*/spare"))


@pytest.mark.parametrize("mapped_bytes", [0, 2**22], ids=["mapped", "in memory"])
@pytest.mark.parametrize("pattern", ["..", "*", "*.npy", "history.json"])
def test_writes_deleted_files_again(
    pattern: str, mapped_bytes: int, tmp_path: Path, monkeypatch: Any, caplog: Any
) -> None:
    is_in_use = pattern == ".." or (mapped_bytes == 0 and pattern != "history.json")
    if is_in_use and os.name == "nt":
        pytest.skip("needs Linux or macOS: deleting files that are in use")
    monkeypatch.setattr(state_files, "_MAPPED_BYTES", mapped_bytes)
    expected = replies(tmp_path / "intact", range(6))
    directory = tmp_path / "deleted"

    def delete(round: int, files: StateFiles) -> None:
        if round == 5 and pattern == "..":
            shutil.rmtree(directory)
        elif round == 5:
            for path in files.directory.glob(pattern):
                path.unlink()

    assert replies(directory, range(6), before_round=delete) == expected
    assert replies(directory, [2, 3], last=expected[1]) == expected[2:4]  # from the checkpoint
    assert codes(caplog) == ["state-files-deleted"]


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
    first = first_plan(PREPARED).assignment_for([0])
    payloads, _ = device_messages(group, first, {})
    assignment = replace(first, round=4, last_accepted=(accepted,))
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
