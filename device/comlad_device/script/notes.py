"""Notes: the values that a device saves for its script, and never rolls back.

There are three notes: the script's `never_undo` argument, the list of its failed rounds, and the
refusal of weights that it loaded too late.

The script sends a note whenever it has changed, and receives the latest ones when it joins. The
device writes a note to disk before it reads the script's next message. An update waits for its
snapshot, so a note that precedes the snapshot is on disk before the update leaves.
"""

import os
import pickle
from collections.abc import Sequence
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from threading import Lock
from typing import Self

import numpy as np

from comlad.arrays.lazy import LazyVector
from comlad.arrays.tensors import Array
from comlad.errors import ConfigError, describe_exception
from comlad.system.files import replacing
from comlad.system.run_directory import run_containing
from comlad_device.script._communicator import Communicator
from comlad_device.script._serialization import to_bytes

NEVER_UNDO = "never-undo"
FAILED_ROUNDS = "failed-rounds"
LATE_WEIGHTS = "late-weights"
# In the order of the vectors of the "welcome" message.
_NAMES = (NEVER_UNDO, FAILED_ROUNDS, LATE_WEIGHTS)


class ScriptNotes:
    """The device's end, which stores the notes of one device in one run.

    The files do not depend on the structure of the script's state, so they outlive a lost state.

    Args:
        parent: The directory of the devices' states; None keeps the notes only in memory.
    """

    def __init__(self, parent: Path | None = None, run_id: str = "", device: int = 0) -> None:
        self._directory = None if parent is None else parent / "notes"
        self._run_directory = run_containing(parent or Path())
        self._owner = sha256(f"{run_id} {device}".encode()).hexdigest()[:16]
        self._latest: dict[str, bytes] = {}
        self._writing = Lock()  # the thread that saves the states also writes deleted notes

    def in_memory(self) -> Self:
        """A copy of the notes that this process has received, which is never saved."""
        copy = type(self)()
        copy._latest = dict(self._latest)
        return copy

    def vectors(self) -> list[Array]:
        """The latest notes; a missing one is empty. Raises ConfigError if a file is unreadable."""
        notes = {name: self._read(name) for name in _NAMES}
        self._latest.update({name: data for name, data in notes.items() if data})
        return [np.frombuffer(data, np.uint8) for data in notes.values()]

    def save(self, name: str, vector: Array) -> None:
        """Replace a note; raises ConfigError if `never_undo` cannot be written to disk."""
        self._latest[name] = vector.tobytes()
        try:
            self._write(name)
        except OSError as error:
            if name == NEVER_UNDO:  # a lost list of failed rounds costs at most one more failure
                problem = f"cannot save never_undo ({error}), so the update is not sent"
                fix = "free some space, or pass a writable directory with --state"
                raise ConfigError(f"{problem}; {fix}", key="--state", code="unwritable") from error

    def save_deleted(self) -> None:
        """Write the notes whose files have been deleted again, if possible."""
        if self._directory is None or not self._run_directory.is_ours():
            return
        for name in list(self._latest):
            with suppress(OSError):
                if not (self._directory / f"{self._owner}-{name}").exists():
                    self._write(name)

    def _write(self, name: str) -> None:
        if self._directory is None:
            return
        with self._writing:
            self._run_directory.checked()
            self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            with replacing(self._directory / f"{self._owner}-{name}") as file:
                file.write(self._latest[name])

    def _read(self, name: str) -> bytes:
        if name in self._latest or self._directory is None:
            return self._latest.get(name, b"")
        path = self._directory / f"{self._owner}-{name}"
        # If the directory is inaccessible, `save` fails before any update is sent.
        if not os.path.exists(path):
            return b""
        try:
            return path.read_bytes()
        except OSError as error:
            message = f"cannot read {path} ({error}); make it readable, or change --state"
            raise ConfigError(message, key="--state", code="unavailable") from error


class NoteSender:
    """The script's end. A note has one part for each rank, so all ranks must call its methods."""

    def __init__(self, communicator: Communicator, received: Sequence[Array]) -> None:
        self._communicator = communicator
        self._received = dict(zip(_NAMES, received, strict=True))

    def take(self, name: str) -> bytes | None:
        """This rank's part of the note that the device had when the script joined, if any.

        Raises:
            ConfigError: The note is damaged, or belongs to a different number of ranks.
        """
        data = self._received.pop(name).tobytes()
        parts: list[bytes] = []

        def read_parts() -> bool:
            if data:
                parts.extend(_split(data, ranks=self._communicator.size))
            return bool(parts)

        return self._communicator.scatter(parts) if self._communicator.decide(read_parts) else None

    def send(self, name: str, part: bytes) -> None:
        """Replace a note."""
        vectors = self._communicator.gather(LazyVector.of(np.frombuffer(part, np.uint8)))
        parts = [to_bytes(vector) for vector in vectors]
        self._communicator.send("note", np.frombuffer(pickle.dumps(parts), np.uint8), name=name)


def _split(data: bytes, ranks: int) -> list[bytes]:
    try:
        parts: list[bytes] = pickle.loads(data)
    except Exception as error:
        problem = f"the saved never_undo is damaged ({describe_exception(error)})"
        fix = "restore the folder notes of the --state directory, or begin a new run"
        raise ConfigError(f"{problem}; {fix}", key="never_undo", code="mismatch") from error
    if len(parts) != ranks:
        problem = f"never_undo was saved by {len(parts)} ranks, but the script now has {ranks}"
        fix = "use the same number of ranks, or begin a new run"
        raise ConfigError(f"{problem}; {fix}", key="never_undo", code="mismatch")
    return parts
