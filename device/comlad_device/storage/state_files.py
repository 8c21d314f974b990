"""Save the devices' states to disk, so that a restarted process can continue.

Each vector is written once, to its own file. `history.json` lists the files of each state. It is
replaced after those files are complete, and before the reply is sent. Large vectors are then
memory-mapped, so the states of earlier rounds use no memory. A lazy vector is written block by
block, so it is never in memory as a whole.

A process may also save its history only at the server's checkpoints; see `KeptStates`.
`history.json` then lists these checkpoints, because the files lack the states of later ones.

Overwriting a file takes less CPU time than creating one. One obsolete file is therefore kept as a
spare for the next large vector. A file that is still memory-mapped is never reused. A script's
snapshots bypass the page cache, in which up to seven of them would take memory and CPU time.

Files may be deleted while the process runs, for example by a cleaner of temporary directories. The
next save writes them again from memory. A deleted file stays readable while it is mapped.

The state of a script outlives its run, because the run may be extended. Each new run therefore
deletes the oldest states of earlier runs once they take too much space.
"""

import json
import logging
import os
import shutil
import time
import weakref
from collections.abc import Collection
from contextlib import ExitStack, closing, suppress
from hashlib import sha256
from pathlib import Path
from tokenize import TokenError
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray
from xxhash import xxh3_64

from comlad.algorithms.estimators import StateVectors
from comlad.arrays.lazy import LazyVector
from comlad.arrays.memory import load_mapped
from comlad.errors import ConfigError, Notice, log_notice
from comlad.rounds.states import DeviceStates, StateHistory
from comlad.system.files import discard, exists, move, open_synced, state_home, write_record
from comlad.system.locks import lock, lock_if_supported
from comlad.system.portability import PAGE_BYTES, write_uncached
from comlad.system.run_directory import run_containing
from comlad.wire.welcome import Welcome

logger = logging.getLogger(__name__)

_INDEX_FILE = "history.json"
_SPARE_FILE = "spare"
_FINISHED_FILE = "finished"  # exists from the end of a run until its next round, if any
# The space for the states of earlier runs. Each run counts with a minimum, to limit their number.
_EARLIER_RUNS_BYTES = 2**32
_MIN_RUN_BYTES = 2**22
_ABANDONED_S = 30 * 24 * 3600  # an unfinished run counts as an earlier run after this idle time
# A finished run with more state than this keeps none for the server's older checkpoints.
_LARGE_RUN_BYTES = 10**8
# Only larger vectors are memory-mapped: each mapped file counts against the limit of open files.
_MAPPED_BYTES = 2**22
# numpy parses the header of a file as Python source, so damage can cause all of these.
_DAMAGE_ERRORS = (OSError, ValueError, KeyError, TypeError, EOFError, SyntaxError, TokenError)


def open_state_files(
    option: Path | Literal["auto"] | None, run: Welcome, signature: str = ""
) -> StateFiles | None:
    """Open the state files of a run; None if the states are not saved.

    Args:
        option: The value of --state. "auto" selects the XDG state directory if the run has a local
            optimizer or overlap, or if a script's device has any state. Otherwise it saves nothing.
        run: The run's id and the devices select the directory.
        signature: Identifies the structure of a script's state; empty if it has none. A changed
            script gets a different directory, because the saved state does not fit it.

    Raises:
        ConfigError: The directory is in use, or an explicitly chosen directory is not writable.
    """
    if option is None or not needs_files(option, run, signature):
        return None
    owner = _owner(run.run_id, run.devices, signature)
    try:
        return StateFiles(state_home() if option == "auto" else option, owner)
    except (OSError, RuntimeError) as error:  # RuntimeError: there is no home directory
        if option != "auto":
            message = f"cannot write to the --state directory {option}: {error}"
            raise ConfigError(message, key="--state", code="unwritable") from error
        warn_of_unsaved_state(f"the devices' state ({error})")
        return None


def state_root(option: Path | Literal["auto"] | None) -> Path | None:
    """The directory that --state selects; None if there is none."""
    if option != "auto":
        return option
    try:
        return state_home()
    except RuntimeError:  # no home directory; `open_state_files` logs the warning
        return None


