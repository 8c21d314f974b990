"""The roster: who participates in a round, who is excluded, the weights, and f.

f is the number of accepted replies that the aggregator must assume to be Byzantine. A rejected or
excluded device is known to be faulty, and lowers f by one. A missing device may be honest, and
lowers f only if the aggregator cannot work with so few replies otherwise. With [devices] missing =
"fault", a missing device always lowers f.

A device is busy from the moment it is sent a round until it replies, or until that round is more
than [devices] max_staleness rounds old. A busy device is sent no further round, and its reply
counts in the round in which it arrives. Synchronous training is the case max_staleness = 0, in
which every device is free again when a round closes. Otherwise a device without a new reply
contributes its cached update, and f is never lowered to suit the aggregator.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import replace
from math import inf
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation import Weighting
from comlad.errors import ErrorCode
from comlad.method import RoundAggregator
from comlad.rounds._cohort import Cohort
from comlad.rounds._devices import Devices, draw_participants
from comlad.rounds._plan import EMPTY_CACHE, UpdateCache


class Tally(NamedTuple):
    """The replies that count in a round."""

    devices: tuple[int, ...]  # ascending; they have an accepted reply or a cached update
    f: int  # the number of these that may be Byzantine; with weights, their largest total weight
    weights: NDArray[np.int64] | None = None  # shape (n,); None if replies are unweighted


class TooFew(NamedTuple):
    """The verdict that a round's accepted replies do not suffice."""

    reason: str
    code: ErrorCode = "too-few-replies"


