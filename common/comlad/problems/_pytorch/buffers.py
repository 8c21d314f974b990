"""The buffers that a module changes in training, such as BatchNorm statistics, as a flat vector."""

from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.nn.modules.batchnorm import _BatchNorm

from comlad.problems._neural_network import setting_error
from comlad.problems._protocol import NO_BUFFERS, Vector


class _Seen(NamedTuple):
    """A buffer, a copy of its values, and PyTorch's count of its in-place changes.

    That count misses the running statistics of layers in training mode, which are `is_tracked`.
    """

    tensor: Any
    values: Any
    version: int
    is_tracked: bool


Snapshot = Mapping[str, _Seen]


class FlatBuffers:
    """Moves a module's trained buffers to and from a float32 vector; integers are rounded.

    `new` is the `snapshot` of the module before any batch. `trials` are its snapshots before and
    after a training batch, and after an evaluation batch. Raises ConfigError if the module has
    buffers that cannot be shared, or BatchNorm without statistics.
    """

    def __init__(self, model: str, module: Any, new: Snapshot, trials: list[Snapshot]) -> None:
        (before, trained, evaluated) = trials
        saved = module.state_dict().keys()
        for name, layer in module.named_modules():
            if isinstance(layer, _BatchNorm) and layer.running_mean is None:
                reason = (
                    f"has no running statistics in its layer {name!r}, so a prediction would "
                    "depend on the other samples in its batch; remove track_running_stats=False"
                )
                raise setting_error("model", model, reason, "conflict")
        # A write counts even if it changed no value, so that hosts with different data agree.
        self.names = [x for x in trained if x in saved and _is_written(x, before, trained)]
        initial = {name: _initial(name, new, trained) for name in self.names}
        for name in evaluated:
            if name not in self.names:
                is_shareable = _is_equal(name, before, evaluated)
            else:
                values = initial[name]
                is_fixed = values.shape == trained[name].values.shape and values.isfinite().all()
                is_shareable = is_fixed and _is_equal(name, trained, evaluated)
            if not is_shareable:
                reason = (
                    f"changes its buffer {name} in a way that devices cannot share; a trained "
                    "buffer must be persistent and finite, keep its shape, and change only in "
                    "training mode"
                )
                raise setting_error("model", model, reason, "conflict")
        self.initial = _flatten([*initial.values()])  # of a new module, shape (B,)

    def read(self, module: Any) -> Vector:
        return _flatten(self._of(module))

    def write(self, module: Any, vector: Vector) -> None:
        """Replace a module's buffers with copies from a vector."""
        buffers = self._of(module)
        parts = torch.tensor(vector).split([x.numel() for x in buffers]) if buffers else ()
        for buffer, part in zip(buffers, parts, strict=True):
            values = part if buffer.is_floating_point() else part.round()
            buffer.data = values.reshape(buffer.shape).to(buffer, copy=True)

    def _of(self, module: Any) -> list[Any]:
        buffers = dict(module.named_buffers()) if self.names else {}
        return [buffers[name] for name in self.names]


def snapshot(module: Any) -> Snapshot:
    """The current state of a module's initialized buffers."""
    buffers = (x for x in module.named_buffers() if not torch.nn.parameter.is_lazy(x[1]))
    norms = [x for x in module.modules() if x.training and getattr(x, "track_running_stats", False)]
    tracked = {id(x) for norm in norms for x in norm.buffers(recurse=False)}
    return {name: _Seen(x, x.clone(), x._version, id(x) in tracked) for name, x in buffers}


def _initial(name: str, new: Snapshot, trained: Snapshot) -> Any:
    """A buffer's values in a new module. Lazy layers start with mean 0 and variance 1."""
    if name in new:
        return new[name].values
    return torch.full_like(trained[name].values, name.endswith("running_var"))


def _is_written(name: str, before: Snapshot, after: Snapshot) -> bool:
    if not _is_equal(name, before, after):
        return True
    old = before[name]
    new = after[name]
    return new.is_tracked or old.tensor is not new.tensor or old.version != new.version


def _is_equal(name: str, before: Snapshot, after: Snapshot) -> bool:
    return name in before and torch.equal(before[name].values, after[name].values)


def _flatten(tensors: list[Any]) -> Vector:
    arrays = [x.detach().float().cpu().numpy().ravel() for x in tensors]
    return np.concatenate([NO_BUFFERS, *arrays])
