"""Refuse weights that a script loads between `comlad.join` and its loop.

The initial model is fixed at the join. Round 0 would overwrite late values of a trainable tensor,
and the model files would lack those of a frozen one. A restarted script may load its own
checkpoint there, so only round 0 is checked, and only if `run.directory` was empty at the join.
"""

from math import prod
from typing import Any

from comlad.arrays.tensors import Array, Layout, equal_up_to_rounding, is_torch, to_numpy, views
from comlad.errors import ConfigError
from comlad_device.script._communicator import Communicator
from comlad_device.script._initial import is_storable
from comlad_device.script.model import ModelTensors, full_value, unsent_differences

_SAMPLED_VALUES = 2**10  # of each tensor


class LateWeights:
    """Compares samples of the parameters. All ranks must call its methods.

    Args:
        communicator: Connects the script's ranks.
        layout: The tensors of the server's model.
        tensors: The model as it was passed to `comlad.join`.
    """

    def __init__(self, communicator: Communicator, layout: Layout, tensors: ModelTensors) -> None:
        self._communicator = communicator
        self._layout = layout
        self._at_join = _sample_parameters(tensors)
        self._changed: dict[str, Array] = {}

    def begin_loop(self, tensors: ModelTensors) -> None:
        """Note the parameters that have changed, before comlad loads any weights."""
        for name, sample in _sample_parameters(tensors).items():
            if not equal_up_to_rounding(sample, self._at_join.get(name, sample)):
                self._changed[name] = sample

    def require_none_lost(self, tensors: ModelTensors, initial: Array) -> None:
        """Raise ConfigError if a changed parameter differs from the run's initial model.

        Args:
            tensors: The model.
            initial: The flat weights of round 0, shape (Q,). Only the leader has them.
        """
        if not self._communicator.decide(lambda: bool(self._changed)):
            return
        frozen = self._changed.keys() & unsent_differences(tensors, self._layout)
        lost = self._communicator.decide(lambda: sorted(frozen | self._overwritten_by(initial)))
        if lost:
            problem = (
                f"the script has changed {lost[0]!r} between comlad.join and its loop, so the "
                "run's model would lack these weights"
            )
            fix = "load them before comlad.join, or add a private tensor to keep_local"
            raise ConfigError(f"{problem}; {fix}", key="model", code="conflict")

    def _overwritten_by(self, initial: Array) -> set[str]:
        return {
            name
            for name, values in views(self._layout.parameters, initial)
            if name in self._changed
            and not equal_up_to_rounding(self._changed[name], _sample(values))
        }


def _sample_parameters(tensors: ModelTensors) -> dict[str, Array]:
    ignored = tensors.local | tensors.buffers  # a trial forward pass changes buffers
    return {
        name: _sample(full_value(tensor))
        for name, tensor in tensors.by_name.items()
        if name not in ignored and (not is_torch(tensor) or is_storable(tensor))
    }


def _sample(tensor: Any) -> Array:
    """Copy evenly spaced values. An odd stride visits all columns of most shapes."""
    stride = (prod(tensor.shape) // _SAMPLED_VALUES) | 1
    return to_numpy(tensor.reshape(-1)[::stride]).copy()
