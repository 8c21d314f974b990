"""The server's step from an aggregate, with as few arrays of the model's size as possible."""

from math import inf, isfinite, sqrt
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.errors import ConfigError
from comlad.experiment import Prepared
from comlad.memory import patched, recycled
from comlad.rounds._plan import ServerState
from comlad.steps import Adam, Sgd, StepState, blocks

_Vector = NDArray[Any]


def empty_aggregate(prepared: Prepared) -> _Vector:
    """A vector for the aggregate, shape (Q,); of the model's type unless later rounds use it."""
    dtype = np.float64 if prepared.keeps_aggregate else prepared.objective.dtype
    return recycled(prepared.width, dtype)


def take_step(
    prepared: Prepared,
    state: ServerState,
    aggregate: _Vector,
    columns: _Vector | None,
    is_spare: bool,
) -> tuple[_Vector, StepState]:
    """x_{t+1} and the step's new state.

    Args:
        prepared: The experiment.
        state: The server's state before the round.
        aggregate: g_t in these columns.
        columns: The only coordinates that the step changes; None: all.
        is_spare: Whether x_{t+1} may be written over the aggregate.

    Raises:
        ConfigError: They would not be finite.
    """
    step, dtype = prepared.experiment.step, state.model.dtype
    model = state.model if columns is None else state.model[columns]
    rounded = aggregate.astype(dtype, copy=False)
    if (type(step) is Sgd or type(step) is Adam) and (is_spare or rounded is not aggregate):
        model, step_state = step(model, rounded, state.round, state.step_state, out=rounded)
    else:
        model, step_state = step(model, rounded, state.round, state.step_state)
        model = model.astype(dtype, copy=False)
    if not all(map(_is_finite, (model, *step_state.values()))):
        raise ConfigError("the new model or the step's state would not be finite")
    return model if columns is None else patched(state.model, columns, model), step_state


def _is_finite(array: NDArray[np.float64]) -> bool:
    # A sum of squares is finite only if all numbers are; but it may overflow.
    return isfinite(np.vdot(array, array)) or bool(np.isfinite(array).all())


@np.errstate(over="ignore")
def update_norm(model: _Vector, new_model: _Vector, columns: _Vector | None = None) -> float:
    """‖x_{t+1} − x_t‖₂ of models that differ only in `columns`; inf if its square overflows."""
    if columns is not None:
        model, new_model = model[columns], new_model[columns]
    total = 0.0
    for block in blocks(len(model)):
        change = new_model[block] - model[block]
        square = float(change @ change if len(change) < len(model) else np.square(change).sum())
        # The squares of float32 numbers may leave its range.
        total += square if 1e-25 < square < inf else np.square(change, dtype=np.float64).sum()
    return sqrt(total)
