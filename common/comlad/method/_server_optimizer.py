"""The server optimizer stage: update the model, allocating as few large arrays as possible."""

from dataclasses import dataclass
from math import inf, isfinite, sqrt
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from comlad.estimators import Vector
from comlad.method._aggregator import Skipped
from comlad.process.memory import patched
from comlad.steps import Adam, Sgd, Step, StepState, blocks


class Stepped(NamedTuple):
    """x_{t+1} and the optimizer's new state."""

    model: Vector
    state: StepState
    norm: float  # ‖x_{t+1} − x_t‖₂; infinite if its square overflows
    changed: NDArray[Any] | None  # the ascending coordinates that differ; None after a dense step


@dataclass(frozen=True, slots=True)
class ServerOptimizer:
    """Applies the [step] of an experiment to an aggregate."""

    step: Step

    @property
    def is_plain(self) -> bool:
        """True if a step changes the model only where the aggregate is not zero."""
        return type(self.step) is Sgd and self.step.is_plain

    def __call__(
        self,
        model: Vector,
        aggregate: Vector,
        columns: NDArray[Any] | None,
        *,
        round: int,
        state: StepState,
        may_overwrite: bool,
    ) -> Stepped | Skipped:
        """Compute x_{t+1}; the round is skipped if it or the new state is not finite.

        `aggregate` is g_t in `columns`, the only coordinates that change (None for all). With
        `may_overwrite`, x_{t+1} may reuse its memory. The model is not modified.
        """
        step = self.step
        old = model if columns is None else model[columns]
        rounded = aggregate.astype(model.dtype, copy=False)
        may_overwrite |= rounded is not aggregate
        if may_overwrite and (type(step) is Sgd or type(step) is Adam):
            new, state = step(old, rounded, round, state, out=rounded)
        else:
            new, state = step(old, rounded, round, state)
            new = new.astype(model.dtype, copy=False)
        norm = _distance(old, new)
        # A finite norm implies a finite model.
        if not all(map(is_finite, state.values() if isfinite(norm) else [new, *state.values()])):
            return Skipped("the new model or the server optimizer's state would not be finite")
        if columns is None:
            return Stepped(new, state, norm, None)
        return Stepped(patched(model, columns, new), state, norm, columns[new != old])


def is_finite(array: Vector) -> bool:
    # A finite sum of squares settles it quickly, but the sum may overflow.
    return isfinite(np.vdot(array, array)) or bool(np.isfinite(array).all())


def _distance(model: Vector, new_model: Vector) -> float:
    total = 0.0
    for block in blocks(len(model)):
        change = new_model[block] - model[block]
        square = float(change @ change if len(change) < len(model) else np.square(change).sum())
        # Squares of float32 values may underflow or overflow.
        total += square if 1e-25 < square < inf else np.square(change, dtype=np.float64).sum()
    return sqrt(total)
