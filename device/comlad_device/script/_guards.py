"""Detect a training script that runs without an error, but trains the wrong thing.

The guards only read the model. Checks that must perturb it belong to `comlad check`.
"""

from contextlib import ExitStack
from functools import partial
from typing import Any, NamedTuple, NoReturn

import numpy as np

from comlad.arrays.blocks import blocks
from comlad.arrays.tensors import Array, Layout, is_half_precision, views
from comlad.errors import ConfigError, Notice, join_names
from comlad_device.script._communicator import Communicator
from comlad_device.script.model.frozen_copies import modules_of_frozen_copy
from comlad_device.script.model.tensors import ModelTensors, bit_patterns
from comlad_device.script.model.unsent import unsent_differences

# Rounding is measured on at most about this many values of each tensor.
_SAMPLED_VALUES = 2**16
# Fewer changed values than this do not show why the other values of a tensor are unchanged.
_MIN_CHANGED_VALUES = 4


class Fingerprint(NamedTuple):
    """A short summary of a tensor that changes if its values do."""

    dtype: str
    sums: list[int]


class Guards:
    """Watches the rounds of one script. All of its ranks must call its methods."""

    def __init__(self, communicator: Communicator, layout: Layout) -> None:
        self._communicator = communicator
        self._layout = layout
        self._fingerprints: dict[str, Fingerprint] | None = None
        self._has_checked_rounding = False
        self._has_warned_of_no_change = False
        self._magnitudes: dict[str, Array] = {}  # a sample of each 16-bit tensor's start values
        self._changed_frozen: list[str] = []

    def require_initial_model(self, tensors: ModelTensors, hooks: ExitStack) -> set[str]:
        """Raise ConfigError if a tensor that is never sent differs from the initial model's.

        A frozen copy of a trainable tensor may differ, so the error is raised when it is called.

        Args:
            tensors: The model as it was passed to `comlad.join`.
            hooks: Removes the forward hooks of these copies.

        Returns:
            The names of the copies that differ.
        """
        differences = unsent_differences(tensors, self._layout)
        refused = []
        for name, difference in differences.items():
            modules = modules_of_frozen_copy(tensors, name)
            for module in modules:
                hook = partial(_refuse_difference, name, difference)  # unlike a closure, it pickles
                hooks.enter_context(module.register_forward_pre_hook(hook))
            if not modules:
                refused.append((name, difference))

        if first := max(self._communicator.exchange(refused[:1])):
            _refuse_difference(*first[0])
        return set(differences)

    def begin_round(self, tensors: ModelTensors, start: Array) -> None:
        """Remember what the warnings need of the model, whose flat weights are `start`."""
        if self._fingerprints is None:
            self._fingerprints = self._frozen_fingerprints(tensors)
        if self._communicator.is_leader and not self._has_checked_rounding:
            self._magnitudes = {
                name: np.abs(_sample(values))
                for name, values in views(self._layout.parameters, start)
                if is_half_precision(tensors.by_name[name])
            }

    def frozen_warning(self, tensors: ModelTensors) -> Notice | None:
        """Name the frozen tensors that have changed on any rank, and were not named earlier."""
        earlier = self._fingerprints or {}
        self._fingerprints = self._frozen_fingerprints(tensors)
        changed_here = []
        for name, current in self._fingerprints.items():
            before = earlier.get(name, current)
            # Trainers cast the model to their precision, which is not a change of its weights.
            if before.dtype == current.dtype and before.sums != current.sums:
                changed_here.append(name)

        changed = sorted(set().union(*self._communicator.exchange(changed_here)))
        self._changed_frozen += changed
        return _describe_changed_frozen(changed) if changed else None

    def require_initial_frozen_values(self, tensors: ModelTensors) -> None:
        """Raise ConfigError if the script has changed a frozen tensor by more than rounding.

        The model files would contain its initial value, and a restart would reset it.
        """
        if not self._changed_frozen:
            return
        differences = unsent_differences(tensors, self._layout)
        by_rank = self._communicator.exchange(differences.keys() & self._changed_frozen)
        if stale := sorted(set().union(*by_rank)):
            raise ConfigError(_describe_changed_frozen(stale).text, key="model", code="conflict")

    def _frozen_fingerprints(self, tensors: ModelTensors) -> dict[str, Fingerprint]:
        # A tensor that the server has is overwritten in every round, even if it is frozen here.
        ignored = {*self._layout.parameters, *tensors.local, *self._changed_frozen}
        ignored_ids = {id(tensor) for name, tensor in tensors.by_name.items() if name in ignored}

        fingerprints = {}
        for name, tensor in tensors.by_name.items():
            if name in tensors.frozen and id(tensor) not in ignored_ids:
                ignored_ids.add(id(tensor))  # a tied tensor is reported under its first name
                fingerprints[name] = fingerprint(tensor)
        return fingerprints

    def update_warning(self, tensors: ModelTensors, change: Array) -> Notice | None:
        """Warn once if all or most values have not moved. Only the leader can tell.

        Args:
            tensors: The trained model.
            change: The flat weights at the start of the round minus the trained weights.
        """
        if not self._communicator.is_leader:
            return None

        if not any(change[block].any() for block in blocks(len(change))):
            if self._has_warned_of_no_change:
                return None
            self._has_warned_of_no_change = True
            return _describe_unchanged("no parameter has changed (repeats are not logged)")
        if self._has_checked_rounding or not self._magnitudes:
            return None

        # Later rounds are not checked, because a learning rate may decay to zero on purpose.
        self._has_checked_rounding = True
        stuck_count = 0.0
        for name, tensor_change in views(self._layout.parameters, change):
            if name in self._magnitudes:
                stuck_count += _count_stuck(self._magnitudes.pop(name), tensor_change)

        share = stuck_count / (stuck_count + np.count_nonzero(change))
        if share <= 0.5:
            return None
        return _describe_unchanged(
            f"{share:.0%} of the trained values did not move, because the optimizer's steps are "
            "too small for 16-bit weights"
        )


