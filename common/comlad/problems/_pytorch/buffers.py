"""The buffers that a module changes in training, such as BatchNorm statistics, as a flat vector."""

from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.nn.modules.batchnorm import _BatchNorm

from comlad.problems._neural_network import setting_error
from comlad.problems._protocol import NO_BUFFERS, Vector


class _BufferState(NamedTuple):
    """The state of one buffer at some moment."""

    tensor: Any
    values: Any  # a copy of the tensor
    version: int  # PyTorch's count of in-place changes
    # True for a running statistic in training mode. Its updates do not increase `version`.
    is_tracked: bool


Snapshot = Mapping[str, _BufferState]


class FlatBuffers:
    """Finds the buffers that training changes, and copies them to and from a float32 vector.

    Values for integer buffers are rounded when they are written back to a module.

    Args:
        model: The name of the model, for error messages.
        module: The module, after its trial batches.
        new: The `snapshot` of the module before any batch.
        trials: Three snapshots of the module: before a training batch, after that batch, and after
            a subsequent evaluation batch.

    Attributes:
        names: The names of the buffers that training changes.
        initial: The B values of those buffers in a new module, shape (B,).

    Raises:
        ConfigError: A buffer cannot be shared, or a BatchNorm layer has no running statistics.
    """

    def __init__(self, model: str, module: Any, new: Snapshot, trials: list[Snapshot]) -> None:
        before, trained, evaluated = trials
        persistent = module.state_dict().keys()
        _check_running_statistics(model, module)

        # A buffer counts as trained even if the write did not change its values. Otherwise hosts
        # with different data could disagree about which buffers are trained.
        self.names = [
            name for name in trained if name in persistent and _was_written(name, before, trained)
        ]
        initial = {name: _initial(name, new, trained) for name in self.names}

        for name in evaluated:
            if name in self.names:
                values = initial[name]
                keeps_shape = values.shape == trained[name].values.shape
                is_valid = keeps_shape and values.isfinite().all()
                is_shareable = is_valid and _is_equal(name, trained, evaluated)
            else:
                is_shareable = _is_equal(name, before, evaluated)
            if not is_shareable:
                reason = (
                    f"changes its buffer {name} in a way that devices cannot share; a trained "
                    "buffer must be persistent and finite, keep its shape, and change only in "
                    "training mode"
                )
                raise setting_error("model", model, reason, "conflict")
        self.initial = _flatten(list(initial.values()))

    def read(self, module: Any) -> Vector:
        """Copy a module's trained buffers into a new vector, shape (B,)."""
        return _flatten(self._trained_buffers(module))

    def write(self, module: Any, vector: Vector) -> None:
        """Replace a module's buffers with copies from a vector."""
        buffers = self._trained_buffers(module)
        if not buffers:
            return
        parts = torch.tensor(vector).split([buffer.numel() for buffer in buffers])
        for buffer, part in zip(buffers, parts, strict=True):
            values = part if buffer.is_floating_point() else part.round()
            buffer.data = values.reshape(buffer.shape).to(buffer, copy=True)

    def _trained_buffers(self, module: Any) -> list[Any]:
        if not self.names:
            return []
        buffers = dict(module.named_buffers())
        return [buffers[name] for name in self.names]


def snapshot(module: Any) -> Snapshot:
    """The current state of a module's initialized buffers."""
    tracked_ids: set[int] = set()
    for layer in module.modules():
        if layer.training and getattr(layer, "track_running_stats", False):
            tracked_ids.update(id(buffer) for buffer in layer.buffers(recurse=False))

    states = {}
    for name, buffer in module.named_buffers():
        if not torch.nn.parameter.is_lazy(buffer):
            states[name] = _BufferState(
                tensor=buffer,
                values=buffer.clone(),
                version=buffer._version,
                is_tracked=id(buffer) in tracked_ids,
            )
    return states


def _check_running_statistics(model: str, module: Any) -> None:
    for name, layer in module.named_modules():
        if isinstance(layer, _BatchNorm) and layer.running_mean is None:
            reason = (
                f"has no running statistics in its layer {name!r}, so a prediction would "
                "depend on the other samples in its batch; remove track_running_stats=False"
            )
            raise setting_error("model", model, reason, "conflict")


def _initial(name: str, new: Snapshot, trained: Snapshot) -> Any:
    """A buffer's values in a new module. Lazy layers start with mean 0 and variance 1."""
    if name in new:
        return new[name].values
    if name.endswith("running_var"):
        return torch.ones_like(trained[name].values)
    return torch.zeros_like(trained[name].values)


def _was_written(name: str, before: Snapshot, after: Snapshot) -> bool:
    if not _is_equal(name, before, after):
        return True
    old = before[name]
    new = after[name]
    return new.is_tracked or old.tensor is not new.tensor or old.version != new.version


def _is_equal(name: str, before: Snapshot, after: Snapshot) -> bool:
    return name in before and torch.equal(before[name].values, after[name].values)


def _flatten(tensors: list[Any]) -> Vector:
    arrays = [tensor.detach().float().cpu().numpy().ravel() for tensor in tensors]
    return np.concatenate([NO_BUFFERS, *arrays])
