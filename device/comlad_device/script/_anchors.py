"""Save the values that a script passes to `comlad.join`, and restore them in place.

A restored script must behave as if it had never stopped, even if it reaches its state through other
variables. The containers, arrays and objects that an argument holds when the loop starts therefore
keep their identity, and only their contents are restored. We call them *anchors*. Anything that the
script stores in them later is saved by value.

A *tree* is an instance of a custom pytree class of JAX, such as an Equinox module in the state of
an optax optimizer. A script replaces a tree instead of changing it. Only its leaves are saved,
because its structure may contain functions that pickle does not support.

Saved values are pickles. They stay on the site, and never come from the network.
"""

import pickle
import random
import sys
from collections.abc import (
    Iterable,
    Iterator,
    Mapping,
    MutableMapping,
    MutableSequence,
    MutableSet,
)
from dataclasses import fields, is_dataclass
from numbers import Number
from typing import Any, NamedTuple

import numpy as np

from comlad.arrays.lazy import LazyVector
from comlad.arrays.tensors import is_torch
from comlad.errors import ConfigError, describe_exception
from comlad_device.script._serialization import (
    ArrayPickler,
    ArrayUnpickler,
    Placement,
    is_torch_generator,
    set_generator_state,
    to_bytes,
)
from comlad_device.script.model.sharded import local_shard

# This setting of an optimizer is never restored, because it is invalid on a CPU.
HARDWARE_SETTING = "capturable"

_MISMATCH_FIX = "undo the change to the script, or begin a new run"
_CONTAINERS = (MutableMapping, MutableSequence, MutableSet)
_CONSTANTS = (Number, str, bytes, np.generic, type(None))
_CONSTANT_TYPES = frozenset({int, float, str})


class _Tree(NamedTuple):
    value: Any
    leaves: list[Any]
    structure: Any


class Anchors:
    """The anchors in one argument of `comlad.join`. All methods may raise ConfigError.

    Args:
        name: The name of the argument, with which every path begins.
        root: Its value, or None.

    Attributes:
        by_path: The anchors, by paths such as "state['optimizer']".
        trees: The trees by path, as they were before the loop.
        placement: The placement of the model when the loop started.
    """

    def __init__(self, name: str, root: Any) -> None:
        self._name = name
        self._root = root
        if root is not None and not (_is_anchor(root) or isinstance(root, tuple)):
            problem = f"{name} must be a dict, but is a {type(root).__name__}"
            raise self.error(f"{problem}; pass {name}={{'name': value}}")
        self.by_path, self.trees = _find_anchors(name, root)
        self.placement = Placement()

    def begin(self, placement: Placement) -> None:
        """Include the values that the script has added between `comlad.join` and its loop."""
        self.placement = placement
        self.by_path, self.trees = _find_anchors(self._name, self._root)

    def require_no_new_objects(self) -> None:
        """Refuse an object that the script has added inside its loop, or a changed tree."""
        anchor_ids = {id(anchor) for anchor in self.by_path.values()}
        anchors, _ = _find_anchors(self._name, self._root)
        for path, value in anchors.items():
            if is_object(value) and id(value) not in anchor_ids:
                problem = f"{path} was created inside the loop, so a restart cannot restore it"
                raise self.error(f"{problem}; create it before the loop, or leave it out")

        for path, tree in self.trees.items():
            if list(map(id, _flatten(tree.value).leaves)) != list(map(id, tree.leaves)):
                problem = f"{path} was changed in place, so a restart cannot restore it"
                fix = "store a new value in each round, or give it state_dict and load_state_dict"
                raise self.error(f"{problem}; {fix}")

    def contents(self) -> dict[str, Any]:
        """The contents of each anchor. They may share memory with it until they are pickled."""
        return {path: contents_of(anchor) for path, anchor in self.by_path.items()}

    def restore(self, contents: Mapping[str, Any], paths: Iterable[str]) -> None:
        """Give the anchors at these paths their saved contents."""
        # Objects come last, because their states may refer to the other anchors.
        for path in sorted(paths, key=lambda path: is_object(self.by_path.get(path))):
            try:
                set_contents(self.by_path[path], contents[path])
            except Exception as error:
                problem = f"the saved state does not fit {path} ({describe_exception(error)})"
                raise self.error(f"{problem}; {_MISMATCH_FIX}") from error

    def serialized(self, value: Any) -> LazyVector:
        """Pickle a value, which may refer to the anchors. Read the result before they change."""
        try:
            return _Pickler(self).serialize(value)
        except (pickle.PicklingError, AttributeError, TypeError) as error:
            problem = f"cannot save {self._name} ({describe_exception(error)})"
            fix = "state_dict() must return values that pickle supports"
            raise self.error(f"{problem}; {fix}") from error

    def pickled(self, value: Any) -> bytes:
        """Like `serialized`, but return a copy."""
        return to_bytes(self.serialized(value))

    def unpickled(self, data: bytes) -> Any:
        """Read a result of `pickled`, which may come from an earlier process."""
        try:
            return _Unpickler(data, self).load()
        except Exception as error:
            problem = f"cannot read the saved {self._name} ({describe_exception(error)})"
            raise self.error(f"{problem}; {_MISMATCH_FIX}") from error

    def error(self, message: str) -> ConfigError:
        """An error about this argument."""
        return ConfigError(message, key=self._name, code="wrong-type")


