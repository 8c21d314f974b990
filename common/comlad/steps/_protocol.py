"""The interface of steps."""

from collections.abc import Mapping
from typing import Protocol, Self, runtime_checkable

import numpy as np
from numpy.typing import NDArray

Vector = NDArray[np.float64]

# What a step keeps between rounds, such as a momentum: arrays by name.
StepState = Mapping[str, Vector]


class Step(Protocol):
    """The server's update of the model: a frozen dataclass whose fields are its parameters."""

    def __call__(
        self, model: Vector, aggregate: Vector, round: int, state: StepState
    ) -> tuple[Vector, StepState]:
        """x_{t+1} and the new state, from x_t, the aggregate g_t, t and the state.

        All vectors have shape (Q,) and the model's type: float64, or float32 for a neural network.
        The state is empty before the first step. Model and state must be new arrays: x_t may still
        be on its way to devices, and if x_{t+1} is not finite, the server keeps x_t and the earlier
        state.
        """


@runtime_checkable
class DependsOnRounds(Protocol):
    """A step with a parameter whose default is derived from the number of rounds."""

    def resolved(self, rounds: int) -> Self:
        """The step with that parameter set, for a run of so many rounds."""
