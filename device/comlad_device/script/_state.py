"""Capture and restore a script's state: its `keep_local` tensors and the argument `state`.

A snapshot is restored exactly. `_anchors.py` saves the values, and `_undo.py` states when a script
returns to a snapshot.
"""

from collections.abc import Mapping, MutableMapping
from hashlib import sha256
from typing import Any, NamedTuple

from comlad.arrays.lazy import LazyVector
from comlad_device.script._anchors import (
    Anchors,
    format_of,
    is_variable,
    is_writable_array,
    set_contents,
    shard_of,
    values_of,
)
from comlad_device.script._serialization import Placement, to_bytes
from comlad_device.script._settings import Origin, find_settings
from comlad_device.script.model.sharded import is_sharded
from comlad_device.script.model.tensors import ModelTensors
from comlad_device.script.run_description import Readings


class _Snapshot(NamedTuple):
    contents: dict[str, Any]  # of each anchor, by its path
    local: dict[str, Any]  # the `keep_local` tensors by name
    origin: Origin
    round: int | None
    never_undo_saves: int


class ScriptState:
    """The state of one process of a script.

    Args:
        model: The argument of `comlad.join`.
        keep_local: The patterns of the model's local tensors.
        state: The argument of `comlad.join`, or None.

    Attributes:
        anchors: The containers, arrays and objects in `state`.
        signature: A digest of the names, types and shapes in the state. Snapshots only fit a state
            with the same signature. It is empty if the script has no state.
        own_origin: The values with which this process has begun its loop.
        origin: The values with which the current state has begun, perhaps in an earlier process.
        round: The round that has produced the latest captured or restored snapshot; None for the
            initial state.
        never_undo_saves: The number of times that `never_undo` was saved before that snapshot.

    Raises:
        ConfigError: The state contains a value that cannot be saved or restored.
    """

    def __init__(self, model: Any, keep_local: list[str], state: Any) -> None:
        self._model = model
        self._keep_local = keep_local
        self.anchors = Anchors("state", state)
        self.own_origin = Origin(facts={}, settings={})
        self.origin = self.own_origin
        self.round: int | None = None
        self.never_undo_saves = 0
        self._initial: bytes | None = None  # the snapshot from the start of the loop

        self.signature = ""
        if keep_local or state is not None:
            self.signature = self._compute_signature()
            self.anchors.serialized(self.anchors.contents())  # fail now, and not after a round

    def begin(self, facts: Readings) -> None:
        """Take the current state as the initial one.

        Args:
            facts: The facts about the run that the script has read so far.
        """
        self.anchors.begin(_placement_of(self._model))
        self.own_origin = Origin(dict(facts), find_settings(self.anchors))
        self.origin = self.own_origin
        self._initial = to_bytes(self.capture())

    def capture(self, round: int | None = None, never_undo_saves: int = 0) -> LazyVector:
        """Return the bytes of a snapshot, which must be read before the script continues.

        Raises:
            ConfigError: The script has added an unsupported value.
        """
        self.anchors.require_no_new_objects()
        self.round = round
        self.never_undo_saves = never_undo_saves
        local = {name: values_of(tensor) for name, tensor in self._local_tensors().items()}
        snapshot = _Snapshot(self.anchors.contents(), local, self.origin, round, never_undo_saves)
        return self.anchors.serialized(snapshot)

    def restore(self, snapshot: bytes | None) -> None:
        """Return to a result of `capture`, or to the initial state if `snapshot` is None.

        Raises:
            ConfigError: The snapshot does not fit the script's objects.
        """
        data = self._initial if snapshot is None else snapshot
        assert data is not None
        saved: _Snapshot = self.anchors.unpickled(data)
        self.anchors.restore(saved.contents, paths=self.anchors.by_path)
        self._restore_local_tensors(saved.local)
        self.origin = saved.origin
        self.round = saved.round
        self.never_undo_saves = saved.never_undo_saves

    def _local_tensors(self) -> dict[str, Any]:
        if not self._keep_local:
            return {}
        tensors = ModelTensors(self._model, self._keep_local)
        # `by_name` has converted a dict's own entries to numpy.
        entries = self._model if isinstance(self._model, Mapping) else {}
        return {name: entries.get(name, tensors.by_name[name]) for name in sorted(tensors.local)}

    def _restore_local_tensors(self, saved: Mapping[str, Any]) -> None:
        tensors = self._local_tensors()
        for name, values in saved.items():
            tensor = tensors.get(name)
            is_writable = is_writable_array(tensor) or is_variable(tensor)
            if is_writable and format_of(shard_of(tensor)) == format_of(values):
                set_contents(tensor, values)
            elif isinstance(self._model, MutableMapping) and (
                tensor is None or name in self._model
            ):
                self._model[name] = values
            else:
                problem = f"the local tensor {name!r} has changed its shape or type in the loop"
                raise self.anchors.error(f"{problem}; give it its final form before comlad.join")

    def _compute_signature(self) -> str:
        parts = {**self.anchors.by_path, **self._local_tensors()}
        formats = {path: format_of(value) for path, value in parts.items()}
        for path, tree in self.anchors.trees.items():
            formats[path] = repr([format_of(leaf) for leaf in tree.leaves])
        return sha256(repr(sorted(formats.items())).encode()).hexdigest()[:16]


def _placement_of(model: Any) -> Placement:
    tensors = ModelTensors(model, keep_local=())
    meshes = [tensor.device_mesh for tensor in tensors.by_name.values() if is_sharded(tensor)]
    return Placement(tensors.device, meshes)
