"""The server optimizer stage: update the model, allocating as few large arrays as possible.

`ServerOptimizer` applies the experiment's [step]. `StreamingOptimizer` is its variant for runs in
which the devices send only one fragment of the model in each round.
"""

from dataclasses import dataclass
from math import inf, isfinite, sqrt
from typing import NamedTuple, cast

import numpy as np

from comlad.algorithms.estimators import Vector
from comlad.algorithms.optimizers import InPlaceStep, Step, StepCapabilities, StepState
from comlad.arrays.blocks import blocks
from comlad.arrays.memory import patched
from comlad.arrays.patches import Patch
from comlad_server.training.stages.aggregator import Skipped
from comlad_server.training.stages.sparse import Columns

# If a sum of float32 squares is below this value, some terms may have underflowed to zero.
_MIN_EXACT_SQUARE = 1e-25


class Stepped(NamedTuple):
    """The result of a server step: the new model x_{t+1}, and the optimizer's new state."""

    model: Vector | Patch  # a patch of x_t if the step was restricted to some columns
    state: StepState
    norm: float  # ‖x_{t+1} − x_t‖₂; infinite if its square overflows


@dataclass(frozen=True, slots=True)
class ServerOptimizer:
    """Applies the [step] of an experiment to an aggregate."""

    step: Step

    @property
    def accepts_columns(self) -> bool:
        """True if a step can skip the coordinates in which the aggregate is zero."""
        return StepCapabilities.of(self.step).skips_zeros

    @property
    def preserves_zeros(self) -> bool:
        """True if a step changes the model only where the aggregate is not zero."""
        return StepCapabilities.of(self.step).preserves_zeros or self.accepts_columns

    def __call__(
        self,
        model: Vector,
        aggregate: Vector,
        columns: Columns | None,
        *,
        round: int,
        state: StepState,
        may_overwrite: bool,
    ) -> Stepped | Skipped:
        """Compute the next model. The given `model` is not modified.

        Args:
            model: The current model x_t.
            aggregate: The round's aggregate, restricted to `columns` if they are given.
            columns: The only coordinates that change, or None for all.
            round: The round, which determines the learning rate.
            state: The optimizer's state after the previous step.
            may_overwrite: If true, the result may reuse the memory of `aggregate`.

        Returns:
            The step, or `Skipped` if the new model or the new state would not be finite.
        """
        step = self.step
        old_values = model if columns is None else model[columns]
        rounded = aggregate.astype(model.dtype, copy=False)
        is_copy = aggregate.dtype != model.dtype
        if (may_overwrite or is_copy) and StepCapabilities.of(step).in_place:
            in_place_step = cast("InPlaceStep", step)
            new_values, new_state = in_place_step(old_values, rounded, round, state, out=rounded)
        else:
            new_values, new_state = step(old_values, rounded, round, state)
            new_values = new_values.astype(model.dtype, copy=False)

        norm = _distance(old_values, new_values)
        # A finite norm implies a finite model, which saves a scan.
        is_model_finite = isfinite(norm) or is_finite(new_values)
        is_state_finite = all(is_finite(array) for array in new_state.values())
        if not (is_model_finite and is_state_finite):
            return Skipped("the new model or the server optimizer's state would not be finite")

        if columns is None:
            return Stepped(new_values, new_state, norm)
        return Stepped(Patch(model, columns, new_values), new_state, norm)

    def preview(
        self,
        model: Vector,
        aggregate: Vector,
        columns: Columns | None,
        *,
        round: int,
        state: StepState,
    ) -> Vector | None:
        """Compute the model that a step would produce, without modifying any argument.

        Args:
            model: The current model x_t, shape (Q,).
            aggregate: A candidate aggregate, shape (Q,), or the shape of `columns` if given.
            columns: The coordinates of `aggregate`, or None for all.
            round: The round, which determines the learning rate.
            state: The optimizer's state after the previous step.

        Returns:
            The new model, in the shape and type of `model`; None if the step would be skipped.
        """
        if columns is not None and not self.accepts_columns:
            # Momentum moves the other coordinates too.
            dense = np.zeros_like(model)
            dense[columns] = aggregate
            return self.preview(model, dense, None, round=round, state=state)

        stepped = self(model, aggregate, columns, round=round, state=state, may_overwrite=False)
        if isinstance(stepped, Skipped):
            return None
        if isinstance(stepped.model, Patch):  # only the main thread may build a patch of the model
            return patched(model, *stepped.model.changes)
        return stepped.model


@dataclass(frozen=True, slots=True)
class StreamingOptimizer(ServerOptimizer):
    """Applies the step, and advances its state, only in the coordinates that devices have sent."""

    @property
    def accepts_columns(self) -> bool:
        return True

    def __call__(
        self,
        model: Vector,
        aggregate: Vector,
        columns: Columns | None,
        *,
        round: int,
        state: StepState,
        may_overwrite: bool,
    ) -> Stepped | Skipped:
        assert columns is not None  # the compatibility table requires a cyclic mask
        fragment_state = {name: vector[columns] for name, vector in state.items()}
        stepped = ServerOptimizer.__call__(
            self,
            model,
            aggregate,
            columns,
            round=round,
            state=fragment_state,
            may_overwrite=may_overwrite,
        )
        if isinstance(stepped, Skipped):
            return stepped

        new_state = {}
        for name, values in stepped.state.items():
            earlier = state[name] if name in state else np.zeros_like(model)
            new_state[name] = patched(earlier, columns, values)
        return stepped._replace(state=new_state)


def is_finite(array: Vector) -> bool:
    """Return True if an array contains neither infinity nor NaN."""
    # A finite sum of squares proves this quickly. An infinite sum may be only an overflow.
    return isfinite(np.vdot(array, array)) or bool(np.isfinite(array).all())


def _distance(model: Vector, new_model: Vector) -> float:
    """‖new_model − model‖₂, computed in blocks to avoid a temporary array of the model's size."""
    total = 0.0
    for block in blocks(len(model)):
        change = new_model[block] - model[block]
        is_whole_model = len(change) == len(model)
        square = float(np.square(change).sum() if is_whole_model else change @ change)
        if _MIN_EXACT_SQUARE < square < inf:
            total += square
        else:  # float32 squares may have underflowed or overflowed
            total += np.square(change, dtype=np.float64).sum()
    return sqrt(total)
