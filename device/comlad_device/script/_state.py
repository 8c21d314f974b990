"""Capture and restore a script's state: its `keep_local` tensors and the argument `state`.

A restored script must behave as if it had never stopped, even if it reaches its state through other
variables. The containers, arrays and objects that `state` holds when the loop starts therefore keep
their identity, and only their contents are restored. We call them *anchors*. Anything that the
script stores in them later is saved by value.

Snapshots are pickles. They stay on the site, and never come from the network.
"""

import io
import pickle
import random
from collections.abc import Iterator, Mapping, MutableMapping, MutableSequence, MutableSet
from hashlib import sha256
from numbers import Number
from typing import Any, NamedTuple

import numpy as np

from comlad.arrays.tensors import is_torch
from comlad.errors import ConfigError, describe_exception
from comlad_device.script._facts import Readings
from comlad_device.script._settings import Conflict, Origin, Slot, find_slots, reconcile
from comlad_device.script.model import ModelTensors

_CONTAINERS = (MutableMapping, MutableSequence, MutableSet)
_CONSTANTS = (Number, str, bytes, np.generic, type(None))
_START_OVER = "undo the change to the script, or rename the entry to start from a fresh state"


class _Snapshot(NamedTuple):
    contents: dict[str, Any]  # of each anchor, by its path, such as "state['optimizer']"
    local: dict[str, Any]  # the `keep_local` tensors by name
    origin: Origin


