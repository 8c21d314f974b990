"""The interface of the server's optimizer step."""

from collections.abc import Iterator, Mapping
from typing import Any, Protocol, Self, runtime_checkable

from numpy.typing import NDArray

Vector = NDArray[Any]  # with the model's dtype
# The named arrays that a step keeps between rounds, such as its momentum.
StepState = Mapping[str, Vector]
# The number of coordinates that a step updates at a time, so that temporaries stay in the cache.
_BLOCK = 2**15


class Step(Protocol):
    """The server's update of the model: a frozen dataclass whose fields are its parameters."""

    def __call__(
        self, model: Vector, aggregate: Vector, round: int, state: StepState
    ) -> tuple[Vector, StepState]:
        """Compute x_{t+1} and the new state from x_t, the aggregate g_t, the round t and the state.

        All vectors have shape (Q,) and the model's dtype. The state is empty before the first step.
        Return new arrays: x_t may still be in transit to devices, and the server keeps x_t and the
        old state if x_{t+1} is not finite.
        """


@runtime_checkable
class DependsOnRounds(Protocol):
    """A step with a parameter whose default is derived from the number of rounds."""

    def resolved(self, rounds: int) -> Self:
        """A copy of the step with that parameter set for a run of this length."""


def blocks(dimension: int) -> Iterator[slice]:
    """Split `dimension` coordinates into consecutive cache-sized slices."""
    return (slice(start, start + _BLOCK) for start in range(0, dimension, _BLOCK))