class _Pickler(ArrayPickler):
    """Writes an anchor's path in place of the anchor, and a path and leaves in place of a tree."""

    def __init__(self, anchors: Anchors) -> None:
        super().__init__(anchors.placement)
        self._paths = {id(anchor): path for path, anchor in anchors.by_path.items()}
        self._trees = anchors.trees

    def persistent_id(self, value: Any) -> Any:
        if type(value) in _CONSTANT_TYPES:  # a long list would otherwise take several times as long
            return None
        for path, original in self._trees.items():
            if type(value) is type(original.value):
                tree = _flatten(value)
                if tree.structure == original.structure:
                    return path, tree.leaves
        return self._paths.get(id(value)) or super().persistent_id(value)


class _Unpickler(ArrayUnpickler):
    """Replaces each path that `_Pickler` has written by this process's anchor."""

    def __init__(self, data: bytes, anchors: Anchors) -> None:
        super().__init__(data, anchors.placement)
        self._anchors = anchors

    def persistent_load(self, key: Any) -> Any:
        if isinstance(key, str):
            return self._anchors.by_path[key]
        if type(key) is tuple:
            path, leaves = key
            return self._anchors.trees[path].structure.unflatten(leaves)
        return super().persistent_load(key)


def _find_anchors(name: str, root: Any) -> tuple[dict[str, Any], dict[str, _Tree]]:
    """A state's mutable parts and trees by path; raises ConfigError for an unsupported value."""
    anchors: dict[str, Any] = {}
    trees: dict[str, _Tree] = {}
    seen: set[int] = set()

    def visit(path: str, value: Any) -> None:
        if isinstance(value, _CONSTANTS) or id(value) in seen:
            return
        if _is_anchor(value):
            seen.add(id(value))
            anchors[path] = value
        if is_object(value) or is_array(value):
            return

        if isinstance(value, (*_CONTAINERS, Mapping, tuple)):
            children = value
        elif _is_tree(value):
            trees[path] = _flatten(value)
            children = trees[path].leaves
        elif is_dataclass(value) and type(value).__dataclass_params__.frozen:  # type: ignore[union-attr]
            children = {field.name: getattr(value, field.name) for field in fields(value)}
        else:
            raise _unsupported(name, path, value)
        for child_path, child in _children(path, children):
            visit(child_path, child)

    visit(name, root)
    return anchors, trees


def _is_tree(value: Any) -> bool:
    tree_util = sys.modules.get("jax.tree_util")
    return tree_util is not None and not tree_util.all_leaves([value])


def _flatten(value: Any) -> _Tree:
    leaves, structure = sys.modules["jax.tree_util"].tree_flatten(value)
    return _Tree(value, leaves, structure)


def _children(path: str, container: Any) -> Iterator[tuple[str, Any]]:
    entries = container.items() if isinstance(container, Mapping) else enumerate(container)
    for key, child in entries:
        yield f"{path}[{key!r}]", child


def contents_of(anchor: Any) -> Any:
    if has_state_dict(anchor):
        contents = anchor.state_dict()
        return dict(contents) if contents is anchor else contents
    if isinstance(anchor, np.random.Generator):
        return anchor.bit_generator.state
    if isinstance(anchor, random.Random):
        return anchor.getstate()
    if is_array(anchor) or is_variable(anchor):
        values = values_of(anchor)
        # From the CPU, a tensor is restored without a second copy on its accelerator.
        return values.cpu() if is_torch(values) else values
    if is_object(anchor):
        return anchor.get_state()
    return dict(anchor) if isinstance(anchor, Mapping) else list(anchor)


