"""The devices of one round, and the state of each device's reply."""

from collections.abc import Iterable, Mapping, Sequence

from comlad.engine._plan import RoundPlan
from comlad.errors import ErrorCode


class Cohort:
    """The devices of one round. Each participant's reply is missing, accepted or rejected.

    Attributes:
        participants: The ascending ids that were drawn; None if all devices participate.
        devices: The ascending ids of all devices that may reply: the participants and `late`.
        late: The round that each device was sent if that is an earlier one, by device id.
        plans: The plans of those earlier rounds, by round.
        sent: The devices that have been sent this round.
        owing: The busy devices.
        arrived: The devices whose reply has arrived in this round, even if it was empty.
        too_late: The round of each reply that had expired when it arrived, by device id.
        cached: The round of each cached update that is recent enough to count, by device id.
        distrusted: The devices whose latest reply was rejected in an earlier round.
        rejected: The reason for each rejected reply, by device id.
        excluded: All devices that are excluded in this round. Participants are also `rejected`.
        ignored: Excluded participants whose reply may still arrive.
        declined: Devices that have announced that they will send no update in this round.
        recovered: Devices that lost their state and fetched a replacement from the server.
        steps: The number of local steps that a reply claims if it is below K, by device id.
        samples: The number of training samples that each device claims to have.
        held_out: The number of samples that each device claims to hold out.
    """

    def __init__(
        self,
        round: int,
        count: int,
        participants: tuple[int, ...] | None = None,
        late: Mapping[int, int] | None = None,
    ) -> None:
        self.round, self.participants, self.late = round, participants, dict(late or {})
        self.devices: Sequence[int] = range(count)
        if participants is not None:
            self.devices = tuple(sorted([*participants, *self.late]))
        self.sent, self.owing, self.arrived = set[int](), set(self.late), set[int]()
        self.plans: Mapping[int, RoundPlan] = {}
        self.too_late: dict[int, int] = {}
        self.cached: dict[int, int] = {}
        self.distrusted = frozenset[int]()
        self.missing, self.accepted = set(self.devices), set[int]()
        self.rejected: dict[int, str] = {}
        self.not_finite = 0  # the number of replies that were rejected for NaN or infinity
        self.excluded, self.ignored, self.recovered = set[int](), set[int](), set[int]()
        self.declined = set[int]()
        self.steps: dict[int, int] = {}
        self.samples: Mapping[int, int] = {}
        self.held_out: Mapping[int, int] = {}

    @property
    def counted(self) -> set[int]:
        """The devices whose update the aggregator receives if the round closes now."""
        return self.accepted | (self.cached.keys() - self.rejected.keys() - self.excluded)

    @property
    def faulty(self) -> set[int]:
        """The devices that are excluded, or whose latest reply was rejected."""
        return self.excluded.union(self.rejected, self.distrusted - self.accepted)

    @property
    def silent(self) -> set[int]:
        """The participants that have neither replied nor a cached update."""
        silent = self.missing.difference(self.cached)
        return silent if self.participants is None else silent.intersection(self.participants)

    @property
    def awaits_reply(self) -> bool:
        """True if a device that was sent this round has not replied yet."""
        return any(i in self.sent and i in self.missing for i in self.owing)

    def round_of(self, device: int) -> int:
        """The round to which a device's reply belongs."""
        return self.late.get(device, self.round)

    def free(self, devices: Iterable[int]) -> None:
        """Give up the replies that devices owe. A participant may then be sent this round."""
        for device in self.owing.intersection(devices):
            self.owing.remove(device)
            if self.late.pop(device, None) is not None and self.participants is not None:
                self.missing.discard(device)

    def accept(self, *devices: int) -> None:
        self.missing.difference_update(devices)
        self.accepted.update(devices)

    def reject(self, device: int, reason: str, code: ErrorCode = "invalid-value") -> None:
        self.missing.remove(device)
        self.rejected[device] = reason
        self.not_finite += code == "not-finite"

    def exclude(self, device: int, reason: str) -> None:
        """Count a device as faulty, and reject its reply even if it was already accepted."""
        self.excluded.add(device)
        self.accepted.discard(device)
        if device in self.missing:
            self.missing.remove(device)
            self.ignored.add(device)
        if device in self.devices:
            self.rejected[device] = reason

    def all_replied(self, devices: Iterable[int]) -> bool:
        """Return True if the round is waiting for none of these devices."""
        return self.missing.isdisjoint(devices)

    def any_replied(self, devices: Iterable[int]) -> bool:
        """Return True if a reply of one of these devices has arrived."""
        asked = (i for i in devices if i in self.accepted or i in self.rejected)
        return any(device not in self.ignored for device in asked)
