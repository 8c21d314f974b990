"""A module's mutable buffers as a flat vector.

A buffer is *mutable* if training changes it, as it changes the statistics of BatchNorm.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np
import torch

from comlad.arrays.torch_internals import in_place_changes, is_batch_norm
from comlad.problems._interface import NO_BUFFERS, Vector
from comlad.problems._pytorch.settings import setting_error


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
        model_name: The name of the model, for error messages.
        module: The module, after its example batches.
        initial: The `snapshot` of the module before any batch.
        before_training: The snapshot just before a batch in training mode.
        after_training: The snapshot just after that batch.
        after_evaluation: The snapshot after a subsequent batch in evaluation mode.

    Attributes:
        names: The names of the mutable buffers.
        initial: The B values of the mutable buffers in a new module, shape (B,).

    Raises:
        ConfigError: A buffer cannot be shared, or a BatchNorm layer has no running statistics.
    """

    def __init__(
        self,
        model_name: str,
        module: Any,
        *,
        initial: Snapshot,
        before_training: Snapshot,
        after_training: Snapshot,
        after_evaluation: Snapshot,
    ) -> None:
        persistent = module.state_dict().keys()
        _check_running_statistics(model_name, module)

        # A buffer counts as mutable even if the write did not change its values. Otherwise hosts
        # with different data could disagree about which buffers are mutable.
        self.names = [
            name
            for name in after_training
            if name in persistent and _was_written(name, before_training, after_training)
        ]
        initial_values = {
            name: _initial_values(name, initial, after_training) for name in self.names
        }

        for name in after_evaluation:
            if name in self.names:
                values = initial_values[name]
                keeps_shape = values.shape == after_training[name].values.shape
                is_valid = keeps_shape and values.isfinite().all()
                is_shareable = is_valid and _is_equal(name, after_training, after_evaluation)
            else:
                is_shareable = _is_equal(name, before_training, after_evaluation)
            if not is_shareable:
                reason = (
                    f"changes its buffer {name} in a way that devices cannot share; a trained "
                    "buffer must be persistent and finite, keep its shape, and change only in "
                    "training mode"
                )
                raise setting_error("model", model_name, reason, code="conflict")
        self.initial = _flatten(list(initial_values.values()))

    def read(self, module: Any) -> Vector:
        """Copy a module's mutable buffers into a new vector, shape (B,)."""
        return _flatten(self._mutable_buffers(module))

    def write(self, module: Any, vector: Vector) -> None:
        """Replace a module's mutable buffers with copies from a vector of shape (B,)."""
        buffers = self._mutable_buffers(module)
        if not buffers:
            return
        parts = torch.tensor(vector).split([buffer.numel() for buffer in buffers])
        for buffer, part in zip(buffers, parts, strict=True):
            values = part if buffer.is_floating_point() else part.round()
            buffer.data = values.reshape(buffer.shape).to(buffer, copy=True)

    def _mutable_buffers(self, module: Any) -> list[Any]:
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
                version=in_place_changes(buffer),
                is_tracked=id(buffer) in tracked_ids,
            )
    return states


def _check_running_statistics(model_name: str, module: Any) -> None:
    for name, layer in module.named_modules():
        if is_batch_norm(layer) and layer.running_mean is None:
            reason = (
                f"has no running statistics in its layer {name!r}, so a prediction would "
                "depend on the other samples in its batch; remove track_running_stats=False"
            )
            raise setting_error("model", model_name, reason, code="conflict")


def _initial_values(name: str, initial: Snapshot, after_training: Snapshot) -> Any:
    """A buffer's values in a new module. Lazy layers start with mean 0 and variance 1."""
    if name in initial:
        return initial[name].values
    if name.endswith("running_var"):
        return torch.ones_like(after_training[name].values)
    return torch.zeros_like(after_training[name].values)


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
