"""Copy weights between a user's model and the flat vectors of a run.

A model is a PyTorch module, or a dict of numpy arrays or PyTorch tensors. Its tensors are looked up
on every use, because moving a module to an accelerator replaces its buffers. PyTorch is never
imported here.
"""

import sys
import zlib
from collections.abc import Iterable, Mapping, MutableMapping
from fnmatch import fnmatchcase
from os import PathLike
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from comlad.errors import ConfigError
from comlad.tensors import Array, Layout, Shapes, is_buffer, is_torch, save_tensors, to_numpy, views

_RECREATE_HINT = (
    "create the server's initial file with comlad.save_initial(model, path, keep_local=...)"
)
_CHECKED_VALUES = 1024  # the number of values of each frozen tensor that its checksum covers


def save_initial(model: Any, path: str | PathLike[str], *, keep_local: Iterable[str] = ()) -> None:
    """Write the initial model for `[problem] kind = "external"` as a safetensors file.

    The file contains the tensors that devices send to the server, and records which of them are
    buffers. Tied weights are stored once. Frozen parameters and local tensors are left out.

    Args:
        model: A PyTorch module, or a dict of numpy arrays.
        path: The file to write.
        keep_local: Patterns such as "head.*" for the names of the tensors that stay on each device.
            Pass the same patterns to `comlad.join`.

    Raises:
        ConfigError: The model has an unsupported type, or a pattern matches no tensor.
    """
    tensors = ModelTensors(model, keep_local)
    first_names = [names[0] for names in tensors.sent_names]
    arrays = {name: to_numpy(tensors.by_name[name]) for name in first_names}
    buffers = tensors.buffers & arrays.keys()
    save_tensors(Path(path), arrays, buffers, tensors.frozen_checksum())


class _ClassifiedTensors(NamedTuple):
    by_name: dict[str, Any]
    buffer_names: set[str]
    frozen_names: set[str]


class ModelTensors:
    """The current tensors of a model.

    Attributes:
        by_name: All tensors by name. A tied tensor appears under each of its names.
        buffers: The names of the buffers, such as BatchNorm statistics.
        frozen: The names of the parameters that do not require gradients.
        local: The names that match `keep_local`, or are tied to a name that does.
        sent_names: One list of names per tensor that is sent. A tied tensor has several names.
    """

    def __init__(self, model: Any, keep_local: Iterable[str]) -> None:
        self._model = model
        classified = _classify(model)
        self.by_name = classified.by_name
        self.buffers = classified.buffer_names
        self.frozen = classified.frozen_names

        names_by_tensor: dict[int, list[str]] = {}
        for name, tensor in self.by_name.items():
            names_by_tensor.setdefault(id(tensor), []).append(name)

        matched = _matching_names(list(self.by_name), keep_local)
        self.local: set[str] = set()
        self.sent_names: list[list[str]] = []
        for names in names_by_tensor.values():
            if matched.intersection(names):
                self.local.update(names)
            elif names[0] not in self.frozen:
                self.sent_names.append(names)

    def check(self, layout: Layout) -> None:
        """Raise ConfigError unless the model has the server's tensors, and trains no others."""
        shapes = {**layout.parameters, **layout.buffers}
        self._check_server_tensors(shapes)

        for names in self.sent_names:
            on_server = [name for name in names if name in shapes]
            if not on_server:
                fix = f"add it to keep_local, or {_RECREATE_HINT}"
                raise _mismatch_error(f"the server's model lacks the tensor {names[0]!r}", fix)
            name = on_server[0]
            if len(on_server) > 1:
                raise _mismatch_error(
                    f"{name!r} and {on_server[1]!r} are tied, but not on the server"
                )

            kind = "a buffer" if names[0] in self.buffers else "a parameter"
            server_kind = "a buffer" if name in layout.buffers else "a parameter"
            if kind != server_kind:
                raise _mismatch_error(f"{name!r} is {kind} here, but {server_kind} on the server")

    def _check_server_tensors(self, shapes: Shapes) -> None:
        for name, server_shape in shapes.items():
            if name not in self.by_name:
                problem = f"the model lacks the server's tensor {name!r}"
                extra = [names[0] for names in self.sent_names if shapes.keys().isdisjoint(names)]
                if extra:
                    problem += f" (it has {extra[0]!r}, which the server lacks)"
                raise _mismatch_error(problem)
            if name in self.local:
                continue

            shape = tuple(self.by_name[name].shape)
            if shape != server_shape:
                raise _mismatch_error(
                    f"tensor {name!r} has shape {shape} in this model, "
                    f"but {server_shape} on the server",
                    "use the same architecture, or add the tensor to keep_local",
                )

    def load(self, shapes: Shapes, vector: Array) -> None:
        """Set the tensors that are not local from a flat vector, in place if possible.

        Args:
            shapes: The shape of each tensor by name, in the order of the vector.
            vector: A floating-point array of shape (total size of `shapes`,). Its values are cast
                to each tensor's dtype, and rounded for integer and boolean tensors.
        """
        for name, view in views(shapes, vector):
            if name in self.local:
                continue
            tensor = self.by_name[name]
            is_float = tensor.is_floating_point() if is_torch(tensor) else tensor.dtype.kind == "f"
            # A cast would truncate. `asarray` is needed because `rint` turns 0-d arrays to scalars.
            values = view if is_float else np.asarray(np.rint(view))

            if is_torch(tensor):
                tensor.detach().copy_(sys.modules["torch"].from_numpy(values))
            elif self._can_write_in_place(name):
                tensor[...] = values
            else:  # for example, a JAX array
                replacement = values.astype(tensor.dtype)
                self._model[name] = replacement
                self.by_name[name] = replacement

    def _can_write_in_place(self, name: str) -> bool:
        """Return True if writing to a numpy array in `by_name` changes the user's model."""
        array = self.by_name[name]
        was_converted = array is not self._model[name]
        return not was_converted and bool(array.flags.writeable)

    def read_into(self, shapes: Shapes, vector: Array) -> Array:
        """Copy the tensors that are not local into a flat vector, and return that vector.

        Args:
            shapes: The shape of each tensor by name, in the order of the vector.
            vector: An array of shape (total size of `shapes`,). The positions of local tensors are
                left unchanged.
        """
        for name, view in views(shapes, vector):
            if name not in self.local:
                view[...] = to_numpy(self.by_name[name])
        return vector

    def frozen_checksum(self) -> int | None:
        """A CRC-32 of the leading elements of each frozen tensor; None without frozen tensors."""
        names = sorted(self.frozen - self.local)
        if not names:
            return None

        checksum = 0
        for name in names:
            leading_values = to_numpy(self.by_name[name].reshape(-1)[:_CHECKED_VALUES])
            checksum = zlib.crc32(leading_values.astype("<f4").tobytes(), checksum)
        return checksum


