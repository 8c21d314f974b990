"""Warn about a training script that runs without an error, but trains the wrong thing.

The guards only read the model. Checks that must perturb it belong to `comlad check`.
"""

import sys
from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np

from comlad.tensors import Array, Layout, is_half_precision, views
from comlad_device.script._site import Site
from comlad_device.script._tensors import ModelTensors, plain_parts

# Frozen tensors are summed in pieces of this many values, which limits the temporary memory.
_PIECE_VALUES = 2**22
_INTEGER_TYPES = {1: "int8", 2: "int16", 4: "int32", 8: "int64"}  # by their size in bytes
# Rounding is measured on at most about this many values of each tensor.
_SAMPLED_VALUES = 2**20
# Fewer changed values than this do not show why the other values of a tensor are unchanged.
_MIN_CHANGED_VALUES = 4
_AUTOCAST_HINT = "keep the trainable parameters in float32, and compute under torch.autocast"


class _Fingerprint(NamedTuple):
    dtype: str
    sums: list[int]


class Guards:
    """Watches the rounds of one script. All ranks of a site must call its methods.

    Attributes:
        changed_frozen: The names of the frozen tensors that have changed since the first round.
    """

    def __init__(self, site: Site, layout: Layout) -> None:
        self._site = site
        self._layout = layout
        self._fingerprints: dict[str, _Fingerprint] | None = None
        self._has_checked_rounding = False
        self.changed_frozen: list[str] = []

    def begin_round(self, tensors: ModelTensors) -> None:
        """Remember the frozen tensors, if this is the script's first round."""
        if self._fingerprints is None:
            self._fingerprints = self._frozen_fingerprints(tensors)

    def warnings(self, tensors: ModelTensors, start: Array, change: Array) -> list[str]:
        """Return the warnings about a finished round; only the leader receives any.

        Args:
            tensors: The trained model.
            start: The flat weights at the start of the round.
            change: `start` minus the trained weights.
        """
        changed = self._find_changed_frozen(tensors)
        if not self._site.is_leader:
            return []

        warnings = list(self._update_warnings(tensors, start, change))
        if changed:
            warnings.append(describe_changed_frozen(changed))
        return warnings

    def _find_changed_frozen(self, tensors: ModelTensors) -> list[str]:
        """The frozen tensors that have changed on any rank, and were not reported earlier."""
        earlier = self._fingerprints or {}
        self._fingerprints = self._frozen_fingerprints(tensors)
        changed_here = []
        for name, current in self._fingerprints.items():
            before = earlier.get(name, current)
            # Trainers cast the model to their precision, which is not a change of its weights.
            if before.dtype == current.dtype and before.sums != current.sums:
                changed_here.append(name)

        changed = sorted(set().union(*self._site.exchange(changed_here)))
        self.changed_frozen += changed
        return changed

    def _frozen_fingerprints(self, tensors: ModelTensors) -> dict[str, _Fingerprint]:
        # A tensor that the server has is overwritten in every round, even if it is frozen here.
        ignored = {*self._layout.parameters, *tensors.local, *self.changed_frozen}
        ignored_ids = {id(tensor) for name, tensor in tensors.by_name.items() if name in ignored}

        fingerprints = {}
        for name, tensor in tensors.by_name.items():
            if name in tensors.frozen and id(tensor) not in ignored_ids:
                ignored_ids.add(id(tensor))  # a tied tensor is reported under its first name
                fingerprints[name] = _fingerprint(tensor)
        return fingerprints

    def _update_warnings(self, tensors: ModelTensors, start: Array, change: Array) -> Iterator[str]:
        shapes = self._layout.parameters
        half_precision = {name for name in shapes if is_half_precision(tensors.by_name[name])}
        if not change.any():
            warning = "no parameter has changed; train the model that you passed to comlad.join"
            if half_precision:
                warning += f". If you did, its 16-bit values lost every step; {_AUTOCAST_HINT}"
            yield warning
            return
        if self._has_checked_rounding or not half_precision:
            return

        # Later rounds are not checked, because a learning rate may decay to zero on purpose.
        self._has_checked_rounding = True
        stuck_count = 0.0
        starts = dict(views(shapes, start))
        for name, tensor_change in views(shapes, change):
            if name in half_precision:
                stuck_count += _count_stuck(starts[name], tensor_change)

        share = stuck_count / (stuck_count + np.count_nonzero(change))
        if share > 0.5:
            yield (
                f"{share:.0%} of the trained values did not move, because the optimizer's steps "
                f"are too small for 16-bit weights; {_AUTOCAST_HINT}"
            )


def describe_changed_frozen(names: list[str]) -> str:
    """The problem and the fix for frozen tensors that have changed."""
    subject = f"the frozen tensor {names[0]!r} has changed, but is"
    if len(names) > 1:
        listed = ", ".join(repr(name) for name in names[:3])
        if len(names) > 3:
            listed += f" and {len(names) - 3} more"
        subject = f"the frozen tensors {listed} have changed, but are"
    return (
        f"{subject} never sent; to share such a tensor, keep requires_grad=True or make it a "
        "buffer; to keep it on this site, add it to keep_local"
    )


def _fingerprint(tensor: Any) -> _Fingerprint:
    """Sum the bit patterns of all values of a PyTorch tensor, on the tensor's own device.

    This reads each value once, as one forward pass does, and copies only the sums to the host.
    PyTorch's version counter would be cheaper, but it misses changes through `tensor.data`.
    """
    torch = sys.modules["torch"]
    sums = []
    for part in plain_parts(tensor):
        bits = part.reshape(-1).view(getattr(torch, _INTEGER_TYPES[part.element_size()]))
        piece_sums = [piece.sum() for piece in bits.split(_PIECE_VALUES)]
        sums += torch.stack(piece_sums).tolist()
    return _Fingerprint(str(tensor.dtype), sums)


def _count_stuck(start: Array, change: Array) -> float:
    """Estimate how many values of a tensor are unchanged because their steps were rounded away.

    The spacing of floats grows with their magnitude, so rounding lets only the small values move.
    Values without a gradient, such as unused rows of an embedding, are as large as the others.
    """
    stride = (start.size // _SAMPLED_VALUES) | 1  # an odd stride visits all columns of most shapes
    magnitudes = np.abs(start.reshape(-1)[::stride])
    has_moved = change.reshape(-1)[::stride] != 0
    if has_moved.all() or np.count_nonzero(has_moved) < _MIN_CHANGED_VALUES:
        return 0

    only_small_values_moved = 2 * magnitudes[has_moved].mean() < magnitudes[~has_moved].mean()
    return float(start.size * np.mean(~has_moved)) if only_small_values_moved else 0
