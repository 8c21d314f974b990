"""Save the devices' states to disk, so that a restarted process can continue.

Each vector is written once, to its own file. `history.json` lists the files of each state. It is
replaced after those files are complete, and before the reply is sent. Large vectors are then
memory-mapped, so the states of earlier rounds use no memory.
"""

import json
import logging
import os
import shutil
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from comlad.audit import needs_commitments
from comlad.errors import ConfigError
from comlad.estimators import StateVectors
from comlad.files import open_synced, replacing
from comlad.process.portability import lock
from comlad.rounds import DeviceState, DeviceStates, StateHistory
from comlad.wire import Welcome

logger = logging.getLogger(__name__)

_INDEX_FILE = "history.json"
# Only larger vectors are memory-mapped: each mapped file counts against the limit of open files.
_MAPPED_BYTES = 2**22
_NOT_SAVED_WARNING = (
    "cannot save the devices' state (%s), so a restart would lose it; "
    "pass a writable directory with --state"
)


def open_state_files(option: Path | Literal["auto"] | None, run: Welcome) -> "StateFiles | None":
    """Open the state files of a run; None if the states are not saved.

    Args:
        option: The value of --state. "auto" selects the XDG state directory if the run has a local
            optimizer or its audits need the states, and otherwise saves nothing.

    Raises:
        ConfigError: The directory is in use, or an explicitly chosen directory is not writable.
    """
    if option is None:
        return None
    owner = f"{run.run_id} {run.devices}"
    if option != "auto":
        try:
            return StateFiles(option, owner)
        except (OSError, RuntimeError) as error:
            message = f"cannot write to the --state directory {option}: {error}"
            raise ConfigError(message, key="--state", code="unwritable") from error

    is_audited = run.audited and needs_commitments(run.device_state)
    if run.local.optimizer is None and not is_audited:
        return None
    try:
        root = os.environ.get("XDG_STATE_HOME") or Path.home() / ".local/state"
        return StateFiles(Path(root, "comlad"), owner)
    except (OSError, RuntimeError) as error:  # RuntimeError: there is no home directory
        logger.warning(_NOT_SAVED_WARNING, error)
        return None


class StateFiles:
    """Saves and loads a `StateHistory`. If a write fails, it logs a warning and the run continues.

    `run` identifies the run and the devices, and selects a locked subdirectory of `parent`.
    """

    def __init__(self, parent: Path, run: str) -> None:
        self.directory = parent / sha256(run.encode()).hexdigest()[:16]
        self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)  # states can leak data
        try:
            self._lock = lock(self.directory)
        except BlockingIOError as error:
            message = f"another process uses the devices' state in {parent}; change --state"
            raise ConfigError(message, key="--state", code="unavailable") from error
        self._vectors: dict[str, NDArray[Any]] = {}  # by file name
        self._names: dict[int, str] = {}  # file names, by id() of the vector
        self._has_failed = False
        logger.info("saving the devices' state in %s", self.directory)

    def load(self) -> StateHistory:
        """Load the saved history; return an empty one if it is missing or corrupt."""
        path = self.directory / _INDEX_FILE
        if path.exists():
            try:
                return StateHistory.from_json(json.loads(path.read_bytes()), self._read)
            except (OSError, ValueError, KeyError, TypeError, EOFError) as error:
                logger.warning("ignoring the damaged state in %s: %s", self.directory, error)
        return StateHistory()

    def stored(self, before: DeviceStates, after: DeviceStates) -> DeviceStates:
        """Write the states that a round changed, and return `after` with the saved vectors.

        Large vectors in the result are memory-mapped. If a write fails, the remaining states are
        returned as they are.
        """

        def written(vectors: StateVectors) -> StateVectors:
            return {name: self._read(self._write(vector)) for name, vector in vectors.items()}

        states = dict(after)
        with suppress(OSError):  # `save` tries again, and warns
            for device, state in after.items():
                if state is before.get(device):
                    continue
                simulated = state.simulated
                if simulated:
                    simulated = written(simulated)
                estimator = written(state.estimator)
                attack = written(state.attack)
                states[device] = DeviceState(estimator, attack, simulated)
        return states

    def save(self, history: StateHistory) -> None:
        """Write a history, and delete the vectors that it no longer refers to."""
        used = {_INDEX_FILE}

        def name_of(vector: NDArray[Any]) -> str:
            name = self._write(vector)
            used.add(name)
            self._vectors[name] = vector
            self._names[id(vector)] = name
            return name

        try:
            with replacing(self.directory / _INDEX_FILE) as file:
                file.write(json.dumps(history.to_json(name_of)).encode())
            self._has_failed = False
        except OSError as error:
            if not self._has_failed:
                logger.warning(_NOT_SAVED_WARNING, error)
            self._has_failed = True
            # Delete the old history too: it may contain rounds that the server has since repeated.
            used.clear()
        self._delete_unused(used)

    def _delete_unused(self, used: set[str]) -> None:
        self._vectors = {name: vector for name, vector in self._vectors.items() if name in used}
        self._names = {id(vector): name for name, vector in self._vectors.items()}
        with suppress(OSError):
            for path in self.directory.iterdir():
                if path.name not in used:
                    with suppress(PermissionError):  # on Windows, while it is still mapped
                        path.unlink()

    def delete(self) -> None:
        shutil.rmtree(self.directory, ignore_errors=True)

    def close(self) -> None:
        self._lock.close()

    def _write(self, vector: NDArray[Any]) -> str:
        """Write a vector unless it is already saved, and return its file name."""
        name = self._names.get(id(vector))
        if name is None:
            name = f"{os.urandom(16).hex()}.npy"
            with open_synced(self.directory / name) as file:
                np.save(file, vector, allow_pickle=False)
        return name

    def _read(self, name: str) -> NDArray[Any]:
        if name not in self._vectors:
            path = self.directory / name
            is_large = path.stat().st_size > _MAPPED_BYTES
            vector = np.asarray(np.load(path, mmap_mode="r" if is_large else None))
            self._vectors[name] = vector
            self._names[id(vector)] = name
        return self._vectors[name]
