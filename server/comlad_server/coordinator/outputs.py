"""The actions that the coordinator returns to its driver.

An action is something that only the driver can do, such as sending or logging.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from comlad.errors import RoundError
from comlad_server.coordinator.inputs import Process

# Actions on the connections.


@dataclass(frozen=True, slots=True)
class Send:
    """Send the open round to these processes."""

    processes: Sequence[Process]


@dataclass(frozen=True, slots=True)
class OfferResume:
    """Tell a process that has just joined that it may continue its interrupted round."""

    process: Process


@dataclass(frozen=True, slots=True)
class Resume:
    """Continue the transfer that a process has asked for in `DevicesReady`."""

    process: Process


@dataclass(frozen=True, slots=True)
class Abandon:
    """Discard the incomplete transfers of a process."""

    process: Process


# Decisions, which only a `Tick` returns.


@dataclass(frozen=True, slots=True)
class MayOpen:
    """Call `Coordinator.open`."""


@dataclass(frozen=True, slots=True)
class MayClose:
    """Call `Coordinator.close`."""


@dataclass(frozen=True, slots=True)
class MayFinish:
    """Stop waiting for devices to confirm the final model."""


@dataclass(frozen=True, slots=True)
class Stop:
    """End the run. The open round is lost, and all earlier rounds are kept."""

    error: RoundError


# Notices for the log. The server reports each as the event of the same name.


@dataclass(frozen=True, slots=True)
class DevicesAwaited:
    """The run cannot start or continue until more of these devices connect."""

    devices: list[int]
    advice: str = ""


@dataclass(frozen=True, slots=True)
class RoundStillOpen:
    """A round has been open for `seconds`, and these devices have not replied."""

    round: int
    devices: list[int]
    seconds: float


@dataclass(frozen=True, slots=True)
class DeadlineMissed:
    """These devices have missed the deadline or fallen silent, `waited_s` after the broadcast."""

    round: int
    devices: list[int]
    waited_s: float


@dataclass(frozen=True, slots=True)
class RoundExtended:
    """A round has too few replies at its deadline, and stays open for the missing `devices`."""

    round: int
    devices: list[int]
    reason: str
    extensions_left: int  # the number of further such notices before the round is given up
    may_be_skipped: bool  # whether the round is then skipped; otherwise the run stops


@dataclass(frozen=True, slots=True)
class RoundPaused:
    """A round has had too few replies for `seconds`, and waits for `devices` without limit."""

    round: int
    devices: list[int]
    reason: str
    seconds: float


@dataclass(frozen=True, slots=True)
class DelayMeasured:
    """Waiting for these devices has cost `seconds` so far, and the others needed `others_s`."""

    devices: list[int]
    seconds: float
    others_s: float


@dataclass(frozen=True, slots=True)
class FinalModelPending:
    """The run waits for these devices to confirm the final model."""

    devices: list[int]


Notice = (
    DevicesAwaited
    | RoundStillOpen
    | DeadlineMissed
    | RoundExtended
    | RoundPaused
    | DelayMeasured
    | FinalModelPending
)
Decision = MayOpen | MayClose | MayFinish | Stop
Action = Send | OfferResume | Resume | Abandon | Decision | Notice