class ScriptState:
    """The state of one process of a script.

    Args:
        model: The argument of `comlad.join`.
        keep_local: The patterns of the model's local tensors.
        state: The argument of `comlad.join`, or None.

    Attributes:
        signature: A digest of the names, types and shapes in the state. Snapshots only fit a state
            with the same signature. It is empty if the script has no state.
        conflict: The restored settings that may contain the old value of a fact, if any.

    Raises:
        ConfigError: The state contains a value that cannot be saved or restored.
    """

    def __init__(self, model: Any, keep_local: list[str], state: Any) -> None:
        if state is not None and not (_is_anchor(state) or isinstance(state, tuple)):
            problem = f"state must be a dict, but is a {type(state).__name__}"
            raise _state_error(f"{problem}; pass state={{'name': value}}")
        self._model = model
        self._keep_local = keep_local
        self._state = state
        self._anchors = _find_anchors(state)
        self._origin = Origin(facts={}, settings={})
        self.conflict: Conflict | None = None
        self._initial: bytes | None = None  # the snapshot from the start of the loop

        self.signature = ""
        if keep_local or state is not None:
            self.signature = self._compute_signature()
            self._pickled(self._contents())  # fail now, and not after the first round

    def begin(self, facts: Readings) -> None:
        """Take the current state as the initial one. Only the first call has an effect.

        Args:
            facts: The facts about the run that the script has read so far.
        """
        if self._initial is None:
            self._anchors = _find_anchors(self._state)
            slots = self._slots_in(self._contents())
            self._origin = Origin(dict(facts), {path: slot.value for path, slot in slots.items()})
            self._initial = self.capture()

    def capture(self) -> bytes:
        """Return a snapshot; raises ConfigError if the script has added an unsupported value."""
        anchor_ids = {id(anchor) for anchor in self._anchors.values()}
        for path, value in _find_anchors(self._state).items():
            if _is_object(value) and id(value) not in anchor_ids:
                problem = f"{path} was created inside the loop, so a restart cannot restore it"
                raise _state_error(f"{problem}; create it before the loop, or leave it out")

        local = {name: _copy_of(tensor) for name, tensor in self._local_tensors().items()}
        return self._pickled(_Snapshot(self._contents(), local, self._origin))

    def restore(self, snapshot: bytes | None) -> None:
        """Return to a result of `capture`, or to the initial state if `snapshot` is None.

        Raises:
            ConfigError: The snapshot does not fit the script's objects.
        """
        data = self._initial if snapshot is None else snapshot
        assert data is not None
        try:
            saved: _Snapshot = _Unpickler(data, self._anchors).load()
        except Exception as error:
            problem = f"cannot read the saved state ({describe_exception(error)})"
            raise _state_error(f"{problem}; {_START_OVER}") from error

        if snapshot is None:
            self._origin = saved.origin
            self.conflict = None
        else:
            slots = self._slots_in(saved.contents)
            self._origin, self.conflict = reconcile(saved.origin, self._origin, slots)

        # Objects come last, because their states may refer to the other anchors.
        for path in sorted(self._anchors, key=lambda path: _is_object(self._anchors[path])):
            try:
                _set_contents(self._anchors[path], saved.contents[path])
            except Exception as error:
                problem = f"the saved state does not fit {path} ({describe_exception(error)})"
                raise _state_error(f"{problem}; {_START_OVER}") from error
        self._restore_local_tensors(saved.local)

    def _slots_in(self, contents: Mapping[str, Any]) -> dict[str, Slot]:
        """The settings in a result of `_contents`. Random generators have none."""
        anchor_ids = {id(anchor) for anchor in self._anchors.values()}
        slots: dict[str, Slot] = {}
        for path, anchor in self._anchors.items():
            if _has_state_dict(anchor) or not _is_object(anchor):
                slots |= find_slots(path, contents.get(path), anchor_ids)
        return slots

    def _contents(self) -> dict[str, Any]:
        return {path: _contents_of(anchor) for path, anchor in self._anchors.items()}

    def _pickled(self, value: Any) -> bytes:
        file = io.BytesIO()
        try:
            _Pickler(file, self._anchors).dump(value)
        except (pickle.PicklingError, AttributeError, TypeError) as error:
            problem = f"cannot save the state ({describe_exception(error)})"
            fix = "state_dict() must return values that pickle supports"
            raise _state_error(f"{problem}; {fix}") from error
        return file.getvalue()

    def _local_tensors(self) -> dict[str, Any]:
        if not self._keep_local:
            return {}
        tensors = ModelTensors(self._model, self._keep_local)
        source = self._model if isinstance(self._model, Mapping) else tensors.by_name
        return {name: source[name] for name in sorted(tensors.local)}

    def _restore_local_tensors(self, saved: Mapping[str, Any]) -> None:
        tensors = self._local_tensors()
        for name, values in saved.items():
            tensor = tensors.get(name)
            if _is_writable_array(tensor) and _format_of(_shard(tensor)) == _format_of(values):
                _set_contents(tensor, values)
            elif isinstance(self._model, MutableMapping):
                self._model[name] = values
            else:
                problem = f"the local tensor {name!r} has changed its shape or type in the loop"
                raise _state_error(f"{problem}; give it its final form before comlad.join")

    def _compute_signature(self) -> str:
        parts = {**self._anchors, **self._local_tensors()}
        formats = {path: _format_of(value) for path, value in parts.items()}
        return sha256(repr(sorted(formats.items())).encode()).hexdigest()[:16]


class _Pickler(pickle.Pickler):
    """Writes an anchor's path in place of the anchor."""

    def __init__(self, file: io.BytesIO, anchors: Mapping[str, Any]) -> None:
        super().__init__(file, pickle.HIGHEST_PROTOCOL)
        self._paths = {id(anchor): path for path, anchor in anchors.items()}

    def persistent_id(self, value: Any) -> str | None:
        return self._paths.get(id(value))


class _Unpickler(pickle.Unpickler):
    """Replaces each path that `_Pickler` has written by this process's anchor."""

    def __init__(self, data: bytes, anchors: Mapping[str, Any]) -> None:
        super().__init__(io.BytesIO(data))
        self._anchors = anchors

    def persistent_load(self, path: str) -> Any:
        return self._anchors[path]


