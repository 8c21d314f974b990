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
from typing import Any

import numpy as np

from comlad.errors import ConfigError
from comlad.tensors import Array, Layout, Shapes, is_buffer, is_torch, save_tensors, to_numpy, views

_RECREATE = "create the server's initial file with comlad.save_initial(model, path, keep_local=...)"
_CHECKED_VALUES = 1024  # the number of values of each frozen tensor that its checksum covers


def save_initial(model: Any, path: str | PathLike[str], *, keep_local: Iterable[str] = ()) -> None:
    """Write the initial model for `[problem] kind = "external"` as a safetensors file.

    The file contains the tensors that devices share: tied weights once, and neither frozen
    parameters nor the tensors in `keep_local`. It also records which tensors are buffers.

    Args:
        model: As for `comlad.join`.
        path: The file to write.
        keep_local: As for `comlad.join`.

    Raises:
        ConfigError: The model has an unsupported type, or a pattern matches no tensor.
    """
    tensors = ModelTensors(model, keep_local)
    first_names = [names[0] for names in tensors.shared]
    arrays = {name: to_numpy(tensors.values[name]) for name in first_names}
    buffers = tensors.buffers & arrays.keys()
    save_tensors(Path(path), arrays, buffers, tensors.frozen_checksum())


class ModelTensors:
    """The current tensors of a model.

    Attributes:
        values: All tensors by name. A tied tensor appears under each of its names.
        buffers: The names of the buffers, such as BatchNorm statistics.
        frozen: The names of the parameters that do not require gradients.
        local: The names that match `keep_local`, or are tied to a name that does.
        shared: One list of names per tensor that is sent. A tied tensor has several names.
    """

    def __init__(self, model: Any, keep_local: Iterable[str]) -> None:
        self._model = model
        self.values, self.buffers, self.frozen = _classify(model)
        names_by_tensor: dict[int, list[str]] = {}
        for name, tensor in self.values.items():
            names_by_tensor.setdefault(id(tensor), []).append(name)

        matched = _matching(list(self.values), keep_local)
        self.local: set[str] = set()
        self.shared: list[list[str]] = []
        for names in names_by_tensor.values():
            if matched.intersection(names):
                self.local.update(names)
            elif names[0] not in self.frozen:
                self.shared.append(names)

    def check(self, layout: Layout) -> None:
        """Raise ConfigError unless the model has the server's tensors, and trains no others."""
        shapes = {**layout.parameters, **layout.buffers}
        self._check_server_tensors(shapes)

        for names in self.shared:
            on_server = [name for name in names if name in shapes]
            if not on_server:
                fix = f"add it to keep_local, or {_RECREATE}"
                raise _mismatch(f"the server's model lacks the tensor {names[0]!r}", fix)
            name = on_server[0]
            if len(on_server) > 1:
                raise _mismatch(f"{name!r} and {on_server[1]!r} are tied, but not on the server")

            kind = "a buffer" if names[0] in self.buffers else "a parameter"
            server_kind = "a buffer" if name in layout.buffers else "a parameter"
            if kind != server_kind:
                raise _mismatch(f"{name!r} is {kind} here, but {server_kind} on the server")

    def _check_server_tensors(self, shapes: Shapes) -> None:
        for name, server_shape in shapes.items():
            if name not in self.values:
                problem = f"the model lacks the server's tensor {name!r}"
                extra = [names[0] for names in self.shared if shapes.keys().isdisjoint(names)]
                if extra:
                    problem += f" (it has {extra[0]!r}, which the server lacks)"
                raise _mismatch(problem)
            if name in self.local:
                continue

            shape = tuple(self.values[name].shape)
            if shape != server_shape:
                raise _mismatch(
                    f"tensor {name!r} has shape {shape} in this model, "
                    f"but {server_shape} on the server",
                    "use the same architecture, or add the tensor to keep_local",
                )

    def load(self, shapes: Shapes, vector: Array) -> None:
        """Set the tensors that are not local from a flat vector, in place if possible."""
        for name, view in views(shapes, vector):
            if name in self.local:
                continue
            tensor = self.values[name]
            is_float = tensor.is_floating_point() if is_torch(tensor) else tensor.dtype.kind == "f"
            values = view if is_float else np.asarray(np.rint(view))

            if is_torch(tensor):
                tensor.detach().copy_(sys.modules["torch"].from_numpy(values))
            elif tensor is self._model[name] and tensor.flags.writeable:
                tensor[...] = values
            else:  # for example, a JAX array
                replacement = values.astype(tensor.dtype)
                self._model[name] = replacement
                self.values[name] = replacement

    def read_into(self, shapes: Shapes, vector: Array) -> Array:
        """Write the tensors that are not local into their positions in a vector, and return it."""
        for name, view in views(shapes, vector):
            if name not in self.local:
                view[...] = to_numpy(self.values[name])
        return vector

    def frozen_checksum(self) -> int | None:
        """A checksum of the first values of the frozen tensors; None if there are none."""
        names = sorted(self.frozen - self.local)
        if not names:
            return None

        checksum = 0
        for name in names:
            first_values = to_numpy(self.values[name].reshape(-1)[:_CHECKED_VALUES])
            checksum = zlib.crc32(first_values.astype("<f4").tobytes(), checksum)
        return checksum