class Roster:
    """Tracks the devices of a run across rounds. The aggregator's limits determine f."""

    def __init__(self, devices: Devices, seed: int, aggregator: RoundAggregator) -> None:
        self.devices = devices
        self._seed = seed
        self._aggregator = aggregator
        self.weigh: Callable[[Mapping[int, int]], Weighting] | None = None  # from sample counts
        self.banned: dict[int, str] = {}  # with the reason
        self._banned_from: dict[int, int] = {}  # the first round of each ban
        self._revoked: dict[int, str] = {}
        self._evictions: set[tuple[int, int]] = set()
        self._open: Cohort | None = None
        self.samples: Mapping[int, int] = {}  # each device's first claim; empty without weights
        self.last_excluded: Collection[int] = ()  # in the last closed round
        self.busy: Mapping[int, int] = {}  # the rounds still owed when the last round closed
        self.grace = GracePeriod(devices.grace_factor)

    @property
    def excluded(self) -> Collection[int]:
        """The ids of all devices that are banned or whose certificate is revoked."""
        return self.banned.keys() | self._revoked.keys()

    @property
    def is_empty(self) -> bool:
        """True if every device is banned, so that no round can ever start again."""
        return len(self.banned) == self.devices.count

    def ban(self, device: int, reason: str, first_round: int) -> None:
        """Exclude a device for the rest of the run, including the open round."""
        self.banned[device] = reason
        self._banned_from[device] = first_round
        if self._open is not None:
            self._open.exclude(device, reason)

    def evict(self, device: int, round: int) -> None:
        """Drop the cached update with which a device enters a round, which may already be open."""
        self._evictions.add((device, round))
        if self._open is not None and self._open.round == round:
            self._open.cached.pop(device, None)

    def revoke(self, device: int, reason: str) -> None:
        """Exclude a device from the next round on, until it is readmitted."""
        self._revoked.setdefault(device, reason)

    def readmit(self, device: int) -> None:
        """Lift a revocation. A ban stays."""
        self._revoked.pop(device, None)

    def departed(self, round: int) -> set[int]:
        """The banned devices that a server has disconnected by the time it plans a round.

        A ban that starts in this round reaches a networked server only after the broadcast.
        """
        return {device for device, first in self._banned_from.items() if first != round}

    def open(
        self, round: int, connected: Collection[int] | None = None, cache: UpdateCache = EMPTY_CACHE
    ) -> Cohort:
        """Draw a round's participants from the free connected devices (default: from all free)."""
        oldest = round - self.devices.max_staleness
        count = self.devices.count
        earlier_rounds = {i: sent for i, sent in self.busy.items() if sent >= oldest}
        if unavailable := self.departed(round).union(earlier_rounds):
            connected = {*(range(count) if connected is None else connected)} - unavailable
        participants = draw_participants(self.devices, self._seed, round, connected)
        self._open = cohort = Cohort(round, count, participants, earlier_rounds)
        if self.devices.max_staleness:
            cohort.cached = {
                device: update.round
                for device, update in cache.updates.items()
                if update.round >= oldest and (device, round) not in self._evictions
            }
            cohort.distrusted = cache.rejected
        for device, reason in (self._revoked | self.banned).items():
            cohort.exclude(device, reason)
        self.grace.update()
        return cohort

    def sent(self, cohort: Cohort, devices: Collection[int], now: float) -> None:
        """Mark free participants as busy with the open round; `now` is in seconds."""
        cohort.sent.update(devices)
        cohort.owing.update(devices)
        self.grace.sent(devices, cohort.round, now)

    def replied(self, cohort: Cohort, devices: Collection[int], now: float) -> None:
        """Record the arrival of replies that devices were sent a round for, even if too late."""
        for device, round in self.grace.replied(devices, now).items():
            if round < cohort.round - self.devices.max_staleness:
                cohort.too_late[device] = round
        cohort.arrived.update(cohort.owing.intersection(devices))
        cohort.owing.difference_update(devices)

    def free(self, devices: Collection[int]) -> None:
        """Give up the replies that these devices owe, during a round or between rounds."""
        if self._open is not None:
            self._open.free(devices)
        elif not self.busy.keys().isdisjoint(devices):
            self.busy = {i: round for i, round in self.busy.items() if i not in devices}

    def wait_seconds(self, cohort: Cohort) -> float:
        """The time after its broadcast at which the round closes, unless more replies arrive.

        It is infinite if the round must wait for more replies; the driver enforces the deadline.
        """
        counts = _Counts.of(cohort)
        # Otherwise fast attackers could close the round while they are too many for the aggregator.
        lowers_f = self._expected_byzantine(counts) < self._possible_byzantine(counts)[0]
        if (lowers_f and self.devices.missing == "slow") or self.shortfall(cohort):
            return inf
        return self.grace.seconds if cohort.awaits_reply else 0.0

    def grace_has_ended(self, cohort: Cohort, elapsed: float) -> bool:
        """Return True if a round with a grace period may close, `elapsed` seconds after opening."""
        if self.devices.grace_factor is None:
            return False
        # The first test is cheap, and usually fails.
        is_due = elapsed >= self.grace.seconds or not cohort.awaits_reply
        return is_due and elapsed >= self.wait_seconds(cohort)

    def close(self, cohort: Cohort) -> Tally | TooFew:
        """End a round, and decide which updates count and how many of them may be Byzantine."""
        self._open = None
        self.last_excluded = frozenset(cohort.excluded)
        self.samples = self._first_samples(cohort.samples)
        oldest = cohort.round + 1 - self.devices.max_staleness
        owing = cohort.owing & cohort.missing
        self.busy = {i: sent for i in owing if (sent := cohort.round_of(i)) >= oldest}
        counts = _Counts.of(cohort)
        # Otherwise the driver has enforced the quorum, which may differ when a run is replayed.
        checks_quorum = self.may_skip(cohort) or not counts.accepted
        if checks_quorum and (too_few := self._below_quorum(counts)):
            return too_few
        if too_few := self._too_few_cached(counts):
            return too_few
        if self.samples:
            return self._weighted(cohort, self.samples)
        return Tally(tuple(sorted(cohort.counted)), self._expected_byzantine(counts))

    def may_skip(self, cohort: Cohort) -> bool:
        """Return True if a round with too few replies closes without changing the model."""
        return self.devices.skips_rounds or self.is_declined(cohort)

    def is_declined(self, cohort: Cohort) -> bool:
        """Return True if waiting is futile: all missing devices have declined, or more than f."""
        declined = cohort.declined & cohort.missing
        is_futile = declined == cohort.missing or len(declined) > self.devices.tolerated
        return bool(declined) and is_futile and self.devices.too_few != "stop"

    def shortfall(self, cohort: Cohort) -> TooFew | None:
        """The reason why the round should wait for more replies; None if it can close."""
        has_all = len(cohort.accepted) == self.devices.count  # as in most rounds
        if not has_all and (too_few := self._count_shortfall(_Counts.of(cohort))):
            return self._with_cause(too_few, cohort)
        samples = self._first_samples(cohort.samples)
        drawn = cohort.participants
        if not samples or (drawn is not None and cohort.accepted.issuperset(drawn)):
            return None  # an unlucky draw is skipped without waiting
        tally = self._weighted(cohort, samples)
        return tally if isinstance(tally, TooFew) else None

    def can_start(self, connected: Collection[int]) -> bool:
        """Return True if a round with these connected devices is worth opening."""
        if self.devices.per_round is None:
            return bool(connected)
        drawn = min(len({*connected}.difference(self.excluded)), self.devices.per_round)
        excluded = len(self.excluded)
        return self._count_shortfall(_Counts(drawn, 0, excluded, excluded, drawn, 0)) is None

    def weighting(self, claimed: Mapping[int, int] | None = None) -> Weighting | None:
        """The weights of all devices, including new claims; None if there are no weights yet."""
        samples = self._first_samples(claimed or {})
        return self.weigh(samples) if samples and self.weigh else None

    def _first_samples(self, claimed: Mapping[int, int]) -> Mapping[int, int]:
        return {**claimed, **self.samples} if claimed and self.weigh else self.samples

    def _possible_byzantine(self, counts: "_Counts") -> tuple[int, int]:
        """The f of a round if all missing devices are honest, and if all are Byzantine."""
        devices = self.devices
        (_, rejected, _, faulty, counted, missing) = counts
        if not devices.max_staleness:
            missing = min(devices.participants - rejected, devices.count - faulty) - counted
        most = max(min(devices.tolerated_per_round - rejected, devices.tolerated - faulty), 0)
        return most, max(most - missing, 0)

    def _expected_byzantine(self, counts: "_Counts") -> int:
        if counts.counted == self.devices.count:  # as in most rounds
            return self.devices.tolerated
        most, least = self._possible_byzantine(counts)
        if self.devices.missing == "fault":
            return least
        if self.devices.max_staleness:  # attackers keep their cached updates fresh
            return most
        return self._aggregator.aggregation.largest_f(counts.counted, most, least)

    def _count_shortfall(self, counts: "_Counts") -> TooFew | None:
        if counts.accepted == self.devices.participants:
            return None
        if too_few := self._below_quorum(counts):
            return too_few
        if self.devices.max_staleness and self.devices.per_round:
            return None  # waiting cannot fill the cache: only later rounds draw other devices
        reason = self._aggregator.shortfall(counts.counted, self._expected_byzantine(counts))
        too_few = TooFew(f"{self._describe(counts)}: {reason}") if reason else None
        return self._too_few_cached(counts) or too_few

    def _too_few_cached(self, counts: "_Counts") -> TooFew | None:
        if self.devices.max_staleness and counts.counted <= 2 * self._expected_byzantine(counts):
            cached = f"only {counts.counted} of {self.devices.count} devices have a cached update"
            fix = 'set [devices] missing = "fault" if the silent devices are the attackers'
            if self.devices.per_round:
                fix = "if this persists, increase [devices] per_round or max_staleness"
            return TooFew(f"{cached}, so attackers could be the majority; {fix}")
        return None

    def _below_quorum(self, counts: "_Counts") -> TooFew | None:
        quorum = min(self.devices.required_replies, self.devices.count - counts.excluded)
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
        devices = self.devices
        aggregation = self._aggregator.aggregation
        weighting = self.weigh(samples)
        if reason := weighting.shortfall(aggregation, "[devices] tolerate"):
            return TooFew(reason)
        if cohort.excluded and not isinstance(weighting.tolerate, float):
            others = {i: w for i, w in weighting.weights.items() if i not in cohort.excluded}
            left = max(devices.tolerated - len(cohort.excluded), 0)
            weighting = replace(weighting, weights=others, tolerate=left)
        if cohort.participants is not None and not devices.max_staleness:
            drawn = {i: weighting.weights[i] for i in cohort.participants if i in weighting.weights}
            most = min(devices.tolerated_per_round, weighting.tolerate)
            weighting = replace(weighting, weights=drawn, tolerate=most)
        faulty = {*cohort.rejected, *(cohort.distrusted - cohort.accepted)}
        if devices.missing == "fault":
            faulty |= cohort.silent
        accepted = tuple(sorted(cohort.counted))
        byzantine = weighting.byzantine(faulty)
        if (total := sum(weighting.weights[device] for device in accepted)) >= 2**63:
            return TooFew(f"the devices claim {total} samples in total, which overflows int64")
        if reason := aggregation.sample_shortfall(total, byzantine):
            return TooFew(reason)
        return Tally(accepted, byzantine, weighting.of_devices(accepted))


