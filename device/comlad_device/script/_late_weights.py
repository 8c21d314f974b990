"""Refuse weights that a script loads between `comlad.join` and its loop.

The initial model is fixed at the join. Round 0 would overwrite late values of a trainable tensor,
and the model files would lack those of a frozen one. A restarted script may load its own
checkpoint there, so only round 0 is checked, and only if `run.directory` did not exist yet.
After a refusal, every start is checked until one passes.
"""

import os
from math import prod
from typing import Any

import numpy as np

from comlad.arrays.tensors import Array, Layout, equal_up_to_rounding, is_torch, to_numpy, views
from comlad.errors import ConfigError
from comlad_device.script._communicator import Communicator
from comlad_device.script._initial import is_storable
from comlad_device.script._notes import LATE_WEIGHTS, NoteSender
from comlad_device.script.model import ModelTensors, full_value, is_sharded, unsent_differences

_SAMPLED_VALUES = 2**10  # of each tensor
_FIX = (
    "load weights and take trial steps before comlad.join. If the tensor is private, add it to "
    "keep_local"
)


class LateWeights:
    """Compares samples of the parameters. All ranks must call its methods.

    Args:
        communicator: Connects the script's ranks.
        layout: The tensors of the server's model.
        tensors: The model as it was passed to `comlad.join`.
        notes: Remembers a refusal, so that a restart does not hide the mistake.
        directory: The path of `run.directory`, if there is one.
    """

    def __init__(
        self,
        communicator: Communicator,
        layout: Layout,
        tensors: ModelTensors,
        *,
        notes: NoteSender,
        directory: str | None,
    ) -> None:
        self._communicator = communicator
        self._layout = layout
        self._notes = notes
        self._was_refused = bool(notes.take(LATE_WEIGHTS))
        self._has_run = communicator.decide(lambda: os.path.isdir(directory or ""))
        self._at_join = _sample_parameters(tensors)
        self._sharded_at_join = _sharded_names(tensors)
        self._changed: dict[str, Array] = {}

    def begin_loop(self, tensors: ModelTensors) -> None:
        """Find the parameters that have changed, before comlad loads any weights."""
        # Sharding combines the values of all ranks, whose random weights may have differed.
        newly_sharded = _sharded_names(tensors) - self._sharded_at_join
        comparable = self._at_join.keys() - newly_sharded
        for name, sample in _sample_parameters(tensors).items():
            if name in comparable and not equal_up_to_rounding(sample, self._at_join[name]):
                self._changed[name] = sample

    def require_none_lost(self, tensors: ModelTensors, weights: Array, *, is_initial: bool) -> None:
        """Raise ConfigError if a changed parameter differs from the run's model.

        Args:
            tensors: The model.
            weights: The first flat weights from the server, shape (Q,). Only the leader has them.
            is_initial: Whether they belong to the run's initial model.
        """
        may_have_checkpoint = self._has_run or not is_initial
        if may_have_checkpoint and not self._was_refused:
            return

        if lost := self._lost_names(tensors, weights):
            self._notes.send(LATE_WEIGHTS, b"refused")
            problem = (
                f"the script has changed {lost[0]!r} between comlad.join and its loop, so the "
                "run's model would lack these weights"
            )
            raise ConfigError(f"{problem}; {_FIX}", key="model", code="conflict")
        if self._was_refused:
            self._notes.send(LATE_WEIGHTS, b"")

    def _lost_names(self, tensors: ModelTensors, weights: Array) -> list[str]:
        if not self._communicator.decide(lambda: bool(self._changed)):
            return []
        frozen = self._changed.keys() & unsent_differences(tensors, self._layout)
        return self._communicator.decide(lambda: sorted(frozen | self._overwritten_by(weights)))

    def _overwritten_by(self, weights: Array) -> set[str]:
        return {
            name
            for name, values in views(self._layout.parameters, weights)
            if name in self._changed
            and not equal_up_to_rounding(self._changed[name], _sample(values))
        }


def _sharded_names(tensors: ModelTensors) -> set[str]:
    return {name for name, tensor in tensors.by_name.items() if is_sharded(tensor)}


def _sample_parameters(tensors: ModelTensors) -> dict[str, Array]:
    ignored = tensors.local | tensors.buffers  # a trial forward pass changes buffers
    return {
        name: _sample(full_value(tensor))
        for name, tensor in tensors.by_name.items()
        if name not in ignored and (not is_torch(tensor) or is_storable(tensor))
    }


def _sample(tensor: Any) -> Array:
    """Copy evenly spaced values, and the last ones, where an embedding has its added tokens."""
    stride = (prod(tensor.shape) // _SAMPLED_VALUES) | 1  # an odd one varies the column
    flat = tensor.reshape(-1)
    return np.concatenate([to_numpy(flat[::stride]), to_numpy(flat[-_SAMPLED_VALUES:])])