def _classify(model: Any) -> tuple[dict[str, Any], set[str], set[str]]:
    """Return a model's tensors by name, its buffers' names, and its frozen parameters' names."""
    if isinstance(model, MutableMapping):
        values = {name: _checked(name, value) for name, value in model.items()}
        buffers = {name for name, value in values.items() if is_buffer(name, _empty_numpy(value))}
        return values, buffers, set()
    if not hasattr(model, "named_parameters"):
        type_name = type(model).__name__
        message = f"model must be a PyTorch module or a dict of numpy arrays, but is a {type_name}"
        raise ConfigError(message, key="model", code="wrong-type")

    values = _tensors_by_name(model.state_dict(keep_vars=True).items())
    parameters = _tensors_by_name(model.named_parameters(remove_duplicate=False))
    buffers = values.keys() - parameters.keys()
    frozen = {name for name in parameters.keys() & values if not parameters[name].requires_grad}
    for name, tensor in values.items():
        if name not in frozen and tensor.is_complex():
            raise _wrong_type(name, tensor)
    return values, buffers, frozen


def _tensors_by_name(entries: Iterable[tuple[str, Any]]) -> dict[str, Any]:
    """Keep the entries that are tensors, without the prefix that torch.compile adds to names."""
    return {name.replace("_orig_mod.", ""): value for name, value in entries if is_torch(value)}


def _empty_numpy(tensor: Any) -> Array:
    """An empty array with the tensor's numpy dtype; copies nothing from an accelerator."""
    return to_numpy(tensor.reshape(-1)[:0])


def _checked(name: object, value: Any) -> Any:
    if not isinstance(name, str) or isinstance(value, Mapping | list | tuple):
        fix = 'flatten it, for example to {"layer1.weight": array, "layer1.bias": array}'
        message = f"the model must map names to arrays, but {name!r} does not; {fix}"
        raise ConfigError(message, key="model", code="wrong-type")
    array = value if is_torch(value) else np.asarray(value)
    if _empty_numpy(array).dtype.kind not in "fiub":  # float, integer, unsigned or boolean
        raise _wrong_type(name, array)
    return array


def _matching(names: list[str], patterns: Iterable[str]) -> set[str]:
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
            first_and_last = dict.fromkeys(names[:1] + names[-2:])
            examples = ", ".join(repr(name) for name in first_and_last)
            message = f"keep_local: {pattern!r} matches no tensor; the names include {examples}"
            raise ConfigError(message, key="keep_local", code="unknown-name")
        matched |= matches
    return matched


def _wrong_type(name: str, tensor: Any) -> ConfigError:
    message = f"tensor {name!r} has the type {tensor.dtype}, but must hold real numbers"
    return ConfigError(message, key="model", code="wrong-type")


def _mismatch(problem: str, fix: str = _RECREATE) -> ConfigError:
    return ConfigError(f"{problem}; {fix}", key="model", code="mismatch")
