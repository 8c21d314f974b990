"""When a process saves its devices' states, and when it gives them up."""

import errno
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
from support.expected_errors import raises
from support.kept_states import DEVICES, EF21, MOMENTUM, OPTIMIZER, RUN_ID, Run, vectors
from support.notices import codes
from support.systems import needs_posix

from comlad.arrays.lazy import LazyVector
from comlad.rounds.plan import LastAccepted
from comlad.rounds.states import DeviceState
from comlad.system.files import FILES_HOME
from comlad_device.script.notes import ScriptNotes
from comlad_device.storage import kept_states, state_files
from comlad_device.storage.kept_states import KeptStates
from comlad_device.storage.state_files import has_saved_checkpoint, needs_files

Start = Callable[..., KeptStates]
NOTE = np.ones(3, np.uint8)


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The default directory of the states."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    return tmp_path / "comlad"


@pytest.fixture
def start() -> Iterator[Start]:
    """Like `Run.start`, but close the states after the test."""
    with ExitStack() as stack:
        yield lambda run, *args, **options: stack.enter_context(
            closing(run.start(*args, **options))
        )


@pytest.fixture
def large_model(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("comlad.arrays.memory.MAX_KEPT_BYTES", 1)


def survives_a_crash(run: Run, root: Path, round: int) -> bool:
    """Return True if a new process could continue with this round from the current files."""
    copy = root.with_name("copy")
    shutil.rmtree(copy, ignore_errors=True)
    shutil.copytree(root, copy)
    with closing(run.start(copy)) as restarted:
        return run.can_continue(restarted, round)


def has_checkpoint(root: Path, round: int) -> bool:
    return has_saved_checkpoint(root, RUN_ID, DEVICES, round)


def is_mapped(vector: np.ndarray) -> bool:
    return isinstance(vector.base, np.memmap)


@pytest.mark.parametrize("is_saved", [False, True], ids=["in memory", "on disk"])
@pytest.mark.parametrize("change", ["nothing", "run", "script"])
def test_a_different_run_or_script_starts_without_a_state(
    start: Start, root: Path, change: str, is_saved: bool
) -> None:
    states = start(OPTIMIZER, root if is_saved else None)
    welcome = OPTIMIZER.welcome
    states.load(welcome, OPTIMIZER.group, signature="sgd")
    OPTIMIZER.train(states, range(1))

    if change == "run":
        welcome = replace(welcome, run_id="b" * 32)
        states.begin_run(welcome)
    states.load(welcome, OPTIMIZER.group, signature="adam" if change == "script" else "sgd")
    assert OPTIMIZER.can_continue(states, 1) == (change == "nothing")

    if change == "script":  # undoing the change brings a saved state back
        states.load(welcome, OPTIMIZER.group, signature="sgd")
        assert OPTIMIZER.can_continue(states, 1) == is_saved


def test_a_new_stream_ends_the_old_servers_checkpoints_and_copies(start: Start) -> None:
    states = start(EF21, None)
    states.keep_checkpoints([1])
    for device in DEVICES:
        states.history.recover(device, EF21.accepted(8, 8), vectors(8))
    assert EF21.can_continue(states, 9)

    states.begin_stream()

    assert not EF21.can_continue(states, 9)
    EF21.train(states, range(5))
    assert not EF21.can_continue(states, 1)


@pytest.mark.parametrize(
    ("has_script", "run", "signature", "needs"),
    [
        (False, MOMENTUM, "", ["chosen"]),
        (False, OPTIMIZER, "", ["chosen", "auto"]),
        (True, Run(), "", []),
        (True, Run(), "sgd", ["chosen", "auto"]),
        (True, MOMENTUM, "", ["chosen", "auto"]),
        (False, Run(), "", ["chosen"]),  # an attack may have a state
    ],
)
def test_only_the_state_of_training_is_saved_by_default(
    has_script: bool, run: Run, signature: str, needs: list[str]
) -> None:
    welcome = Mock(device_state=run.welcome.device_state._replace(has_script=has_script))
    options: dict[str, Any] = {"chosen": Path("states"), "auto": "auto", "none": None}

    found = [name for name, option in options.items() if needs_files(option, welcome, signature)]

    assert found == needs


@pytest.mark.parametrize(("run", "may_defer"), [(OPTIMIZER, True), (MOMENTUM, False)])
def test_a_state_is_on_the_disk_before_its_reply_is_sent(
    start: Start, root: Path, run: Run, may_defer: bool
) -> None:
    states = start(run, root, may_defer=may_defer)

    run.train(states, range(2))

    assert survives_a_crash(run, root, 2)
    assert has_checkpoint(root, 2)
    assert not has_saved_checkpoint(root, RUN_ID, DEVICES[:1], 2)  # a different process
    assert not states.is_unsaved


def test_a_large_state_is_mapped_from_its_file(
    start: Start, root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(state_files, "_MAPPED_BYTES", 0)
    unmap_pages = Mock()
    monkeypatch.setattr(kept_states, "unmap_pages", unmap_pages)
    states = start(OPTIMIZER, root)
    group = states.load(OPTIMIZER.welcome, OPTIMIZER.group, signature="")

    OPTIMIZER.train(states, range(1, 3))

    assert all(map(is_mapped, states.history.latest[3].vectors()))
    assert is_mapped(group.store(LazyVector.of(np.ones(2))))
    # The states of round 1, including those of the attack, need no memory after round 2.
    assert {call.args[0].item() for call in unmap_pages.call_args_list} == {1, -1}


def test_a_process_without_any_state_writes_nothing(start: Start, root: Path) -> None:
    run = Run()
    states = start(run, root)

    states.add(replace(run.assignment(0, []), last_accepted=None), run.group, {}, {}, [])

    assert not any(root.glob("*/*"))
    assert has_checkpoint(root, 1)


class TestDeferredSaving:
    def test_saves_the_checkpoints_but_not_the_rounds_between(
        self, start: Start, root: Path
    ) -> None:
        assert not has_checkpoint(root, 0)
        states = start(MOMENTUM, root, may_defer=True)
        states.keep_checkpoints([0])
        assert not any(root.glob("*/*"))
        MOMENTUM.train(states, range(3))
        assert not has_checkpoint(root, 3)
        assert not survives_a_crash(MOMENTUM, root, 3)

        states.keep_checkpoints([0, 3])
        MOMENTUM.train(states, range(3, 7))

        assert [round for round in range(8) if has_checkpoint(root, round)] == [0, 3]
        assert survives_a_crash(MOMENTUM, root, 3)
        assert not survives_a_crash(MOMENTUM, root, 4)

    @pytest.mark.parametrize("end", ["close", "release", "a new run"])
    def test_saves_the_last_round_at_the_end(self, start: Start, root: Path, end: str) -> None:
        states = start(MOMENTUM, root, may_defer=True)
        MOMENTUM.train(states, range(3))

        if end == "close":
            states.close()
        elif end == "release":
            states.release(may_continue=False)
        else:
            states.begin_run(replace(MOMENTUM.welcome, run_id="b" * 32))

        assert survives_a_crash(MOMENTUM, root, 3)
        assert has_checkpoint(root, 3)

    def test_a_repeated_round_makes_the_saved_later_rounds_invalid(
        self, start: Start, root: Path
    ) -> None:
        states = start(MOMENTUM, root, may_defer=True)
        MOMENTUM.train(states, range(3))
        states.close()
        states.load(MOMENTUM.welcome, MOMENTUM.group, signature="")

        MOMENTUM.train(states, range(1, 2))

        assert not has_checkpoint(root, 3)
        assert not survives_a_crash(MOMENTUM, root, 3)

    def test_a_reconnection_keeps_the_unsaved_rounds(self, start: Start, root: Path) -> None:
        states = start(MOMENTUM, root, may_defer=True)
        MOMENTUM.train(states, range(3))

        states.load(MOMENTUM.welcome, MOMENTUM.group, signature="")

        assert MOMENTUM.can_continue(states, 3)

    @pytest.mark.parametrize("may_defer", [True, False])
    def test_a_signal_saves_the_last_round_and_blocks_further_ones(
        self, start: Start, root: Path, may_defer: bool
    ) -> None:
        states = start(MOMENTUM, root, may_defer=may_defer)
        MOMENTUM.train(states, range(3))

        states.save_and_freeze()

        is_frozen = states._saving.locked()
        if is_frozen:
            states._saving.release()
        assert is_frozen == may_defer
        assert survives_a_crash(MOMENTUM, root, 3)

    def test_a_damaged_index_has_no_checkpoint(self, start: Start, root: Path) -> None:
        MOMENTUM.train(start(MOMENTUM, root), range(1))

        next(root.glob("*/history.json")).write_bytes(b"{")

        assert not has_checkpoint(root, 1)


@pytest.mark.parametrize(
    ("is_chosen", "may_continue", "is_kept"),
    [(False, False, False), (False, True, True), (True, False, True)],
)
def test_the_end_of_a_run_frees_only_the_default_directory_and_only_if_no_extension_can_follow(
    start: Start, root: Path, is_chosen: bool, may_continue: bool, is_kept: bool
) -> None:
    states = start(OPTIMIZER, root if is_chosen else "auto")
    OPTIMIZER.train(states, range(1))

    states.release(may_continue=may_continue)
    states.close()

    assert survives_a_crash(OPTIMIZER, root, 1) == is_kept
    assert any(root.glob("*/finished")) == may_continue  # a later run may then delete it


def test_a_process_may_end_before_it_has_joined_a_run(root: Path) -> None:
    states = KeptStates(root, may_defer=True)

    states.begin_stream()
    states.save_and_freeze()

    assert not states._saving.locked()
    assert not states.is_unsaved
    states.close()
    assert not root.exists()


def test_a_closed_process_leaves_the_directory_to_its_successor(start: Start, root: Path) -> None:
    states = start(OPTIMIZER, root)
    assert not states.is_unsaved
    OPTIMIZER.train(states, range(1))
    states.close()
    next(root.glob("*/history.json")).unlink()

    states.close()

    assert not any(root.glob("*/history.json"))


def test_a_process_without_files_has_nothing_to_release(start: Start, root: Path) -> None:
    states = start(MOMENTUM, "auto")
    MOMENTUM.train(states, range(1))

    states.keep_checkpoints([1])
    states.release(may_continue=True)

    assert not root.exists()
    assert not states.is_unsaved


@pytest.mark.parametrize("is_restarted", [False, True])
def test_deleted_files_are_written_again_before_the_process_exits(
    start: Start, root: Path, is_restarted: bool
) -> None:
    states = start(OPTIMIZER, root)
    OPTIMIZER.train(states, range(1))
    if is_restarted:
        states.close()
        states = start(OPTIMIZER, root)
    next(root.glob("*/*.npy")).unlink()

    states.close()

    assert survives_a_crash(OPTIMIZER, root, 1)


@pytest.mark.parametrize("event", ["round", "exit"])
def test_a_deleted_note_of_a_script_is_written_again(start: Start, root: Path, event: str) -> None:
    states = start(MOMENTUM, "auto")
    states.script_notes.save("never-undo", NOTE)
    shutil.rmtree(root / "notes")

    if event == "round":
        MOMENTUM.train(states, range(1))
    else:
        states.close()

    assert ScriptNotes(root, RUN_ID, DEVICES[0]).vectors()[0].tolist() == NOTE.tolist()


class TestUnusableDirectory:
    def test_is_an_error_if_the_user_has_chosen_it(self, root: Path) -> None:
        root.touch()

        with raises("unwritable", "--state"):
            OPTIMIZER.start(root)

    @pytest.mark.parametrize("has_home", [True, False])
    def test_is_only_reported_if_it_is_the_default(
        self, start: Start, root: Path, has_home: bool, monkeypatch: pytest.MonkeyPatch, caplog: Any
    ) -> None:
        root.touch()
        if not has_home:
            monkeypatch.setattr(state_files, "state_home", Mock(side_effect=RuntimeError))
        states = start(OPTIMIZER, "auto")

        OPTIMIZER.train(states, range(2))

        assert OPTIMIZER.can_continue(states, 2)
        assert states.is_unsaved
        assert codes(caplog) == ["state-not-saved"]

    def test_a_full_disk_is_reported_once_and_leaves_no_outdated_state(
        self, start: Start, root: Path, caplog: Any
    ) -> None:
        states = start(OPTIMIZER, root)
        OPTIMIZER.train(states, range(1))

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(os, "fsync", Mock(side_effect=OSError(errno.ENOSPC, "No space left")))
            for round in (1, 2):
                OPTIMIZER.train(states, range(round, round + 1))
                assert codes(caplog) == ["state-not-saved"]
        assert states.is_unsaved
        assert not any(root.glob("*/*"))

        OPTIMIZER.train(states, range(3, 4))
        assert not states.is_unsaved
        assert survives_a_crash(OPTIMIZER, root, 3)
        assert codes(caplog) == ["state-not-saved"]


def test_the_files_of_a_script_have_a_home_even_without_saved_states(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv(FILES_HOME, raising=False)
    assert KeptStates(None).files_home == root
    assert KeptStates(Path("states")).files_home == Path("states")

    monkeypatch.setenv(FILES_HOME, "results")
    assert KeptStates(Path("states")).files_home == Path("results")


@pytest.mark.parametrize(
    ("state", "has_replied", "warnings"),
    [
        (DeviceState({}, attack=vectors(1)), True, 1),
        (DeviceState({}, {}, simulated=vectors(1)), True, 1),
        (DeviceState(vectors(1), {}), True, 0),
        (DeviceState({}, attack=vectors(1)), False, 0),
    ],
)
def test_a_restarted_attacker_reports_its_lost_state_once(
    start: Start, state: DeviceState, has_replied: bool, warnings: int, caplog: Any
) -> None:
    states = start(EF21, None)
    accepted = [LastAccepted(), LastAccepted(5 if has_replied else 0)]

    for round in (5, 6):
        after = {3: DeviceState({}, {}), 1: state}
        states.add(EF21.assignment(round, accepted), EF21.group, {}, after, [])

    assert codes(caplog) == ["device-state-lost"] * warnings


@pytest.mark.usefixtures("large_model")
class TestLargeModel:
    @pytest.mark.parametrize(
        ("option", "may_defer", "has_folder"),
        [
            (None, False, False),
            ("auto", False, True),
            ("chosen", True, True),
            ("chosen", False, False),
        ],
    )
    def test_gets_temporary_files_unless_it_is_saved_in_every_round(
        self, start: Start, root: Path, *, option: str | None, may_defer: bool, has_folder: bool
    ) -> None:
        start(MOMENTUM, root if option == "chosen" else option, may_defer=may_defer)

        assert (root / "temporary").exists() == has_folder

    @needs_posix("files without a name")
    def test_leaves_no_file_that_could_outlive_a_crash(self, start: Start, root: Path) -> None:
        states = start(MOMENTUM, "auto")

        MOMENTUM.train(states, range(2))

        assert all(map(is_mapped, states.history.latest[3].vectors()))
        assert MOMENTUM.can_continue(states, 2)
        assert not any(path.is_file() for path in root.rglob("*"))

    @pytest.mark.parametrize("option", [None, "auto"])
    def test_stays_in_memory_without_a_directory(
        self, start: Start, root: Path, option: str | None
    ) -> None:
        states = start(MOMENTUM, option)
        if option:
            (root / "temporary").rmdir()

        MOMENTUM.train(states, range(1))

        assert not any(map(is_mapped, states.history.latest[3].vectors()))
        assert MOMENTUM.can_continue(states, 1)
        assert not any(root.glob("*"))

    def test_is_in_temporary_files_until_a_deferred_save(self, start: Start, root: Path) -> None:
        states = start(MOMENTUM, root, may_defer=True)
        MOMENTUM.train(states, range(2))

        states.close()

        assert all(map(is_mapped, states.history.latest[3].vectors()))
        assert survives_a_crash(MOMENTUM, root, 2)
