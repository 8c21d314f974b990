"""Keep snapshots of a script's state on its device. `_undo.py` is the script's side.

The device keeps each snapshot as part of its own state, next to the estimator's vectors. Snapshots
are therefore saved and rolled back by the same rule: a device continues from its state after the
last reply that the server has accepted.

A script sends its snapshot when it asks for the next round, because the rest of the loop body may
still change the state. The device holds the update back until then, so that the server never
accepts an update whose snapshot could be lost.
"""

import os
from collections.abc import Sequence

import numpy as np

from comlad.algorithms.estimators import StateVectors
from comlad.arrays.tensors import Array
from comlad_device.script.channel import Message

_INITIAL_VERSION = b""


class SnapshotVersions:
    """Knows the snapshot that the script holds, and the one that it needs.

    In a device's state, the snapshot of rank r is the vector "script-SIGNATURE-r". The vector
    "script-SIGNATURE-version" is a random id of these snapshots; a digest would have to read them.

    Args:
        signature: Tells which snapshots fit the script; empty if the script has no state. It comes
            from `StateKeeper.welcome`.

    Attributes:
        wanted: The vectors of the snapshot to continue from; empty for the initial state.
    """

    def __init__(self, signature: str = "") -> None:
        self.signature = signature
        self.wanted: StateVectors = {}
        self._prefix = f"script-{signature}-"
        self._version_name = f"{self._prefix}version"
        self._held: bytes | None = _INITIAL_VERSION  # None if the script has changed it since

    @property
    def wanted_version(self) -> bytes:
        return self.wanted[self._version_name].tobytes() if self.wanted else _INITIAL_VERSION

    def is_missing_from(self, state: StateVectors) -> bool:
        """Return True if the script has state, and a device's state has no snapshot that fits."""
        return bool(self.signature) and self._version_name not in state

    def select(self, state: StateVectors) -> None:
        """Make the snapshot in a device's state the wanted one."""
        self.wanted = {name: state[name] for name in state if name.startswith(self._prefix)}

    def begin_task(self) -> Message | None:
        """Return the message that must precede a round or the final model, if one is needed."""
        wanted = self.wanted
        is_current = self.wanted_version == self._held
        self._held = None
        if is_current or not self.signature:
            return None

        ranks = range(len(wanted) - 1)  # one of the vectors is the version
        snapshots = [wanted[f"{self._prefix}{rank}"] for rank in ranks]
        return Message("restore", {"initial": not wanted}, snapshots)

    def received(self, snapshots: Sequence[Array]) -> StateVectors:
        """Note that the script now holds these snapshots, and return them as state vectors."""
        vectors = {f"{self._prefix}{rank}": snapshot for rank, snapshot in enumerate(snapshots)}
        self._held = os.urandom(16)
        return {**vectors, self._version_name: np.frombuffer(self._held, np.uint8)}
