"""The devices of one round, and the state of each device's reply."""

from collections.abc import Iterable, Mapping, Sequence

from comlad.errors import ErrorCode
from comlad.rounds._plan import RoundPlan


class Cohort:
    """The devices of one round. Each participant's reply is missing, accepted or rejected."""

    def __init__(
        self,
        round: int,
        count: int,
        participants: tuple[int, ...] | None = None,
        earlier_rounds: Mapping[int, int] | None = None,
    ) -> None:
        self.round, self.participants = round, participants  # ascending; None means all devices
        self.earlier_rounds = dict(
            earlier_rounds or {}
        )  # the earlier round that each busy device was sent
        self.plans: Mapping[int, RoundPlan] = {}  # of those rounds
        self.devices: Sequence[int] = range(count)  # all that may reply, ascending
        if participants is not None:
            self.devices = tuple(sorted([*participants, *self.earlier_rounds]))
        self.sent = set[int]()  # the devices that were sent this round
        self.owing = set(self.earlier_rounds)  # the busy devices
        self.arrived = set[int]()  # the devices whose reply has arrived, even an empty one
        self.too_late: dict[int, int] = {}  # the round of each reply that had expired on arrival
        self.missing = set(self.devices)
        self.accepted = set[int]()
        self.rejected: dict[int, str] = {}  # with the reason
        self.not_finite = 0  # the number of replies that were rejected for NaN or infinity
        self.distrusted = frozenset[int]()  # the latest reply, in an earlier round, was rejected
        self.cached: dict[int, int] = {}  # the round of each cached update that still counts
        self.excluded = set[int]()  # the participants among them are also `rejected`
        self.ignored = set[int]()  # excluded participants whose reply may still arrive
        self.declined = set[int]()  # the devices that have announced that they send no update
        self.recovered = set[int]()  # the devices that fetched a lost state from the server
        self.steps: dict[int, int] = {}  # the claimed number of local steps, if it is below K
        self.samples: Mapping[int, int] = {}  # the claimed number of training samples
        self.held_out: Mapping[int, int] = {}  # the claimed number of test samples

    @property
    def counted(self) -> set[int]:
        """The devices whose update the aggregator receives if the round closes now."""
        if not self.cached:  # avoids a copy for every reply of a synchronous round
            return self.accepted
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
        return self.earlier_rounds.get(device, self.round)

    def free(self, devices: Iterable[int]) -> None:
        """Give up the replies that devices owe. A participant may then be sent this round."""
        for device in self.owing.intersection(devices):
            self.owing.remove(device)
            if self.earlier_rounds.pop(device, None) is not None and self.participants is not None:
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
