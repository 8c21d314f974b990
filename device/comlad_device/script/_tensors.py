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
    shared = {names[0]: tensors.values[names[0]] for names in tensors.shared}
    arrays = {name: to_numpy(tensor) for name, tensor in shared.items()}
    save_tensors(Path(path), arrays, tensors.buffers & shared.keys(), tensors.frozen_checksum())


class ModelTensors:
    """The current tensors of a model by name, and the names of each kind of tensor."""

    def __init__(self, model: Any, keep_local: Iterable[str]) -> None:
        self._model = model
        self.values, self.buffers, self.frozen = _classify(model)
        tied: dict[int, list[str]] = {}
        for name, tensor in self.values.items():
            tied.setdefault(id(tensor), []).append(name)
        matched = _matching([*self.values], keep_local)
        # A tensor that is tied to a local one is local too.
        self.local = {name for names in tied.values() if matched & {*names} for name in names}
        # The names of each tensor that is sent; several if it is tied.
        self.shared = [names for names in tied.values() if names[0] not in self.local | self.frozen]

    def check(self, layout: Layout) -> None:
        """Raise ConfigError unless the model has the server's tensors, and trains no others."""
        shapes = {**layout.parameters, **layout.buffers}
        for name, shape in shapes.items():
            if name not in self.values:
                extra = [names[0] for names in self.shared if not shapes.keys() & names]
                found = f" (it has {extra[0]!r}, which the server lacks)" if extra else ""
                raise _mismatch(f"the model lacks the server's tensor {name!r}{found}")
            if name not in self.local and (own := tuple(self.values[name].shape)) != shape:
                raise _mismatch(
                    f"tensor {name!r} has shape {own} in this model, but {shape} on the server",
                    "use the same architecture, or add the tensor to keep_local",
                )
        for names in self.shared:
            if not (listed := [name for name in names if name in shapes]):
                fix = f"add it to keep_local, or {_RECREATE}"
                raise _mismatch(f"the server's model lacks the tensor {names[0]!r}", fix)
            if len(listed) > 1:
                raise _mismatch(f"{listed[0]!r} and {listed[1]!r} are tied, but not on the server")
            if (names[0] in self.buffers) != (listed[0] in layout.buffers):
                kinds = "a parameter", "a buffer"
                own_kind, other = kinds[:: -1 if names[0] in self.buffers else 1]
                raise _mismatch(f"{listed[0]!r} is {own_kind} here, but {other} on the server")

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
                self._model[name] = self.values[name] = values.astype(tensor.dtype)

    def read_into(self, shapes: Shapes, vector: Array) -> Array:
        """Write the tensors that are not local into their positions in a vector, and return it."""
        for name, view in views(shapes, vector):
            if name not in self.local:
                view[...] = to_numpy(self.values[name])
        return vector

    def frozen_checksum(self) -> int | None:
        """A checksum of the first values of the frozen tensors; None if there are none."""
        names = sorted(self.frozen - self.local)
        starts = (to_numpy(self.values[name].reshape(-1)[:_CHECKED_VALUES]) for name in names)
        data = b"".join(start.astype("<f4").tobytes() for start in starts)
        return zlib.crc32(data) if names else None


def _classify(model: Any) -> tuple[dict[str, Any], set[str], set[str]]:
    """The tensors of a model by name, the names of its buffers, and those of frozen parameters."""
    if isinstance(model, MutableMapping):
        values = {name: _checked(name, value) for name, value in model.items()}
        samples = {name: to_numpy(value.reshape(-1)[:0]) for name, value in values.items()}
        return values, {name for name in values if is_buffer(name, samples[name])}, set()
    if not hasattr(model, "named_parameters"):
        found = type(model).__name__
        message = f"model must be a PyTorch module or a dict of numpy arrays, but is a {found}"
        raise ConfigError(message, key="model", code="wrong-type")

    def by_name(tensors: Iterable[tuple[str, Any]]) -> dict[str, Any]:
        # torch.compile adds this prefix.
        return {name.replace("_orig_mod.", ""): each for name, each in tensors if is_torch(each)}

    values = by_name(model.state_dict(keep_vars=True).items())
    parameters = by_name(model.named_parameters(remove_duplicate=False))
    frozen = {name for name in parameters.keys() & values if not parameters[name].requires_grad}
    for name, tensor in values.items():
        if name not in frozen and tensor.is_complex():
            raise _wrong_type(name, tensor)
    return values, values.keys() - parameters.keys(), frozen


def _checked(name: object, value: Any) -> Any:
    if not isinstance(name, str) or isinstance(value, Mapping | list | tuple):
        fix = 'flatten it, for example to {"layer1.weight": array, "layer1.bias": array}'
        message = f"the model must map names to arrays, but {name!r} does not; {fix}"
        raise ConfigError(message, key="model", code="wrong-type")
    array = value if is_torch(value) else np.asarray(value)
    if to_numpy(array.reshape(-1)[:0]).dtype.kind not in "fiub":
        raise _wrong_type(name, array)
    return array


def _matching(names: list[str], patterns: Iterable[str]) -> set[str]:
    """The names that match a pattern. A misspelled pattern must not send a private tensor."""
    matched: set[str] = set()
    for pattern in [patterns] if isinstance(patterns, str) else patterns:
        if not (found := {name for name in names if fnmatchcase(name, pattern)}):
            examples = ", ".join(map(repr, dict.fromkeys([*names[:1], *names[-2:]])))
            message = f"keep_local: {pattern!r} matches no tensor; the names include {examples}"
            raise ConfigError(message, key="keep_local", code="unknown-name")
        matched |= found
    return matched


def _wrong_type(name: str, tensor: Any) -> ConfigError:
    message = f"tensor {name!r} has the type {tensor.dtype}, but must hold real numbers"
    return ConfigError(message, key="model", code="wrong-type")


def _mismatch(problem: str, fix: str = _RECREATE) -> ConfigError:
    return ConfigError(f"{problem}; {fix}", key="model", code="mismatch")