def needs_files(option: Path | Literal["auto"] | None, run: Welcome, signature: str) -> bool:
    """Return True if the states should be saved. The arguments are those of `open_state_files`."""
    layout = run.device_state
    is_stateless_script = layout.has_script and not (signature or layout.on_devices)
    if option is None or is_stateless_script:
        return False
    return option != "auto" or saves_every_round(run)


def saves_every_round(run: Welcome) -> bool:
    """Return True if the states of this run are saved before each reply, even by default."""
    return run.device_state.has_training_state


def has_saved_checkpoint(parent: Path, run_id: str, devices: tuple[int, ...], round: int) -> bool:
    """Return True if a process without a script has saved its states for a server's checkpoint.

    This does not verify the files. A process reports damaged files when it loads them.
    """
    directory = _subdirectory(parent, _owner(run_id, devices, signature=""))
    try:
        checkpoints = json.loads((directory / _INDEX_FILE).read_bytes()).get("only_checkpoints")
    except FileNotFoundError:  # a process that has not computed any round has nothing to save
        return exists(directory)
    except _DAMAGE_ERRORS:
        return False
    return checkpoints is None or round in checkpoints


class StateFiles:
    """Saves and loads a `StateHistory`. If a write fails, it logs a warning and the run continues.

    `run` identifies the run and the devices, and selects a locked subdirectory of `parent`.

    Attributes:
        has_failed: Whether the latest history could not be saved.
    """

    def __init__(self, parent: Path, run: str) -> None:
        self.directory = _subdirectory(parent, run)
        self._run_directory = run_containing(parent)
        if not exists(self.directory):
            _delete_earlier_runs(parent)
        self._lock = ExitStack()
        try:
            self._create_and_lock()
        except BlockingIOError as error:
            message = (
                f"another process runs the same devices, and uses their state in {parent}; stop "
                "one of the two, or change --state if they belong to different servers"
            )
            raise ConfigError(message, key="--state", code="unavailable") from error
        self._vectors: dict[str, NDArray[Any]] = {}  # by file name
        self._names: dict[int, str] = {}  # file names, by id() of the vector
        # The memory maps by file name. Every view of a mapped vector keeps its entry alive.
        self._mappings = weakref.WeakValueDictionary[str, object]()
        self._needed: Collection[str] = ()  # the files from which a restart would continue
        self.has_failed = False
        logger.info("saving the devices' state in %s", self.directory)

    @property
    def has_lost_files(self) -> bool:
        """True if a file of the latest history has been deleted, and the run is not over."""
        return not all(os.path.exists(self.directory / name) for name in self._needed)

    def _create_and_lock(self) -> None:
        self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)  # states can leak data
        new_lock = lock_if_supported(self.directory)
        self._lock.close()
        self._lock = new_lock
        self._locked_directory = self.directory.stat()

    def _claim_directory(self) -> None:
        """Replace a deleted directory; raises BlockingIOError if another process has locked it."""
        self._run_directory.checked()
        with suppress(FileNotFoundError):
            if os.path.samestat(self.directory.stat(), self._locked_directory):
                return
        self._create_and_lock()

    def load(self) -> StateHistory:
        """Load the saved history; return an empty one if it is missing or corrupt."""
        path = self.directory / _INDEX_FILE
        if exists(path):
            try:
                history = StateHistory.from_json(json.loads(path.read_bytes()), self._read)
                self._verify_vectors()
                self._needed = {_INDEX_FILE, *self._vectors}
                return history
            except _DAMAGE_ERRORS as error:
                warn_of_lost_state(f"ignoring the damaged state in {self.directory} ({error})")
        return StateHistory()

    def _verify_vectors(self) -> None:
        for name, vector in self._vectors.items():
            if not name.endswith(f"-{_checksum(vector)}.npy"):
                raise ValueError(f"{name} does not match its checksum")

    def store(self, vector: LazyVector) -> NDArray[Any]:
        """Compute a large vector into a file, and map it. If that fails, it stays in memory."""
        if len(vector) * vector.dtype.itemsize > _MAPPED_BYTES:
            with suppress(OSError):  # `save` tries again, and warns
                self._claim_directory()
                return self._read(self._write_blocks(vector))
        return vector.to_array()

    def stored(self, before: DeviceStates, after: DeviceStates) -> DeviceStates:
        """Write the states that a round changed, and return `after` with the saved vectors.

        Large vectors in the result are memory-mapped. If a write fails, the remaining states are
        returned as they are.
        """

        def written(vectors: StateVectors) -> StateVectors:
            return {name: self._read(self._write(vector)) for name, vector in vectors.items()}

        states = dict(after)
        with suppress(OSError):  # `save` tries again, and warns
            self._claim_directory()
            for device, state in after.items():
                if state is not before.get(device):
                    states[device] = state.converted(written)
        return states

    def save(self, history: StateHistory, only_checkpoints: Collection[int] | None = None) -> None:
        """Write a history, and delete the vectors that it no longer refers to.

        Pass the server's current checkpoints if later rounds will not be saved before their reply.
        """
        if self.has_lost_files:
            logger.info("files in %s were deleted, so the state is saved again", self.directory)
        self._needed = ()

        try:
            try:
                self._needed = self._write_history(history, only_checkpoints)
            except FileNotFoundError:  # the deletion was still in progress
                self._needed = self._write_history(history, only_checkpoints)
        except OSError as error:
            if not self.has_failed:
                warn_of_unsaved_state(f"the devices' state ({error})")
            self.has_failed = True
            # Delete the old history too: it may contain rounds that the server has since repeated.
            with suppress(OSError):
                self._claim_directory()  # the files of a different process must stay
                self._delete_unused(set())  # includes the spare, to free the disk
        else:
            self.has_failed = False
            self._delete_unused({*self._needed, _SPARE_FILE})

    def _write_history(
        self, history: StateHistory, only_checkpoints: Collection[int] | None
    ) -> set[str]:
        """Write the missing vectors and then the index, and return the names of all these files."""
        names = {_INDEX_FILE}

        def name_of(vector: NDArray[Any]) -> str:
            name = self._write(vector)
            names.add(name)
            self._vectors[name] = vector
            self._names[id(vector)] = name
            return name

        self._claim_directory()
        index = history.to_json(name_of)
        if only_checkpoints is not None:
            index["only_checkpoints"] = sorted(only_checkpoints)
        write_record(self.directory / _INDEX_FILE, json.dumps(index).encode())
        return names

    def _delete_unused(self, used: set[str]) -> None:
        mapped = set(self._mappings)
        self._vectors = {name: vector for name, vector in self._vectors.items() if name in used}
        self._names = {id(vector): name for name, vector in self._vectors.items()}
        # Dropping a vector closes its memory map, unless a reader still holds a view of it.
        unmapped = mapped.difference(self._mappings, used)
        if unmapped:
            with suppress(OSError):
                (self.directory / unmapped.pop()).replace(self.directory / _SPARE_FILE)

        with suppress(OSError):
            for path in self.directory.iterdir():
                if path.name not in used:
                    discard(path)

    def mark_finished(self, history: StateHistory) -> None:
        """Keep the final states for an extension of the run, until later runs need the space."""
        with suppress(OSError):
            if _size_of(self.directory) > _LARGE_RUN_BYTES:
                history.forget_checkpoints()
                self.save(history)
            discard(self.directory / _SPARE_FILE)
            (self.directory / _FINISHED_FILE).touch()
        self._needed = ()

    def delete(self) -> None:
        self._needed = ()
        shutil.rmtree(self.directory, ignore_errors=True)

    def close(self) -> None:
        self._lock.close()

    def _write(self, vector: NDArray[Any]) -> str:
        """Write a vector unless it is already saved, and return its file name."""
        name = self._names.get(id(vector))
        if name is not None and exists(self.directory / name):
            return name
        if vector.ndim == 1 and vector.nbytes > _MAPPED_BYTES:
            return self._write_blocks(LazyVector.of(np.ascontiguousarray(vector)))

        name = f"{os.urandom(16).hex()}-{_checksum(vector)}.npy"
        with open_synced(self.directory / name) as file:
            np.save(file, vector, allow_pickle=False)
        return name

    def _write_blocks(self, vector: LazyVector) -> str:
        """Write a large vector as `np.save` would. If this fails, `save` deletes the draft."""
        stem = os.urandom(16).hex()
        draft = self.directory / f"{stem}.draft"
        header = {"descr": vector.dtype.str, "fortran_order": False, "shape": (len(vector),)}
        checksum = xxh3_64()
        with suppress(OSError):  # there is no spare, or a reader has it open
            (self.directory / _SPARE_FILE).replace(draft)
        with open_synced(draft, in_place=True) as file:
            if vector.dtype == np.uint8:  # a script's snapshot, which is rarely read again
                snapshot = vector[:]
                file.write(_aligning_header(header, address=snapshot.ctypes.data))
                write_uncached(file, snapshot.data)
                checksum.update(snapshot.data)
            else:
                np.lib.format.write_array_header_1_0(file, header)
                for _, values in vector.blocks():
                    file.write(values.data)
                    checksum.update(values.data)

        name = f"{stem}-{checksum.hexdigest()}.npy"
        move(draft, self.directory / name)
        return name

    def _read(self, name: str) -> NDArray[Any]:
        if name not in self._vectors:
            path = self.directory / name
            is_large = path.stat().st_size > _MAPPED_BYTES
            loaded = load_mapped(path) if is_large else np.load(path)
            if isinstance(loaded, np.memmap):
                self._mappings[name] = loaded.base
            vector = np.asarray(loaded)
            self._vectors[name] = vector
            self._names[id(vector)] = name
        return self._vectors[name]


