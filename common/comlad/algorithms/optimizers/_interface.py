"""The interface of the server's optimizer step.

In round t, a step computes the next model x_{t+1} from the model x_t and the aggregate g_t of the
devices' vectors. The model has Q parameters.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Protocol, Self, runtime_checkable

from numpy.typing import NDArray

from comlad.plugins.capabilities import Capabilities, need, promise, shortcut

Vector = NDArray[Any]  # with the model's dtype
# The named arrays that a step keeps between rounds, such as its momentum.
StepState = Mapping[str, Vector]


@dataclass(frozen=True, kw_only=True)
class StepCapabilities(Capabilities):
    """The declaration of a `Step`.

    Attributes:
        preserves_zeros: x_{t+1} equals x_t in every coordinate in which g_t is zero. With a shared
            mask, the downlink then needs no indices. The step's state may change anywhere.
        skips_zeros: In addition, the step has no state, and zeros do not affect other coordinates,
            so it may receive only the coordinates in which g_t is not zero.
        in_place: `__call__` accepts an array `out` for x_{t+1}, which may be the aggregate itself.
        like_sgd: `learning_rate` and `momentum` mean the same as in SGD. Local steps then take
            their default learning rate from the step, and implausible values get a warning.
        normalizes: The size of a step does not grow with g_t, as in Adam. The default defense then
            uses a worker momentum of 0.5.
        steps_fragments: The step receives the model, the aggregate and its state only in the
            coordinates of the round's cyclic mask. All other coordinates stay unchanged.
        tolerates_rounding: A tiny change of g_t changes x_{t+1} only slightly, so audits may grant
            devices a tolerance for rounding errors.
    """

    preserves_zeros: bool = shortcut(bypasses=["__call__"])
    skips_zeros: bool = promise()
    in_place: bool = promise()
    like_sgd: bool = need(requires=["learning_rate", "momentum"])
    normalizes: bool = shortcut(bypasses=["__call__"])
    steps_fragments: bool = need()
    tolerates_rounding: bool = promise()


class Step(Protocol):
    """The server's update of the model: a frozen dataclass whose fields are its parameters."""

    def __call__(
        self, model: Vector, aggregate: Vector, round: int, state: StepState
    ) -> tuple[Vector, StepState]:
        """Take one step, without modifying any of the arguments.

        The results must be new arrays, for two reasons. The server may still be sending x_t to
        devices, and it keeps x_t and the old state if x_{t+1} is not finite.

        Args:
            model: x_t, shape (Q,).
            aggregate: g_t, shape (Q,), with the dtype of the model.
            round: t, counted from 0.
            state: The state that the previous step returned; empty before the first step.

        Returns:
            The model x_{t+1}, with the shape and dtype of x_t, and the new state.
        """


class InPlaceStep(Protocol):
    """A step that declares `in_place`."""

    def __call__(
        self, model: Vector, aggregate: Vector, round: int, state: StepState, *, out: Vector
    ) -> tuple[Vector, StepState]:
        """Take a step like `Step`, but write x_{t+1} into `out`."""


@runtime_checkable
class DependsOnRounds(Protocol):
    """A step with a parameter whose default is derived from the number of rounds."""

    def resolved(self, rounds: int) -> Self:
        """Return a copy of the step with that default filled in for a run of `rounds` rounds."""
