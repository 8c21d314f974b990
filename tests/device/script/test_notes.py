"""The values that a device saves for its script outside the states."""

import shutil
from pathlib import Path

import numpy as np
from support.expected_errors import raises
from support.script_state import Script
from support.systems import has_mode

from comlad_device.script._communicator import Communicator
from comlad_device.script.notes import FAILED_ROUNDS, NEVER_UNDO, NoteSender, ScriptNotes

NOTE = np.ones(2, np.uint8)


def contents(notes: ScriptNotes) -> list[list[int]]:
    return [vector.tolist() for vector in notes.vectors()]


def test_the_latest_notes_belong_to_one_device_in_one_run(tmp_path: Path) -> None:
    notes = ScriptNotes(tmp_path, "run", device=1)
    notes.save(NEVER_UNDO, NOTE)
    notes.save(FAILED_ROUNDS, NOTE)
    copy = notes.in_memory()

    notes.save(NEVER_UNDO, 2 * NOTE)

    assert contents(copy) == [[1, 1], [1, 1], []]
    assert contents(ScriptNotes(tmp_path, "run", device=1)) == [[2, 2], [1, 1], []]
    assert contents(ScriptNotes(tmp_path, "run", device=2)) == [[], [], []]
    assert contents(ScriptNotes(tmp_path, "another run", device=1)) == [[], [], []]
    assert has_mode(tmp_path / "notes", 0o700)


def test_a_restarted_device_writes_a_deleted_note_again(tmp_path: Path) -> None:
    ScriptNotes(tmp_path).save(NEVER_UNDO, NOTE)
    restarted = ScriptNotes(tmp_path)
    restarted.vectors()
    shutil.rmtree(tmp_path / "notes")
    assert contents(restarted) == [[1, 1], [], []]

    restarted.save_deleted()

    assert contents(ScriptNotes(tmp_path)) == [[1, 1], [], []]
    assert len([*tmp_path.glob("notes/*")]) == 1


def test_only_never_undo_must_reach_the_disk(tmp_path: Path) -> None:
    (tmp_path / "notes").touch()
    notes = ScriptNotes(tmp_path)

    notes.save(FAILED_ROUNDS, NOTE)
    with raises("unwritable", "--state"):
        notes.save(NEVER_UNDO, NOTE)


def test_an_unreadable_note_does_not_count_as_missing(tmp_path: Path) -> None:
    ScriptNotes(tmp_path).save(NEVER_UNDO, NOTE)
    (path,) = tmp_path.glob("notes/*")
    path.unlink()
    path.mkdir()

    with raises("unavailable", "--state"):
        ScriptNotes(tmp_path).vectors()


def test_refuses_the_note_of_a_different_number_of_ranks() -> None:
    script = Script(None, never_undo={})
    script.begin(0)
    script.update()
    two_ranks = Communicator()
    two_ranks.size = 2

    with raises("mismatch", "never_undo"):
        NoteSender(two_ranks, script.notes.vectors()).take(NEVER_UNDO)