def _aligning_header(header: dict[str, Any], address: int) -> bytes:
    """The header of a .npy file, padded so that `write_uncached` can write from an address."""
    text = repr(header).encode()
    magic = np.lib.format.magic(1, 0)
    unpadded_size = len(magic) + 2 + len(text) + 1
    text += b" " * ((address - unpadded_size) % PAGE_BYTES) + b"\n"
    return magic + len(text).to_bytes(2, "little") + text


def _owner(run_id: str, devices: tuple[int, ...], signature: str) -> str:
    return f"{run_id} {devices} {signature}"


def _subdirectory(parent: Path, owner: str) -> Path:
    return parent / sha256(owner.encode()).hexdigest()[:16]


def _checksum(vector: NDArray[Any]) -> str:
    checksum = xxh3_64()
    for _, values in LazyVector.of(np.atleast_1d(vector)).blocks():
        checksum.update(np.ascontiguousarray(values).data)
    return checksum.hexdigest()


def _size_of(directory: Path) -> int:
    return sum(path.stat().st_size for path in directory.iterdir())


def _delete_earlier_runs(parent: Path) -> None:
    """Delete the oldest states of finished or abandoned runs, until the rest fit in their space."""
    earlier_runs = []
    for directory in parent.glob("[0-9a-f]" * 16):
        with suppress(OSError):  # a different process may be deleting it
            changed_at = directory.stat().st_mtime
            is_idle = time.time() - changed_at > _ABANDONED_S
            is_abandoned = is_idle and exists(directory / _INDEX_FILE)
            if is_abandoned or exists(directory / _FINISHED_FILE):
                earlier_runs.append((changed_at, _size_of(directory), directory))

    total_bytes = 0
    for _, size, directory in sorted(earlier_runs, reverse=True):
        total_bytes += max(size, _MIN_RUN_BYTES)
        if total_bytes > _EARLIER_RUNS_BYTES:
            with suppress(OSError), closing(lock(directory)):  # fails if the run is in use again
                logger.info("deleting the state of an earlier run in %s", directory)
                shutil.rmtree(directory)


def warn_of_unsaved_state(subject: str) -> None:
    """Warn that `subject`, which includes the system's error, cannot be written.

    Warns:
        state-not-saved: This device cannot save its state or the keys of its invitation, so a
            restart may lose them.
            Fix: Free some disk space, or pass a writable directory as --state.
    """
    text = (
        f"cannot save {subject}, which a restart may need; free some disk space, or pass a "
        "writable directory with --state"
    )
    log_notice(logger, Notice("state-not-saved", text))


def warn_of_lost_state(problem: str, devices: tuple[int, ...] = ()) -> None:
    """Warn that this process continues without a saved state. The server has the same warning."""
    text = (
        f"{problem}; the results may differ from those of an uninterrupted run. Always restart "
        "with the same intact --state directory, and a script with the same state= and keep_local"
    )
    log_notice(logger, Notice("device-state-lost", text, devices))
