"""Find the weights that a script's data has not used in a round, and remove their change.

`comlad.rounds.stages.signs` explains why. A weight is *unused* if its gradient is zero in every
step of a PyTorch optimizer. The gradient is the one that the optimizer receives, so the result
reveals nothing that the noise of private training hides.

An L2 penalty gives an unused weight a gradient, which is a multiple of the weight. A whole row or
column of such gradients is therefore unused too. Without a PyTorch optimizer, only the round's
change is known, and the same test finds the rows and columns that have merely shrunk. Training can
shrink a whole tensor too, so that test applies only to a matrix in which other values were trained.
"""

import sys
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.arrays.tensors import Array, Shapes, is_half_precision, to_numpy, views
from comlad_device.script.model.sharded import full_value, is_sharded, local_shard
from comlad_device.script.model.tensors import ModelTensors

# In a shorter row, the values could be proportional to the weights by chance.
_MIN_ROW_LENGTH = 4
# The relative rounding errors of a penalty's gradient, also after gradient accumulation.
_GRADIENT_TOLERANCE = 1e-4
_HALF_GRADIENT_TOLERANCE = 0.03
# One step of weight decay changes only the last few bits of a weight, so its error is much larger.
_CHANGE_TOLERANCE = 0.1
# A row that loses a larger fraction in one round is being trained.
_MAX_DECAY = 0.05
# Rounding dominates a smaller relative decay, so only the sign of the change is reliable.
_ROUNDED_DECAY = 1e-4


class UnusedWeights:
    """Collects the gradients of one round. All ranks must call its methods."""

    def __init__(self) -> None:
        # By tensor name: 1 for each used weight, sharded like the gradient. None if all are used.
        self._used: dict[str, Any] = {}

    def observe(self, name: str, parameter: Any) -> None:
        """Record the gradient of a PyTorch parameter, just before an optimizer's step."""
        torch = sys.modules["torch"]
        gradient = parameter.grad.detach()
        if gradient.is_sparse:
            gradient = gradient.to_dense()
        if name not in self._used:
            self._used[name] = torch.zeros_like(gradient, dtype=torch.uint8)
        used = self._used[name]
        if used is None:
            return

        values = local_shard(gradient)
        weights = local_shard(parameter).detach()
        tolerance = _HALF_GRADIENT_TOLERANCE if is_half_precision(values) else _GRADIENT_TOLERANCE
        is_used = values != 0
        is_penalty = _proportional_weights(values, weights, tolerance, max_factor=np.inf)
        if is_penalty is not None:
            is_used &= torch.from_numpy(~is_penalty).to(is_used.device)
        local_shard(used).bitwise_or_(is_used)

        # Most tensors need no further work. The ranks must agree on the shards that they gather.
        if not is_sharded(used) and used.all():
            self._used[name] = None

    def remove_from(self, change: Array, shapes: Shapes, tensors: ModelTensors) -> set[str]:
        """Set the change of the unused weights to zero, and return the tensors that this altered.

        Args:
            change: The flat weights at the start of the round minus the trained weights. It is
                empty on all ranks but the leader.
            shapes: The shape of each tensor by name, in the order of `change`.
            tensors: The trained model.
        """
        changes = dict(views(shapes, change)) if len(change) else {}
        altered = set()
        for name in shapes:
            used = full_value(self._used.get(name))
            if name not in changes or not changes[name].any():
                continue

            tensor = tensors.by_name[name]
            is_unused = None
            if used is not None:
                is_unused = to_numpy(used) == 0
            elif name not in self._used and not is_sharded(tensor):
                is_unused = _decayed_weights(changes[name], to_numpy(tensor))
            if is_unused is not None and changes[name][is_unused].any():
                changes[name][is_unused] = 0
                altered.add(name)
        return altered


def _decayed_weights(change: Array, weights: Array) -> NDArray[np.bool_] | None:
    """Mark the rows and columns that have only shrunk; None if that would leave no change."""
    is_decayed = _proportional_weights(
        change, weights, _CHANGE_TOLERANCE, max_factor=_MAX_DECAY, rounded_factor=_ROUNDED_DECAY
    )
    if is_decayed is None or not change[~is_decayed].any():
        return None
    return is_decayed


def _proportional_weights(
    values: Any, weights: Any, tolerance: float, *, max_factor: float, rounded_factor: float = 0
) -> NDArray[np.bool_] | None:
    """Mark the rows and columns in which `values` is a positive multiple of `weights`.

    Both are arrays or tensors of the same shape. The rows lie along the first axis, and a vector
    is one row. The result has that shape too, or is None if nothing is marked. A row also passes if
    each value is a different multiple, from 0 to `rounded_factor`.
    """
    shape = tuple(weights.shape)
    if 0 in shape:
        return None
    row_count = shape[0] if len(shape) > 1 else 1
    values = values.reshape(row_count, -1)
    weights = weights.reshape(row_count, -1)

    rows = _proportional_rows(values, weights, tolerance, max_factor, rounded_factor)
    columns = _proportional_rows(values.T, weights.T, tolerance, max_factor, rounded_factor)
    # If all weights are equal, as after a constant initialization, symmetry explains the result.
    if not (rows.any() or columns.any()) or weights.min() == weights.max():
        return None
    return np.logical_or.outer(rows, columns).reshape(shape)


def _proportional_rows(
    values: Any, weights: Any, tolerance: float, max_factor: float, rounded_factor: float
) -> NDArray[np.bool_]:
    """Test each row of two matrices. Most rows fail on their first values, and are never copied."""

    @np.errstate(all="ignore")  # a row of zeros has the factor NaN, and fails
    def test(*index: Any) -> NDArray[np.bool_]:
        left = to_numpy(values[index]).astype(np.float64)
        right = to_numpy(weights[index]).astype(np.float64)
        factors = np.sum(left * right, axis=1) / np.sum(right * right, axis=1)
        expected = factors[:, np.newaxis] * right
        matches = np.all(np.abs(left - expected) <= tolerance * np.abs(expected), axis=1)
        is_multiple = matches & (factors > 0) & (factors <= max_factor)
        if not rounded_factor:
            return np.asarray(is_multiple)

        is_slight = (left * right >= 0) & (np.abs(left) <= rounded_factor * np.abs(right))
        return np.asarray(is_multiple | is_slight.all(axis=1))

    if weights.shape[1] < _MIN_ROW_LENGTH:
        return np.zeros(len(weights), bool)
    is_proportional = test(slice(None), slice(_MIN_ROW_LENGTH))
    candidates = np.flatnonzero(is_proportional)
    if len(candidates):
        is_proportional[candidates] = test(candidates)
    return is_proportional