def _find_anchors(state: Any) -> dict[str, Any]:
    """The mutable parts of a state by path; raises ConfigError for an unsupported value."""
    anchors: dict[str, Any] = {}
    seen: set[int] = set()

    def visit(path: str, value: Any) -> None:
        if isinstance(value, _CONSTANTS) or id(value) in seen:
            return
        if _is_anchor(value):
            seen.add(id(value))
            anchors[path] = value
        if _is_object(value) or _is_array(value):
            return

        if not isinstance(value, (*_CONTAINERS, Mapping, tuple)):
            raise _state_error(
                f"{path} is a {type(value).__name__}, which comlad cannot restore; use arrays, "
                "numbers, dicts and lists, or give it the methods state_dict and load_state_dict"
            )
        for child_path, child in _children(path, value):
            visit(child_path, child)

    visit("state", state)
    return anchors


def _children(path: str, container: Any) -> Iterator[tuple[str, Any]]:
    entries = container.items() if isinstance(container, Mapping) else enumerate(container)
    for key, child in entries:
        yield f"{path}[{key!r}]", child


def _contents_of(anchor: Any) -> Any:
    if _has_state_dict(anchor):
        contents = anchor.state_dict()
        return dict(contents) if contents is anchor else contents
    if isinstance(anchor, np.random.Generator):
        return anchor.bit_generator.state
    if isinstance(anchor, random.Random):
        return anchor.getstate()
    if _is_object(anchor):
        return anchor.get_state()
    if _is_array(anchor):
        return _copy_of(anchor)
    return dict(anchor) if isinstance(anchor, Mapping) else list(anchor)


def _set_contents(anchor: Any, contents: Any) -> None:
    if _has_state_dict(anchor):
        anchor.load_state_dict(contents)
    elif isinstance(anchor, np.random.Generator):
        anchor.bit_generator.state = contents
    elif isinstance(anchor, random.Random):
        anchor.setstate(contents)
    elif _is_object(anchor):
        anchor.set_state(contents)
    elif is_torch(anchor):
        _shard(anchor).copy_(contents)
    elif isinstance(anchor, np.ndarray):
        anchor[...] = contents
    else:
        anchor.clear()
        add_all = anchor.extend if isinstance(anchor, MutableSequence) else anchor.update
        add_all(contents)


def _copy_of(array: Any) -> Any:
    """A copy in main memory of an array, or of this rank's part of a tensor."""
    if is_torch(array):
        return _shard(array).to("cpu", copy=True)
    return array.copy() if isinstance(array, np.ndarray) else array


def _shard(array: Any) -> Any:
    """The part of a tensor that this rank holds, without gradients; it shares its memory."""
    if not is_torch(array):
        return array
    tensor = array.detach()
    return tensor.to_local() if hasattr(tensor, "to_local") else tensor


def _format_of(value: Any) -> str:
    if _is_array(value):
        return f"{value.dtype} {tuple(value.shape)}"
    return type(value).__name__


def _is_anchor(value: Any) -> bool:
    return isinstance(value, _CONTAINERS) or _is_object(value) or _is_writable_array(value)


def _has_state_dict(value: Any) -> bool:
    return hasattr(value, "state_dict") and hasattr(value, "load_state_dict")


def _is_object(value: Any) -> bool:
    """Return True for a value that provides its own state, such as an optimizer or a generator."""
    has_accessors = hasattr(value, "get_state") and hasattr(value, "set_state")
    is_generator = has_accessors or isinstance(value, np.random.Generator | random.Random)
    return is_generator or _has_state_dict(value)


def _is_array(value: Any) -> bool:
    """Return True for a tensor, a numpy array, or an immutable array such as JAX's."""
    return is_torch(value) or isinstance(value, np.ndarray) or hasattr(value, "__array_namespace__")


def _is_writable_array(value: Any) -> bool:
    return is_torch(value) or (isinstance(value, np.ndarray) and value.flags.writeable)


def _state_error(message: str) -> ConfigError:
    return ConfigError(message, key="state", code="wrong-type")
