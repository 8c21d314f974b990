"""Collect the tensors of a user's model, and decide which of them are buffers or frozen.

A module's tensors are named as in its `state_dict`, but are classified by identity. Wrappers such
as `checkpoint_wrapper` give one tensor different names in `state_dict` and `named_parameters`. A
module or an `nn.Parameter` in a dict is classified as usual, and a module's key becomes the prefix
of its names, as in `nn.ModuleDict`. The other arrays of a dict are classified by name and dtype.
"""

import sys
from collections.abc import Hashable, Iterable, Mapping, MutableMapping
from contextlib import suppress
from fnmatch import fnmatchcase
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from comlad.arrays.tensors import is_buffer, is_floating, is_torch
from comlad.arrays.torch_internals import unwrapped_name
from comlad.errors import ConfigError


class ClassifiedTensors(NamedTuple):
    by_name: dict[str, Any]
    buffer_names: set[str]
    frozen_names: set[str]
    # The frozen parameters and the buffers that a module's `state_dict` omits.
    omitted_parameters: dict[str, Any]
    omitted_buffers: dict[str, Any]


def classify(model: Any, buffers: Iterable[str] | None) -> ClassifiedTensors:
    """Collect a model's tensors, and identify its buffers and frozen parameters.

    Args:
        model: A PyTorch module, or a dict of modules and arrays.
        buffers: Patterns for the names of a dict's floating-point buffers. None selects the usual
            names of normalization statistics.

    Raises:
        ConfigError: The model is unsupported, or `buffers` does not fit it.
    """
    is_dict = isinstance(model, MutableMapping)
    if not (is_dict or is_module(model)):
        expected = "a PyTorch module or a dict of modules or arrays"
        message = f"model must be {expected}, but is a {type(model).__name__}"
        raise ConfigError(message, key="model", code="wrong-type")

    modules = modules_by_prefix(model)
    entries = model.items() if is_dict else ()
    arrays = {name: value for name, value in entries if not is_module(value)}
    if buffers is not None and not arrays:
        problem = "buffers= applies only to a dict of arrays"
        message = f"{problem}; a module declares them with register_buffer"
        raise ConfigError(message, key="buffers", code="conflict")

    of_modules = _classify_modules(modules) if modules else _unclassified({})
    return _add_arrays(of_modules, arrays, buffers) if arrays else of_modules


def is_module(value: Any) -> bool:
    """Return True for a PyTorch module."""
    return hasattr(value, "named_parameters")


def modules_by_prefix(model: Any) -> dict[str, Any]:
    """The outermost PyTorch modules of a model, by the prefix of their tensors' names."""
    if not isinstance(model, Mapping):
        return {"": model}
    return {f"{name}.": value for name, value in model.items() if is_module(value)}


def _classify_modules(modules: Mapping[str, Any]) -> ClassifiedTensors:
    saved: dict[str, Any] = {}
    parameters: dict[str, Any] = {}
    buffers: dict[str, Any] = {}
    for prefix, module in modules.items():
        named = partial(_tensors_by_name, prefix=prefix, wrapped=_wrapped_module_paths(module))
        # `state_dict` comes first, because it makes FSDP2 replace gathered parameters with shards.
        saved |= named(module.state_dict(keep_vars=True).items())
        parameters |= named(module.named_parameters(remove_duplicate=False))
        buffers |= named(module.named_buffers(remove_duplicate=False))

    parameters_by_identity = {_identity(tensor): tensor for tensor in parameters.values()}
    parameter_ids = {id(tensor) for tensor in parameters.values()}

    classified = _unclassified({})
    for name, entry in saved.items():
        tensor = entry
        if id(entry) not in parameter_ids:  # a buffer, or a detached or copied parameter
            tensor = parameters_by_identity.get(_identity(entry), parameters.get(name, entry))
        classified.by_name[name] = tensor

        if id(tensor) not in parameter_ids:
            classified.buffer_names.add(name)
        elif not tensor.requires_grad:
            classified.frozen_names.add(name)
        if tensor.is_complex() and name not in classified.frozen_names:
            raise _dtype_error(name, tensor)

    _require_saved(parameters, classified.by_name)
    return classified._replace(
        omitted_parameters=_omitted(parameters, classified.by_name),
        omitted_buffers=_omitted(buffers, classified.by_name),
    )


def _unclassified(by_name: dict[str, Any]) -> ClassifiedTensors:
    return ClassifiedTensors(
        by_name, buffer_names=set(), frozen_names=set(), omitted_parameters={}, omitted_buffers={}
    )


def _omitted(tensors: Mapping[str, Any], saved: Mapping[str, Any]) -> dict[str, Any]:
    """Select the initialized tensors that are not among the `saved` ones under any name."""
    is_lazy = sys.modules["torch"].nn.parameter.is_lazy
    candidates = {
        name: tensor for name, tensor in tensors.items() if not (name in saved or is_lazy(tensor))
    }
    if not candidates:
        return {}
    identities = {_identity(tensor) for tensor in saved.values() if not is_lazy(tensor)}
    return {name: each for name, each in candidates.items() if _identity(each) not in identities}


def _identity(tensor: Any) -> Hashable:
    """A key that a tensor shares with its detached aliases."""
    with suppress(RuntimeError):  # sparse tensors and some subclasses have no address
        if tensor.data_ptr():
            return tensor.device, tensor.data_ptr(), tensor.shape, tensor.stride(), tensor.dtype
    return id(tensor)


