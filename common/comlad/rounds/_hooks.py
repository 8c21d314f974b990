"""Hooks: features that observe rounds, such as audits, without being a stage of the method."""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from numpy.typing import NDArray

from comlad.compression import Buffer
from comlad.coordinator import Cohort
from comlad.estimators import Vector
from comlad.rounds._plan import Plans, RoundPlan, ServerState


class HookState(NamedTuple):
    """A hook's state in a snapshot: JSON-serializable values, and arrays by name."""

    values: Mapping[str, Any]
    arrays: Mapping[str, NDArray[Any]]


class RoundHook:
    """Observes the rounds on the server. Each round calls the methods in the order listed here.

    `record` and `state` may be called after the next round has opened, but before it closes.
    """

    name = ""  # in snapshots
    rounds = 0  # the run is extended to at least this number of rounds

    def opened(
        self, plan: RoundPlan, state: ServerState, cohort: Cohort, earlier_plans: Plans
    ) -> RoundPlan:
        """Start observing a round, and return the plan to broadcast.

        `earlier_plans` are those of the rounds in `cohort.earlier_rounds`.
        """
        return plan

    def received(self, device: int, values: Buffer, indices: bytes) -> bytes:
        """See a reply before it is decoded, and return its index bytes without the hook's trailer.

        Raise MessageError to reject the reply.
        """
        return indices

    def closing(self) -> bool:
        """Prepare for the round to close. Return True to have distances measured."""
        return False

    def revised(self, state: ServerState, initial_model: Callable[[], Vector]) -> ServerState:
        """Return the state from which the run continues, which is normally the given one."""
        return state

    def closed(self, state: ServerState, distances: Mapping[int, float]) -> None:
        """See the server's state after the round's step, before any revision."""

    def record(self) -> Mapping[str, Any]:
        """The fields that the hook adds to the `Participation` of the last closed round."""
        return {}

    def state(self) -> HookState:
        """The state from which the hook can resume after the last closed round."""
        return HookState({}, {})