def _classify(model: Any) -> _ClassifiedTensors:
    """Collect a model's tensors, and identify its buffers and frozen parameters."""
    if isinstance(model, MutableMapping):
        return _classify_dict(model)
    if not hasattr(model, "named_parameters"):
        type_name = type(model).__name__
        message = f"model must be a PyTorch module or a dict of numpy arrays, but is a {type_name}"
        raise ConfigError(message, key="model", code="wrong-type")

    tensors = _tensors_by_name(model.state_dict(keep_vars=True).items())
    parameters = _tensors_by_name(model.named_parameters(remove_duplicate=False))
    buffers = tensors.keys() - parameters.keys()
    saved_parameters = tensors.keys() & parameters.keys()
    frozen = {name for name in saved_parameters if not parameters[name].requires_grad}
    for name, tensor in tensors.items():
        if name not in frozen and tensor.is_complex():
            raise _dtype_error(name, tensor)
    return _ClassifiedTensors(tensors, buffer_names=buffers, frozen_names=frozen)


def _classify_dict(model: Mapping[str, Any]) -> _ClassifiedTensors:
    tensors = {name: _to_real_tensor(name, value) for name, value in model.items()}
    buffers = set()
    for name, tensor in tensors.items():
        dtype_sample = _empty_numpy(tensor)  # `is_buffer` needs only the name and the dtype
        if is_buffer(name, dtype_sample):
            buffers.add(name)
    return _ClassifiedTensors(tensors, buffer_names=buffers, frozen_names=set())


def _tensors_by_name(entries: Iterable[tuple[str, Any]]) -> dict[str, Any]:
    """Keep the entries that are tensors, without the prefix that torch.compile adds to names."""
    return {name.replace("_orig_mod.", ""): value for name, value in entries if is_torch(value)}


def _empty_numpy(tensor: Any) -> Array:
    """An empty array with the tensor's numpy dtype; copies nothing from an accelerator."""
    return to_numpy(tensor.reshape(-1)[:0])


def _to_real_tensor(name: object, value: Any) -> Any:
    """Convert an entry of a dict model to numpy, unless it is a PyTorch tensor.

    Raises:
        ConfigError: The name is not a string, or the value is nested or not real-valued.
    """
    if not isinstance(name, str) or isinstance(value, Mapping | list | tuple):
        fix = 'flatten it, for example to {"layer1.weight": array, "layer1.bias": array}'
        message = f"the model must map names to arrays, but {name!r} does not; {fix}"
        raise ConfigError(message, key="model", code="wrong-type")
    array = value if is_torch(value) else np.asarray(value)
    if _empty_numpy(array).dtype.kind not in "fiub":  # float, integer, unsigned or boolean
        raise _dtype_error(name, array)
    return array


def _matching_names(names: list[str], patterns: Iterable[str]) -> set[str]:
    """Return the names that match any of the patterns.

    Raises:
        ConfigError: A pattern matches nothing. A misspelled pattern would otherwise send a tensor
            that was meant to stay private.
    """
    if isinstance(patterns, str):
        patterns = [patterns]

    matched: set[str] = set()
    for pattern in patterns:
        matches = {name for name in names if fnmatchcase(name, pattern)}
        if not matches:
            example_names = names if len(names) <= 3 else [names[0], names[-2], names[-1]]
            examples = ", ".join(repr(name) for name in example_names)
            message = f"keep_local: {pattern!r} matches no tensor; the names include {examples}"
            raise ConfigError(message, key="keep_local", code="unknown-name")
        matched |= matches
    return matched


def _dtype_error(name: str, tensor: Any) -> ConfigError:
    message = f"tensor {name!r} has the type {tensor.dtype}, but must hold real numbers"
    return ConfigError(message, key="model", code="wrong-type")


def _mismatch_error(problem: str, fix: str = _RECREATE_HINT) -> ConfigError:
    return ConfigError(f"{problem}; {fix}", key="model", code="mismatch")