def set_contents(anchor: Any, contents: Any) -> None:
    if has_state_dict(anchor):
        _load_state_dict(anchor, contents)
    elif isinstance(anchor, np.random.Generator):
        anchor.bit_generator.state = contents
    elif isinstance(anchor, random.Random):
        anchor.setstate(contents)
    elif is_variable(anchor):
        anchor.assign(contents)
    elif is_torch_generator(anchor):
        set_generator_state(anchor, contents)
    elif is_object(anchor):
        anchor.set_state(contents)
    elif is_torch(anchor):
        shard_of(anchor).copy_(contents)
    elif isinstance(anchor, np.ndarray):
        anchor[...] = contents
    else:
        anchor.clear()
        add_all = anchor.extend if isinstance(anchor, MutableSequence) else anchor.update
        add_all(contents)


def _load_state_dict(anchor: Any, contents: Any) -> None:
    """Restore an object. An optimizer keeps its parameter groups, to which scripts often refer."""
    if is_from_module(anchor, "torch.amp") and not contents:
        return  # this gradient scaler was disabled on a machine without a GPU

    groups = list(getattr(anchor, "param_groups", ()))
    saved_groups = contents.get("param_groups", ()) if isinstance(contents, Mapping) else ()
    for group, saved in zip(groups, saved_groups, strict=False):
        if HARDWARE_SETTING in group:
            saved[HARDWARE_SETTING] = group[HARDWARE_SETTING]
    anchor.load_state_dict(contents)
    for index, group in enumerate(groups):
        restored = dict(anchor.param_groups[index])
        group.clear()
        group.update(restored)
        anchor.param_groups[index] = group


def values_of(array: Any) -> Any:
    """A new object with the values of an array, or of this rank's part of a tensor.

    It shares the memory, except with a slice of a tensor, whose pickle would contain all of it.
    """
    if is_torch(array):
        tensor = shard_of(array)
        is_strided = tensor.layout == sys.modules["torch"].strided
        is_slice = is_strided and tensor.nbytes < tensor.untyped_storage().nbytes()
        return tensor.clone() if is_slice else tensor
    if is_variable(array):
        return np.asarray(array.numpy())
    return array.view() if isinstance(array, np.ndarray) else array


def shard_of(array: Any) -> Any:
    """The part of a tensor that this rank holds, without gradients; it shares its memory."""
    return local_shard(array.detach()) if is_torch(array) else array


def format_of(value: Any) -> str:
    if is_array(value) or is_variable(value):
        return f"{value.dtype} {tuple(value.shape)}"
    return type(value).__name__


def _is_anchor(value: Any) -> bool:
    return isinstance(value, _CONTAINERS) or is_object(value) or is_writable_array(value)


def has_state_dict(value: Any) -> bool:
    return hasattr(value, "state_dict") and hasattr(value, "load_state_dict")


def is_object(value: Any) -> bool:
    """Return True for a value that provides its own state, such as an optimizer or a generator."""
    has_accessors = hasattr(value, "get_state") and hasattr(value, "set_state")
    is_generator = has_accessors or isinstance(value, np.random.Generator | random.Random)
    return is_generator or has_state_dict(value) or is_variable(value)


def is_variable(value: Any) -> bool:
    """Return True for an array that is changed through `assign`, as in Keras and TensorFlow."""
    return hasattr(type(value), "assign") and hasattr(type(value), "numpy")


def is_from_module(value: Any, *prefixes: str) -> bool:
    """Return True if the name of the module of a value's class, or of a base, has such a prefix."""
    return any(kind.__module__.startswith(prefixes) for kind in type(value).__mro__)


def is_random_generator(value: Any) -> bool:
    """Return True for a random generator of Python, numpy or PyTorch."""
    is_standard = isinstance(value, np.random.Generator | np.random.RandomState | random.Random)
    return is_standard or is_torch_generator(value)


def is_data_loader(value: Any) -> bool:
    """Return True for an iterable with `state_dict`, such as torchdata's `StatefulDataLoader`."""
    is_iterable = hasattr(value, "__iter__") or hasattr(value, "__next__")
    is_collection = isinstance(value, _CONTAINERS) or hasattr(value, "parameters")  # a module
    return has_state_dict(value) and is_iterable and not is_collection


def is_array(value: Any) -> bool:
    """Return True for a tensor, a numpy array, or an immutable array such as JAX's."""
    return is_torch(value) or isinstance(value, np.ndarray) or hasattr(value, "__array_namespace__")


def is_writable_array(value: Any) -> bool:
    return is_torch(value) or (isinstance(value, np.ndarray) and value.flags.writeable)


def _unsupported(name: str, path: str, value: Any) -> ConfigError:
    message = (
        f"{path} has the type {type(value).__name__}, which comlad cannot restore; give it the "
        "methods state_dict and load_state_dict, or pass the parts that change: arrays, numbers, a "
        "Keras object's `variables`, or a PrivacyEngine's `accountant` in never_undo="
    )
    return ConfigError(message, key=name, code="wrong-type")