class _Counts(NamedTuple):
    """The sizes of the `Cohort`'s sets; `silent` omits the devices that are already faulty."""

    accepted: int
    rejected: int
    excluded: int
    faulty: int
    counted: int
    silent: int

    @classmethod
    def of(cls, cohort: Cohort) -> "_Counts":
        sets = cohort.accepted, cohort.rejected, cohort.excluded, cohort.faulty, cohort.counted
        return cls(*map(len, (*sets, cohort.silent - cohort.distrusted)))


class GracePeriod:
    """The wait for stragglers: a multiple of the upper median of the devices' last reply times.

    A device that has never replied counts as infinitely slow. Attackers are a minority, so they can
    move the median only between the reply times of honest devices. `seconds` is infinite while the
    median is unknown, and without a factor. The caller supplies all times.
    """

    def __init__(self, factor: float | None) -> None:
        self._factor = factor
        self.seconds = inf
        self._sent: dict[int, tuple[int, float]] = {}  # each device's last round, and its time
        self._reply_seconds: dict[int, float] = {}

    def sent(self, devices: Iterable[int], round: int, now: float) -> None:
        """Start timing the replies of these devices."""
        if self._factor is not None:
            self._sent.update(dict.fromkeys(devices, (round, now)))

    def replied(self, devices: Iterable[int], now: float) -> dict[int, int]:
        """Time replies, even those that are too stale to count, and return the round of each."""
        if self._factor is None:
            return {}
        sent = {device: self._sent[device] for device in devices if device in self._sent}
        self._reply_seconds.update({device: now - time for device, (_, time) in sent.items()})
        if self.seconds == inf:
            self.update()
        return {device: round for device, (round, _) in sent.items()}

    def state(self) -> list[Any]:
        """A copy of the measurements as JSON values."""
        return [[*self._sent.items()], [*self._reply_seconds.items()]]

    def restore(self, state: list[Any]) -> None:
        self._sent, self._reply_seconds = map(dict, state)

    def update(self) -> None:
        """Recompute `seconds`. It stays fixed during a round, once it is known."""
        middle = len(self._sent) // 2
        self.seconds = inf
        if self._factor is not None and len(self._reply_seconds) > middle:
            self.seconds = self._factor * sorted(self._reply_seconds.values())[middle]
