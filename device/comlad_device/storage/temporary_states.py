"""Keep the states of a large model in temporary files, if they are not saved in every round.

A device keeps up to six versions of its state, for rejected replies and for the server's
checkpoints, but usually reads only the newest. The files have no names and are never synced. The
system deletes each one when its vector is freed, even if the process is killed.
"""

import logging
from pathlib import Path
from tempfile import TemporaryFile

import numpy as np

from comlad.algorithms.estimators import StateVectors, Vector
from comlad.arrays.memory import is_large
from comlad.rounds.stages.method import DeviceMethod
from comlad.rounds.states import DeviceStates

logger = logging.getLogger(__name__)


def temporary_directory(root: Path | None, method: DeviceMethod) -> Path | None:
    """Create a directory under --state; return None if the model is small, or if writing fails."""
    if root is None or not is_large(method.width, method.dtype):
        return None
    directory = root / "temporary"
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        TemporaryFile(dir=directory).close()
    except OSError:
        return None
    return directory


def in_temporary_files(directory: Path, before: DeviceStates, after: DeviceStates) -> DeviceStates:
    """Return `after`, with read-only maps of files in place of its new large vectors."""
    files: dict[int, Vector] = {}  # by id(), because colluding attackers share their vectors

    def moved(vectors: StateVectors) -> StateVectors:
        for vector in vectors.values():
            if id(vector) not in files:
                files[id(vector)] = _moved_to_file(vector, directory)
        return {name: files[id(vector)] for name, vector in vectors.items()}

    return {
        device: state if state is before.get(device) else state.converted(moved)
        for device, state in after.items()
    }


def _moved_to_file(vector: Vector, directory: Path) -> Vector:
    if not is_large(vector.size, vector.dtype) or isinstance(vector.base, np.memmap):
        return vector
    try:
        with TemporaryFile(dir=directory) as file:
            file.write(np.ascontiguousarray(vector).data)
            file.flush()
            return np.asarray(np.memmap(file, vector.dtype, mode="r", shape=vector.shape))
    except OSError as error:
        logger.info("cannot write to %s, so a state stays in memory: %s", directory, error.strerror)
        return vector
