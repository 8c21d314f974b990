"""Refuse an optimizer that trains a tensor which comlad neither shares nor saves.

Each tensor that a PyTorch optimizer in `state` or `never_undo` trains must be one of these:

- A tensor of the model, which may be local.
- A tensor in `state` or `never_undo`, or a parameter of a module there. It is saved on the site.
- A working copy of a model's tensor, such as a float32 master weight, or the parameter behind a
  dict of numpy arrays. The script copies the values, so only the shapes reveal such a pair.
"""

import sys
from collections import Counter
from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping
from math import prod
from typing import Any

from comlad.arrays.tensors import is_half_precision, is_torch
from comlad.errors import ConfigError
from comlad_device.script._anchors import has_state_dict
from comlad_device.script.model.classification import is_module, is_parameter
from comlad_device.script.model.tensors import ModelTensors

_FIX = (
    'pass all modules and parameters, as in comlad.join({"encoder": encoder, "head": head}), and '
    'add keep_local=["head.*"] for any that must stay private. If the script has copied or '
    "replaced a module, create the optimizer after that"
)


def require_trained_in_model(anchors: Mapping[str, Any], model: Any, keep_local: list[str]) -> None:
    """Raise ConfigError if an optimizer among the anchors trains a tensor outside the model."""
    optimized: dict[int, Any] = {}
    paths: dict[int, str] = {}  # of each tensor's optimizer
    for path, anchor in anchors.items():
        for tensor in _optimized_tensors(anchor):
            optimized[id(tensor)] = tensor
            paths.setdefault(id(tensor), path)
    if not optimized:
        return

    tensors = ModelTensors(model, keep_local)
    known = {id(tensor) for tensor in (*tensors.by_name.values(), *_saved_values(anchors.values()))}
    outside = [each for each in optimized.values() if each.requires_grad and id(each) not in known]
    not_trained = tensors.buffers | tensors.frozen
    without_optimizer = {
        id(tensor): tensor
        for name, tensor in tensors.by_name.items()
        if name not in not_trained and id(tensor) not in optimized
    }

    if lost := _without_working_copies(outside, without_optimizer.values()):
        problem = (
            f"{paths[id(lost[0])]} trains a tensor of shape {tuple(lost[0].size())} that is not in "
            "the model, so it would be neither shared nor saved"
        )
        raise ConfigError(f"{problem}; {_FIX}", key="state", code="missing")


def trained_ids(anchors: Iterable[Any]) -> set[int]:
    """The identities of the tensors that the optimizers among the anchors currently train."""
    tensors = (tensor for anchor in anchors for tensor in _optimized_tensors(anchor))
    return {id(tensor) for tensor in tensors if tensor.requires_grad}


def _optimized_tensors(anchor: Any) -> Iterator[Any]:
    """Yield the tensors of an optimizer, or of those that a scheduler or a wrapper holds."""
    if "torch" not in sys.modules or not has_state_dict(anchor):
        return
    optimizer_type = sys.modules["torch"].optim.Optimizer
    attributes: list[Any] = []
    for value in getattr(anchor, "__dict__", {}).values():
        if isinstance(value, dict):
            attributes += value.values()
        elif isinstance(value, list | tuple):
            attributes += value
        else:
            attributes.append(value)
    wrapped = [value for value in attributes if isinstance(value, optimizer_type)]
    for optimizer in (anchor, *wrapped):
        for group in getattr(optimizer, "param_groups", ()):
            yield from filter(is_torch, group.get("params", ()))


def _saved_values(anchors: Iterable[Any]) -> Iterator[Any]:
    for anchor in anchors:
        yield anchor
        if has_state_dict(anchor) and is_module(anchor):
            yield from anchor.parameters()


def _without_working_copies(outside: list[Any], originals: Collection[Any]) -> list[Any]:
    """Remove the tensors that stand in for the `originals`, each of which has at most one copy."""
    # Nobody needs a working copy of the same kind: it belongs to a different or a replaced module.
    if not outside or set(map(_kind, outside)) == set(map(_kind, originals)):
        return outside

    # Copies of all originals may have any shapes, such as one flat vector.
    original_size = sum(prod(tensor.shape) for tensor in originals)
    if originals and sum(prod(tensor.size()) for tensor in outside) == original_size:
        return []

    shapes = Counter(tuple(tensor.shape) for tensor in originals if _needs_copy(tensor))
    remaining = []
    for tensor in outside:
        shape = tuple(tensor.size())  # unlike `shape`, this works for a lazy parameter
        shapes[shape] -= 1
        if shapes[shape] < 0:
            remaining.append(tensor)
    return remaining


def _needs_copy(tensor: Any) -> bool:
    """Return True for a tensor that has no gradients, or too few bits for small steps."""
    return is_half_precision(tensor) or not getattr(tensor, "requires_grad", False)


def _kind(tensor: Any) -> Hashable:
    if not is_torch(tensor):
        return None
    return is_parameter(tensor), tensor.requires_grad, tensor.dtype, tensor.device
