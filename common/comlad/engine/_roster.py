"""The roster: who participates in a round, who is excluded, the weights, and f.

f is the number of accepted replies that the aggregator must assume to be Byzantine. A rejected or
excluded device is known to be faulty, and lowers f by one. A missing device may be honest, and
lowers f only if the aggregator cannot work with so few replies otherwise. With [devices] missing =
"fault", a missing device always lowers f.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation import Weighting
from comlad.engine._devices import Devices, draw_participants
from comlad.errors import ErrorCode
from comlad.method import RoundAggregator


class Tally(NamedTuple):
    """The replies that count in a round.

    Args:
        devices: The ascending ids of the devices whose reply was accepted.
        f: The number of these that may be Byzantine; with weights, their largest total weight.
        weights: The weight of each device, shape (n,); None if replies are unweighted.
    """

    devices: tuple[int, ...]
    f: int
    weights: NDArray[np.int64] | None = None


class TooFew(NamedTuple):
    """The verdict that a round's accepted replies do not suffice."""

    reason: str
    code: ErrorCode = "too-few-replies"


class _Exclusion(NamedTuple):
    """`first_round` is None for a revoked certificate, which a new certificate replaces."""

    reason: str
    first_round: int | None = None


class Cohort:
    """The devices of one round. Each participant's reply is missing, accepted or rejected.

    Attributes:
        participants: The ascending ids that were drawn; None if all devices participate.
        devices: The ascending ids of the participants.
        rejected: The reason for each rejected reply, by device id.
        excluded: All devices that are excluded in this round. Participants are also `rejected`.
        ignored: Excluded participants whose reply may still arrive.
        recovered: Devices that lost their state and fetched a replacement from the server.
        samples: The number of training samples that each device claims to have.
        held_out: The number of samples that each device claims to hold out.
    """

    def __init__(self, round: int, count: int, participants: tuple[int, ...] | None = None) -> None:
        self.round, self.participants = round, participants
        self.devices: Sequence[int] = range(count) if participants is None else participants
        self.missing, self.accepted = set(self.devices), set[int]()
        self.rejected: dict[int, str] = {}
        self.not_finite = 0  # the number of replies that were rejected for NaN or infinity
        self.excluded, self.ignored, self.recovered = set[int](), set[int](), set[int]()
        self.samples: Mapping[int, int] = {}
        self.held_out: Mapping[int, int] = {}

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


