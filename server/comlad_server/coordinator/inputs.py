"""The inputs that a driver passes to the coordinator; `outputs.py` has the answers.

An input states a fact and never a decision: a process has joined, or time has passed.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from comlad.errors import ErrorCode
from comlad_server.coordinator._membership import Membership

# A device process is identified by the ids of its devices, which share one stream.
Process = tuple[int, ...]


# Inputs from the connections.


@dataclass(frozen=True, slots=True)
class DevicesJoined:
    """A process has opened a stream, which replaces any earlier stream of its devices.

    Attributes:
        is_returning: The process has proven that it received these devices' last `Round` message.
        wants_model: The process asks for the final model.
    """

    process: Process
    is_returning: bool = False
    wants_model: bool = False


@dataclass(frozen=True, slots=True)
class DevicesReady:
    """Processes have finished their setup, and can be sent rounds.

    `resumes` is the transfer that a process wants to continue after an `OfferResume`.
    """

    processes: Sequence[Process]
    resumes: Literal["download", "reply"] | None = None


@dataclass(frozen=True, slots=True)
class DevicesDisconnected:
    """The connection of a process has broken. The process may return and continue its round."""

    process: Process


@dataclass(frozen=True, slots=True)
class Dismissed:
    """The server has ended the stream of these devices, and gives up their replies."""

    devices: Collection[int]


@dataclass(frozen=True, slots=True)
class Active:
    """Devices have shown a sign of life: they transfer data, or claim to be computing."""

    devices: Collection[int]


@dataclass(frozen=True, slots=True)
class Declined:
    """Devices have announced that they send no update in the open round."""

    devices: Collection[int]


@dataclass(frozen=True, slots=True)
class ReplyEnded:
    """Processes have sent the last message of their reply, which may be empty or too late.

    The driver must first pass `ReplyAccepted` or `ReplyRejected` for the updates in the reply.

    Attributes:
        has_parts: The message was not empty, so a further one may follow even if it was refused.
    """

    processes: Sequence[Process]
    has_parts: bool = False


@dataclass(frozen=True, slots=True)
class Confirmed:
    """A process has confirmed that it has the final model."""

    process: Process


# Inputs from the validation of replies.


@dataclass(frozen=True, slots=True)
class ReplyAccepted:
    """The updates of these devices are valid."""

    devices: Collection[int]


@dataclass(frozen=True, slots=True)
class ReplyRejected:
    """A device has sent an invalid update, which proves that it is faulty."""

    device: int
    reason: str
    code: ErrorCode = "invalid-value"


@dataclass(frozen=True, slots=True)
class Shortened:
    """A device claims that its time budget allowed only this number of local steps."""

    device: int
    steps: int


@dataclass(frozen=True, slots=True)
class Recovered:
    """A device has fetched its lost estimator state from the server."""

    device: int


@dataclass(frozen=True, slots=True)
class Claimed:
    """The numbers of training samples that devices claim, by id.

    A claim replaces the device's earlier one, unless the open round has already accepted an update
    of the device. That update was computed on the earlier samples.
    """

    samples: Mapping[int, int]


# Inputs from audits, certificates and replays.


@dataclass(frozen=True, slots=True)
class Excluded:
    """A device counts as faulty in the open round, even if its update was already accepted."""

    device: int
    reason: str


@dataclass(frozen=True, slots=True)
class Banned:
    """A device is excluded for the rest of the run, including the open round.

    While the ban is provisional, the device may stay connected, so that it can return if it is
    `Cleared`. A second fact makes the ban final.
    """

    device: int
    reason: str
    first_round: int
    is_provisional: bool = False


@dataclass(frozen=True, slots=True)
class Cleared:
    """A device's ban is lifted from the next round on."""

    device: int


@dataclass(frozen=True, slots=True)
class RollbackPending:
    """States whether a rollback may discard the model of the open round."""

    is_pending: bool


@dataclass(frozen=True, slots=True)
class CertificateRevoked:
    """A device is excluded from the next round on, until it joins with a valid certificate."""

    device: int
    reason: str


@dataclass(frozen=True, slots=True)
class MembershipChanged:
    """The next round of a replay has this membership. It may have fewer ids than the experiment."""

    membership: Membership


# Inputs from the driver's loop.


@dataclass(frozen=True, slots=True)
class Planned:
    """The plan of the open round is complete, and can be sent."""


@dataclass(frozen=True, slots=True)
class Published:
    """The last round is over, and the final model is offered to the devices that want it.

    With `needs_reports`, the run's only result is the devices' evaluation of that model.
    """

    needs_reports: bool = False


@dataclass(frozen=True, slots=True)
class Tick:
    """The driver is free to open or close a round. No other fact leads to these decisions."""


Input = (
    DevicesJoined
    | DevicesReady
    | DevicesDisconnected
    | Dismissed
    | Active
    | Declined
    | ReplyEnded
    | Confirmed
    | ReplyAccepted
    | ReplyRejected
    | Shortened
    | Recovered
    | Claimed
    | Excluded
    | Banned
    | Cleared
    | RollbackPending
    | CertificateRevoked
    | MembershipChanged
    | Planned
    | Published
    | Tick
)