def _require_saved(parameters: Mapping[str, Any], saved: Mapping[str, Any]) -> None:
    """Raise ConfigError if a trainable parameter could be neither loaded nor sent."""
    saved_ids = {id(tensor) for tensor in saved.values()}
    for name, parameter in parameters.items():
        if parameter.requires_grad and id(parameter) not in saved_ids:
            message = (
                f"the model's state_dict() omits the trainable parameter {name!r}, or returns a "
                "copy of it under a different name; pass the module inside the wrapper, or a dict "
                "such as dict(model.named_parameters())"
            )
            raise ConfigError(message, key="model", code="missing")


def _add_arrays(
    of_modules: ClassifiedTensors, arrays: Mapping[str, Any], buffers: Iterable[str] | None
) -> ClassifiedTensors:
    """Classify the entries of a dict that are not modules."""
    tensors = {name: _to_real_tensor(name, value) for name, value in arrays.items()}

    # A detached alias, such as an entry of `state_dict()`, is tied to its original.
    candidates = filter(is_torch, (*tensors.values(), *of_modules.by_name.values()))
    originals = {_identity(each): each for each in sorted(candidates, key=is_parameter)}
    tensors |= {
        name: originals[_identity(tensor)] for name, tensor in tensors.items() if is_torch(tensor)
    }

    plain = {name: tensor for name, tensor in tensors.items() if not is_parameter(tensor)}
    if buffers is None:
        buffer_names = {name for name, tensor in plain.items() if is_buffer(name, tensor)}
    else:
        integers = {name for name, tensor in plain.items() if not is_floating(tensor)}
        buffer_names = integers | matching_names(list(tensors), buffers, argument="buffers")
    frozen_names = {name for name, tensor in tensors.items() if _is_frozen(tensor)} - buffer_names

    return of_modules._replace(
        by_name=of_modules.by_name | tensors,
        buffer_names=of_modules.buffer_names | buffer_names,
        frozen_names=of_modules.frozen_names | frozen_names,
    )


def is_parameter(tensor: Any) -> bool:
    """Return True for a PyTorch parameter."""
    return is_torch(tensor) and isinstance(tensor, sys.modules["torch"].nn.Parameter)


def _is_frozen(tensor: Any) -> bool:
    """Return False for a plain tensor, such as a master weight, even if it has no gradients."""
    return is_parameter(tensor) and not tensor.requires_grad


def _wrapped_module_paths(model: Any) -> list[str]:
    """The name prefixes of the DistributedDataParallel wrappers in a model, outermost first.

    Raises:
        ConfigError: The model uses the first version of FSDP, whose `state_dict` returns copies.
    """
    fsdp_type = getattr(sys.modules.get("torch.distributed.fsdp"), "FullyShardedDataParallel", ())

    paths = []
    for path, module in model.named_modules(remove_duplicate=False):
        if isinstance(module, fsdp_type):
            message = "FullyShardedDataParallel (FSDP1) is not supported; use fully_shard (FSDP2)"
            raise ConfigError(message, key="model", code="wrong-type")
        if is_ddp(module):
            paths.append(unwrapped_name(f"{path}.") if path else "")
    return paths


def is_ddp(module: Any) -> bool:
    """Return True for a DistributedDataParallel wrapper."""
    ddp_type = getattr(sys.modules.get("torch.nn.parallel"), "DistributedDataParallel", ())
    return isinstance(module, ddp_type)


def _tensors_by_name(
    entries: Iterable[tuple[str, Any]], prefix: str, wrapped: list[str]
) -> dict[str, Any]:
    """Keep the entries that are tensors, under the names that they have in the plain model."""
    return {
        prefix + _plain_name(name, wrapped): value for name, value in entries if is_torch(value)
    }


def _plain_name(name: str, wrapped: list[str]) -> str:
    """Remove what DistributedDataParallel and PyTorch's other wrappers add to a name."""
    name = unwrapped_name(name)
    for path in reversed(wrapped):
        if name.startswith(f"{path}module."):
            name = path + name.removeprefix(f"{path}module.")
    return name


def _to_real_tensor(name: object, value: Any) -> Any:
    """Convert an entry of a dict model to numpy, unless it is a PyTorch tensor.

    Raises:
        ConfigError: The name is not a string, or the value is nested or not real-valued.
    """
    if not isinstance(name, str) or isinstance(value, Mapping | list | tuple):
        fix = 'flatten it, for example to {"layer1.weight": array, "layer1.bias": array}'
        message = f"the model must map names to arrays, but {name!r} does not; {fix}"
        raise ConfigError(message, key="model", code="wrong-type")

    if is_torch(value):
        tensor = value
        is_real = not value.is_complex() or _is_frozen(value)
    else:
        tensor = np.asarray(value)
        is_real = is_floating(tensor) or tensor.dtype.kind in "iub"  # integer, unsigned or boolean
    if not is_real:
        raise _dtype_error(name, tensor)
    return tensor


def matching_names(names: list[str], patterns: Iterable[str], argument: str) -> set[str]:
    """Return the names that match any of the patterns.

    Raises:
        ConfigError: A pattern of this `argument` matches nothing. A misspelled pattern would
            otherwise go unnoticed, and could send a tensor that was meant to stay private.
    """
    if isinstance(patterns, str):
        patterns = [patterns]

    matched: set[str] = set()
    for pattern in patterns:
        # A name such as "['norm']['mean']" does not match itself as a pattern.
        matches = {name for name in names if name == pattern or fnmatchcase(name, pattern)}
        if not matches:
            example_names = names if len(names) <= 3 else [names[0], names[-2], names[-1]]
            examples = ", ".join(repr(name) for name in example_names)
            message = f"{argument}: {pattern!r} matches no tensor; the names include {examples}"
            raise ConfigError(message, key=argument, code="unknown-name")
        matched |= matches
    return matched


def _dtype_error(name: str, tensor: Any) -> ConfigError:
    message = f"tensor {name!r} has the type {tensor.dtype}, but must hold real numbers"
    return ConfigError(message, key="model", code="wrong-type")