def _describe_unchanged(problem: str) -> Notice:
    """Describe a round that has left weights where they were.

    Warns:
        weights-unchanged: No parameter has changed during a round, or most steps were too small for
            16-bit weights.
            Fix: Check that the device has training data. Train the model that you passed to
            `comlad.join`, and keep its trainable parameters in float32.
    """
    return Notice(
        "weights-unchanged",
        f"{problem}; check that this device has training data, that the script trains the model "
        "that it passed to comlad.join, and that the trainable parameters are float32 "
        "(torch.autocast can still compute in 16 bits)",
    )


def _refuse_difference(name: str, difference: str, *_hook_arguments: object) -> NoReturn:
    message = (
        f"the frozen tensors differ from the initial model's: {name!r} {difference}; load the same "
        "pretrained weights, or call torch.manual_seed(0) before you build the model, on every "
        "device and for any problem.initial file. If the tensor is private, add it to keep_local"
    )
    raise ConfigError(message, key="model", code="mismatch")


def _describe_changed_frozen(names: list[str]) -> Notice:
    """Name the frozen tensors that have changed.

    Warns:
        frozen-tensors-changed: The script has changed a frozen tensor, which is never sent. A
            change by more than rounding ends the script.
            Fix: To share it, keep `requires_grad=True` or make it a buffer. Otherwise, add it to
            `keep_local`.
    """
    listed = join_names([repr(name) for name in names], max_count=3)
    return Notice(
        "frozen-tensors-changed",
        f"the script has changed {listed}, but frozen tensors are never sent; to share such a "
        "tensor, keep requires_grad=True or make it a buffer; to keep it on this site, add it to "
        "keep_local",
    )


def fingerprint(tensor: Any) -> Fingerprint:
    """Sum the bit patterns of all values of a PyTorch tensor, on the tensor's own device.

    This reads each value once, as one forward pass does, and copies only the sums to the host.
    PyTorch's version counter would be cheaper, but it misses changes through `tensor.data`.
    """
    sums = [piece.sum() for piece in bit_patterns(tensor)]
    return Fingerprint(str(tensor.dtype), [int(piece_sum) for piece_sum in sums])


def _sample(values: Array) -> Array:
    """Select evenly spaced values of a tensor."""
    stride = (values.size // _SAMPLED_VALUES) | 1  # an odd one visits all columns of most shapes
    return values.reshape(-1)[::stride]


def _count_stuck(magnitudes: Array, change: Array) -> float:
    """Estimate how many values of a tensor are unchanged because their steps were rounded away.

    The spacing of floats grows with their magnitude, so rounding lets only the small values move.
    Values without a gradient, such as unused rows of an embedding, are as large as the others.
    `magnitudes` belong to the `_sample` of the tensor's values before the change.
    """
    has_moved = _sample(change) != 0
    if has_moved.all() or np.count_nonzero(has_moved) < _MIN_CHANGED_VALUES:
        return 0

    only_small_values_moved = 2 * magnitudes[has_moved].mean() < magnitudes[~has_moved].mean()
    return float(change.size * np.mean(~has_moved)) if only_small_values_moved else 0