class Roster:
    """Tracks the devices of a run across rounds.

    Args:
        devices: The [devices] table.
        seed: The seed from which participants are drawn.
        aggregator: The stage whose limits determine the quorum and f.

    Attributes:
        weigh: Turns sample counts into weights; None if replies are unweighted.
        samples: The first sample count that each device claimed; empty without weights.
        last_excluded: The devices that were excluded in the last closed round.
    """

    def __init__(self, devices: Devices, seed: int, aggregator: RoundAggregator) -> None:
        self.devices, self._seed, self._aggregator = devices, seed, aggregator
        self.weigh: Callable[[Mapping[int, int]], Weighting] | None = None
        self._exclusions: dict[int, _Exclusion] = {}
        self._open: Cohort | None = None
        self.samples: Mapping[int, int] = {}
        self.last_excluded: Collection[int] = ()

    @property
    def excluded(self) -> Collection[int]:
        """The ids of all devices that are banned or whose certificate is revoked."""
        return self._exclusions.keys()

    @property
    def banned(self) -> dict[int, str]:
        """The reason why each banned device is excluded for the rest of the run."""
        exclusions = self._exclusions.items()
        return {i: each.reason for i, each in exclusions if each.first_round is not None}

    @property
    def is_empty(self) -> bool:
        """True if every device is banned, so that no round can ever start again."""
        return len(self.banned) == self.devices.count

    def ban(self, device: int, reason: str, first_round: int) -> None:
        """Exclude a device for the rest of the run, including the open round."""
        self._exclusions[device] = _Exclusion(reason, first_round)
        if self._open is not None:
            self._open.exclude(device, reason)

    def revoke(self, device: int, reason: str) -> None:
        """Exclude a device from the next round on, until it is readmitted."""
        self._exclusions.setdefault(device, _Exclusion(reason))

    def readmit(self, device: int) -> None:
        """Lift a revocation. A ban stays."""
        if device in self._exclusions and self._exclusions[device].first_round is None:
            del self._exclusions[device]

    def departed(self, round: int) -> set[int]:
        """The banned devices that a server has disconnected by the time it plans a round.

        A ban that starts in this round reaches a networked server only after the broadcast.
        """
        return {i for i, each in self._exclusions.items() if each.first_round not in (None, round)}

    def open(self, round: int, connected: Collection[int] | None = None) -> Cohort:
        """Draw a round's participants from the connected devices (default: from all)."""
        if departed := self.departed(round):
            connected = {
                *(range(self.devices.count) if connected is None else connected)
            } - departed
        participants = draw_participants(self.devices, self._seed, round, connected)
        self._open = cohort = Cohort(round, self.devices.count, participants)
        for device, exclusion in self._exclusions.items():
            cohort.exclude(device, exclusion.reason)
        return cohort

    def close(self, cohort: Cohort) -> Tally | TooFew:
        """End a round, and decide which replies count and how many of them may be Byzantine."""
        self._open, self.last_excluded = None, frozenset(cohort.excluded)
        self.samples = self._first_samples(cohort.samples)
        counts = _Counts.of(cohort)
        # Otherwise the engine has enforced the quorum, which may differ when a run is replayed.
        checks_quorum = self.devices.skips_rounds or not counts.accepted
        if checks_quorum and (too_few := self._below_quorum(counts)):
            return too_few
        if self.samples:
            return self._weighted(cohort, self.samples)
        return Tally(tuple(sorted(cohort.accepted)), self._expected_byzantine(counts))

    def shortfall(self, cohort: Cohort) -> TooFew | None:
        """The reason why the round should wait for more replies; None if it can close."""
        if too_few := self._count_shortfall(_Counts.of(cohort)):
            return self._with_cause(too_few, cohort)
        samples, drawn = self._first_samples(cohort.samples), cohort.participants
        if not samples or (drawn is not None and len(cohort.accepted) == len(drawn)):
            return None  # an unlucky draw is skipped without waiting
        tally = self._weighted(cohort, samples)
        return tally if isinstance(tally, TooFew) else None

    def can_start(self, connected: Collection[int]) -> bool:
        """Return True if a round with these connected devices is worth opening."""
        if self.devices.per_round is None:
            return bool(connected)
        drawn = min(len({*connected}.difference(self.excluded)), self.devices.per_round)
        excluded = len(self.excluded)
        return self._count_shortfall(_Counts(drawn, 0, excluded, excluded)) is None

    def weighting(self, claimed: Mapping[int, int] | None = None) -> Weighting | None:
        """The weights of all devices, including new claims; None if there are no weights yet."""
        samples = self._first_samples(claimed or {})
        return self.weigh(samples) if samples and self.weigh else None

    def _first_samples(self, claimed: Mapping[int, int]) -> Mapping[int, int]:
        return {**claimed, **self.samples} if claimed and self.weigh else self.samples

    def _expected_byzantine(self, counts: "_Counts") -> int:
        devices, (accepted, rejected, _, faulty) = self.devices, counts
        missing = min(devices.participants - rejected, devices.count - faulty) - accepted
        most = max(min(devices.tolerated_per_round - rejected, devices.tolerated - faulty), 0)
        least = max(most - missing, 0)
        if devices.missing == "fault":
            return least
        return self._aggregator.aggregation.largest_f(accepted, most, least)

    def _count_shortfall(self, counts: "_Counts") -> TooFew | None:
        if counts.accepted == self.devices.participants:
            return None
        if too_few := self._below_quorum(counts):
            return too_few
        reason = self._aggregator.shortfall(counts.accepted, self._expected_byzantine(counts))
        return TooFew(f"{self._describe(counts)}: {reason}") if reason else None

    def _below_quorum(self, counts: "_Counts") -> TooFew | None:
        quorum = min(self.devices.quorum or 0, self.devices.count - counts.excluded)
        if counts.accepted == 0:
            return TooFew(self._describe(counts))
        if counts.accepted < quorum:
            return TooFew(f"{self._describe(counts)}, but the quorum is {quorum}")
        return None

    def _describe(self, counts: "_Counts") -> str:
        share = f"{counts.accepted} of {self.devices.participants}"
        if counts.rejected:
            return f"{share} replies were accepted and {counts.rejected} rejected"
        return f"{share} devices replied" if counts.accepted else "no device replied"

    def _with_cause(self, too_few: TooFew, cohort: Cohort) -> TooFew:
        """Add the first rejection, and diagnose divergence if honest replies are not finite."""
        if not (invalid := cohort.rejected.keys() - cohort.excluded):
            return too_few
        reason = f"{too_few.reason}; device {min(invalid)}: {cohort.rejected[min(invalid)]}"
        attackers = max(self.devices.tolerated, self.devices.byzantine_count)
        if cohort.round and cohort.not_finite > attackers:
            return TooFew(f"{reason}; the run diverged: try a smaller learning rate", "diverged")
        return TooFew(reason)

    def _weighted(self, cohort: Cohort, samples: Mapping[int, int]) -> Tally | TooFew:
        """Tally by weight. F refers to all devices: a missing honest one does not lower it."""
        assert self.weigh is not None
        devices, aggregation = self.devices, self._aggregator.aggregation
        weighting = self.weigh(samples)
        if reason := weighting.shortfall(aggregation, "[devices] tolerate"):
            return TooFew(reason)
        if cohort.excluded and not isinstance(weighting.tolerate, float):
            others = {i: w for i, w in weighting.weights.items() if i not in cohort.excluded}
            left = max(devices.tolerated - len(cohort.excluded), 0)
            weighting = replace(weighting, weights=others, tolerate=left)
        if cohort.participants is not None:
            drawn = {i: weighting.weights[i] for i in cohort.participants if i in weighting.weights}
            most = min(devices.tolerated_per_round, weighting.tolerate)
            weighting = replace(weighting, weights=drawn, tolerate=most)
        faulty = [*cohort.rejected, *(cohort.missing if devices.missing == "fault" else ())]
        accepted, byzantine = tuple(sorted(cohort.accepted)), weighting.byzantine(faulty)
        if (total := sum(weighting.weights[device] for device in accepted)) >= 2**63:
            return TooFew(f"the devices claim {total} samples in total, which overflows int64")
        if reason := aggregation.sample_shortfall(total, byzantine):
            return TooFew(reason)
        return Tally(accepted, byzantine, weighting.of_devices(accepted))


class _Counts(NamedTuple):
    """The numbers of devices in a round; `faulty` devices are rejected or excluded."""

    accepted: int
    rejected: int
    excluded: int
    faulty: int

    @classmethod
    def of(cls, cohort: Cohort) -> "_Counts":
        faulty = len(cohort.excluded.union(cohort.rejected))
        return cls(len(cohort.accepted), len(cohort.rejected), len(cohort.excluded), faulty)
