"""The server's step from an aggregate, with as few arrays of the model's size as possible."""

from math import inf, isfinite, sqrt
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from comlad.engine._plan import ServerState
from comlad.errors import ConfigError
from comlad.experiment import Prepared
from comlad.process.memory import Patch, recycled
from comlad.steps import Adam, Sgd, StepState, blocks

_Vector = NDArray[Any]


def empty_aggregate(prepared: Prepared) -> _Vector:
    """A vector for the aggregate, shape (Q,); of the model's type unless later rounds use it."""
    dtype = np.float64 if prepared.keeps_aggregate else prepared.objective.dtype
    return recycled(prepared.width, dtype)


class Stepped(NamedTuple):
    """The result of the server's step.

    Args:
        model: x_{t+1}.
        state: The step's new state.
        norm: ‖x_{t+1} − x_t‖₂; infinite if its square overflows.
        changed: The coordinates in which the two differ, ascending; None after a step in all.
    """

    model: _Vector
    state: StepState
    norm: float
    changed: _Vector | None


def take_step(
    prepared: Prepared,
    state: ServerState,
    aggregate: _Vector,
    columns: _Vector | None,
    *,
    is_spare: bool,
    patch: Patch,
) -> Stepped:
    """Make x_{t+1} of x_t and the aggregate.

    Args:
        prepared: The experiment.
        state: The server's state before the round.
        aggregate: g_t in these columns.
        columns: The only coordinates that the step changes; None: all.
        is_spare: Whether x_{t+1} may be written over the aggregate.
        patch: Writes the new values of these columns.

    Raises:
        ConfigError: The model or the step's state would not be finite; x_t is unchanged.
    """
    step, dtype = prepared.experiment.step, state.model.dtype
    old = state.model if columns is None else state.model[columns]
    rounded = aggregate.astype(dtype, copy=False)
    if (type(step) is Sgd or type(step) is Adam) and (is_spare or rounded is not aggregate):
        new, step_state = step(old, rounded, state.round, state.step_state, out=rounded)
    else:
        new, step_state = step(old, rounded, state.round, state.step_state)
        new = new.astype(dtype, copy=False)
    norm = _distance(old, new)
    # A finite norm implies a finite model.
    unchecked = [*step_state.values()] if isfinite(norm) else [new, *step_state.values()]
    if not all(map(is_finite, unchecked)):
        raise ConfigError("the new model or the step's state would not be finite")
    if columns is None:
        return Stepped(new, step_state, norm, None)
    return Stepped(patch(state.model, columns, new), step_state, norm, columns[new != old])


def is_finite(array: _Vector) -> bool:
    """Check that all numbers are finite."""
    # A sum of squares is finite only if all numbers are; but it may overflow.
    return isfinite(np.vdot(array, array)) or bool(np.isfinite(array).all())


def _distance(model: _Vector, new_model: _Vector) -> float:
    total = 0.0
    for block in blocks(len(model)):
        change = new_model[block] - model[block]
        square = float(change @ change if len(change) < len(model) else np.square(change).sum())
        # The squares of float32 numbers may leave its range.
        total += square if 1e-25 < square < inf else np.square(change, dtype=np.float64).sum()
    return sqrt(total)
