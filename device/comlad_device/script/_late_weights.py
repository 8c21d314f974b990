"""Refuse weights and buffers that a script sets between `comlad.join` and its loop.

The initial model is fixed at the join, so the model files would lack late values of a tensor that
is never sent. Every start of the script is checked for these.

Round 0 would overwrite late values of all other tensors. A restarted script may load its own
checkpoint there, so only round 0 is checked, and only if `run.directory` did not exist yet.
After a refusal, every start is checked until one passes.
"""

import os
import re
from math import prod
from typing import Any, NoReturn

import numpy as np

from comlad.arrays.tensors import Array, Layout, equal_up_to_rounding, is_torch, to_numpy, views
from comlad.errors import ConfigError
from comlad_device.script._communicator import Communicator
from comlad_device.script._initial import is_storable
from comlad_device.script.model.sharded import full_value, is_sharded
from comlad_device.script.model.tensors import ModelTensors
from comlad_device.script.model.unsent import unsent_differences
from comlad_device.script.notes import LATE_WEIGHTS, NoteSender

_SAMPLED_VALUES = 2**10  # of each tensor
_WHOLE_VALUES = 2**16  # a tensor up to this size is compared completely, since it may be a mask
# A trial forward pass changes these buffers, and training estimates them again. Names such as
# "mean" are not listed, because input statistics have them too.
_RUNNING_STATISTICS = re.compile(
    r"num_batches_tracked$"  # PyTorch; see also `_is_running_statistic`
    r"|moving_(mean|variance)|batch_stats|\b(mean|var)_ema\b"  # Keras, Flax Linen and Haiku
    r"|(weight|\.\d+\.)_[uv]$"  # both versions of spectral normalization
    r"|(activation_post_process|fake_quant).*\.(min_val|max_val|scale|zero_point|histogram)$"
)


class LateWeights:
    """Compares the model at the join and before the loop. All ranks must call its methods.

    Args:
        communicator: Connects the script's ranks.
        layout: The tensors of the server's model.
        tensors: The model as it was passed to `comlad.join`.
        notes: Remembers a refusal, so that a restart does not hide the mistake.
        directory: The path of `run.directory`, if there is one.
        unused_copies: The names of the frozen tensors that may differ from the initial model's.
    """

    def __init__(
        self,
        communicator: Communicator,
        layout: Layout,
        tensors: ModelTensors,
        *,
        notes: NoteSender,
        directory: str | None,
        unused_copies: set[str],
    ) -> None:
        self._communicator = communicator
        self._layout = layout
        self._notes = notes
        self._unused_copies = unused_copies
        self._was_refused = bool(notes.take(LATE_WEIGHTS))
        self._has_run = communicator.decide(lambda: os.path.isdir(directory or ""))
        self._at_join = _sample_shared(tensors, layout)
        self._sharded_at_join = _sharded_names(tensors)
        self._changed: dict[str, Array] = {}

    def begin_loop(self, tensors: ModelTensors) -> None:
        """Find the tensors that have changed, before comlad loads any weights.

        Raises:
            ConfigError: A tensor that is never sent now differs from the initial model's.
        """
        unsent = unsent_differences(tensors, self._layout).keys() - self._unused_copies
        if lost := set().union(*self._communicator.exchange(unsent)):
            _refuse(min(lost))

        # Sharding combines the values of all ranks, whose random weights may have differed.
        newly_sharded = _sharded_names(tensors) - self._sharded_at_join
        comparable = self._at_join.keys() - newly_sharded
        for name, sample in _sample_shared(tensors, self._layout).items():
            if name in comparable and not _are_equal(sample, self._at_join[name]):
                self._changed[name] = sample

    def require_none_lost(self, weights: Array, buffers: Array, *, is_initial: bool) -> None:
        """Raise ConfigError if a changed parameter or buffer differs from the run's model.

        Args:
            weights: The first flat weights from the server, shape (Q,). Only the leader has them.
            buffers: The flat buffers that came with them, shape (B,).
            is_initial: Whether they belong to the run's initial model.
        """
        may_have_checkpoint = self._has_run or not is_initial
        if may_have_checkpoint and not self._was_refused:
            return

        if lost := self._communicator.decide(lambda: self._overwritten_by(weights, buffers)):
            self._notes.send(LATE_WEIGHTS, b"refused")
            _refuse(min(lost))
        if self._was_refused:
            self._notes.send(LATE_WEIGHTS, b"")

    def _overwritten_by(self, weights: Array, buffers: Array) -> set[str]:
        received = (*views(self._layout.parameters, weights), *views(self._layout.buffers, buffers))
        return {
            name
            for name, values in received
            if name in self._changed and not _are_equal(self._changed[name], _sample(values))
        }


def _refuse(name: str) -> NoReturn:
    message = (
        f"the script has changed {name!r} between comlad.join and its loop, so the run's model "
        "would lack these values; load weights, set buffers and take trial steps before "
        "comlad.join. If each device needs its own values, add the tensor to keep_local"
    )
    raise ConfigError(message, key="model", code="conflict")


def _are_equal(sample: Array, other: Array) -> bool:
    """Compare floats up to a cast to 16 bits, and integers exactly."""
    compare = equal_up_to_rounding if sample.dtype.kind == "f" else np.array_equal
    return compare(sample, other)


def _sharded_names(tensors: ModelTensors) -> set[str]:
    return {name for name, tensor in tensors.by_name.items() if is_sharded(tensor)}


def _sample_shared(tensors: ModelTensors, layout: Layout) -> dict[str, Array]:
    """Sample the tensors that the server overwrites, except for running statistics."""
    buffers = [name for name in layout.buffers if not _is_running_statistic(name, tensors)]
    shared = {name: tensors.by_name[name] for name in (*layout.parameters, *buffers)}
    return {
        name: _sample(full_value(tensor))
        for name, tensor in shared.items()
        if name not in tensors.local and (not is_torch(tensor) or is_storable(tensor))
    }


def _is_running_statistic(name: str, tensors: ModelTensors) -> bool:
    # Unlike a fixed scaler with the same names, PyTorch's normalization layers have a counter.
    counter = re.sub(r"running_(mean|var)$", "num_batches_tracked", name)
    return counter in tensors.by_name and _RUNNING_STATISTICS.search(counter) is not None


def _sample(tensor: Any) -> Array:
    """Copy evenly spaced values, and the last ones, where an embedding has its added tokens."""
    size = prod(tensor.shape)
    stride = 1 if size <= _WHOLE_VALUES else (size // _SAMPLED_VALUES) | 1  # odd varies the column
    flat = tensor.reshape(-1)
    return np.concatenate([to_numpy(flat[::stride]), to_numpy(flat[-_SAMPLED_VALUES:])])
