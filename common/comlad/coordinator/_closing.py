"""The policy that decides when the open round closes.

A round that has enough updates closes at the first of these moments:

- every awaited device has replied;
- the grace period ends, if there is one;
- the waiting budget is used up, if there is one;
- the deadline passes.

A round that has too few updates at its deadline is extended, skipped or ends the run, as [devices]
too_few says. It is never skipped earlier, because devices that send invalid replies could otherwise
use up all rounds. Only scripts that decline a round can have it skipped at once.
"""

import math
from collections.abc import Collection, Iterable, Mapping

from comlad.coordinator._cohort import Cohort, ReplyStatus
from comlad.coordinator._exchanges import SILENCE_S, Exchanges
from comlad.coordinator._settings import SHORTEST_DEADLINE_S
from comlad.coordinator._stragglers import Stragglers
from comlad.coordinator._tally import TallyPolicy, TooFew
from comlad.coordinator.events import (
    Action,
    DeadlineMissed,
    Delayed,
    Extended,
    MayClose,
    Process,
    StillWaiting,
    Stop,
    Transfer,
)
from comlad.errors import RoundError, join_names

# The interval between notices about a long round.
_NOTICE_S = 30.0
# After the deadline, a reply may shorten the time that the others have. Checking that takes time
# in proportion to N, so it is done at most this often.
_RECHECK_S = 1.0


class RoundWait:
    """The wait for the replies of one round, from its broadcast at `now` on.

    Attributes:
        awaited: The devices that the round waits for even if it has enough updates.
        wakeup: The time of the next `review`.
    """

    def __init__(
        self,
        cohort: Cohort,
        exchanges: Exchanges,
        policy: TallyPolicy,
        stragglers: Stragglers,
        now: float,
    ) -> None:
        self._cohort = cohort
        self._exchanges = exchanges
        self._policy = policy
        self._devices = policy.devices
        self._stragglers = stragglers
        self.opened_at = now
        self.wakeup = now

        self.awaited = exchanges.connected.keys() & cohort.expected
        self.awaited.difference_update(stragglers.excuses.excused(self.awaited, now))
        for exchange in exchanges.owed.values():
            if exchange.is_overdue:
                self.awaited.difference_update(exchange.process)
        self._disconnected: set[int] = set()  # awaited devices that left during this round

        self._period_s = self._devices.deadline_s or SHORTEST_DEADLINE_S
        self._deadline = now + self._period_s
        self._repeats_left = self._devices.repeats
        self._next_notice = now + _NOTICE_S
        # The deadline runs from the first review, because until then the driver may be too busy
        # with the previous round to read replies.
        self._is_paused = True

        self._delayed_since: float | None = None  # see `DelayAccount`
        self._delaying: list[int] = []  # the devices that were awaited at that time
        self._budget_end = math.inf

    @property
    def slowest(self) -> int:
        """The number of devices that may be attackers or stragglers: f, but at least one."""
        return max(self._devices.tolerated_per_round, 1)

    @property
    def fixed_end(self) -> float:
        """The time from which a round with enough updates closes, regardless of progress."""
        deadline = math.inf if self._devices.deadline_s is None else self._deadline
        return min(self._grace_end, self._budget_end, deadline)

    def review(self, samples: Mapping[int, int], now: float) -> list[Action]:
        """Decide whether the round closes now, and set `wakeup`."""
        self._give_up_disconnected(now)
        too_few = self._policy.shortfall(self._cohort, samples)
        if too_few is None:
            self._note_delay(now)
        may_close = self._may_close(too_few, now)

        # The deadline is suspended while the round needs replies and nobody is connected.
        was_paused = self._is_paused
        self._is_paused = not may_close and too_few is not None and not self._exchanges.connected
        if may_close:
            return [MayClose()]
        if self._is_paused:
            self.wakeup = math.inf
            return []
        if was_paused:
            self._deadline = now + self._period_s

        actions: list[Action] = []
        end = self._end(too_few, now)
        if now >= end:
            actions = self._pass_deadline(too_few, now)
            end = self._deadline
        elif now >= self._next_notice:
            missing = sorted(self._cohort.missing)
            actions = [StillWaiting(self._cohort.round, missing, now - self.opened_at)]
            self._next_notice = now + _NOTICE_S

        timers = [end, self._next_notice, self._grace_end, self._budget_end, *self._return_times()]
        self.wakeup = min((time for time in timers if time > now), default=math.inf)
        return actions

    @property
    def is_paused(self) -> bool:
        return self._is_paused

    def changed(self, now: float) -> None:
        """Bring `wakeup` forward after an event, if it may close the round or end a pause."""
        few_are_awaited = len(self.awaited) <= self.slowest and self._delayed_since is None
        has_grace = self._devices.grace_factor is not None
        may_close = not self.awaited or few_are_awaited or has_grace or now >= self._budget_end
        if may_close or self._is_paused:
            self.wakeup = now
        elif now >= self._deadline:
            self.wakeup = min(self.wakeup, now + _RECHECK_S)

    def release(self, devices: Iterable[int]) -> None:
        """Stop awaiting devices that have a verdict, have declined or were dismissed."""
        self.awaited.difference_update(devices)

    def joined_late(self, process: Process, now: float) -> None:
        """Await a process that has become ready during the round."""
        if self._devices.deadline_s is not None:
            return  # a fixed deadline would count against a process that had only part of the time
        exchange = self._exchanges.owed.get(process)
        if exchange is None:  # it has already replied, so it was not sent the round again
            return
        if not exchange.is_overdue and not self._stragglers.excuses.is_excused(process, now):
            self.awaited.update(device for device in process if device in self._cohort.expected)

    def left(self, process: Process, now: float) -> None:
        """Keep awaiting a process that has disconnected, but only for a short time."""
        was_outage = self._is_outage
        self._disconnected.update(self.awaited.intersection(process))
        if self._is_outage and not was_outage:
            self.awaited |= self._disconnected & self._cohort.expected
        self.wakeup = now

    def measure(self, transfers: Mapping[Process, Transfer], now: float) -> None:
        """Credit the progress of the exchanges that the round still expects a reply from."""
        exchanges = [each for each in self._exchanges.of(self._cohort.expected) if each.is_owed]
        # Until half have replied, the server's own link may be the bottleneck.
        sharing = len(exchanges) if self._median_s() == math.inf else 1
        for exchange in exchanges:
            if (transfer := transfers.get(exchange.process)) is not None:
                exchange.progress.measure(transfer, now, sharing)

    def finish(self, now: float) -> Delayed | None:
        """Charge the round's delay to the devices that caused it."""
        if self._delayed_since is None:
            return None
        delays_s = {}
        for device in self._delaying:
            exchange = self._exchanges.latest(device)
            ended_at = now
            if exchange is not None and device not in self._cohort.expected:
                ended_at = min(exchange.replied_at, now)
            delays_s[device] = max(ended_at - self._delayed_since, 0.0)
        self._delaying = []
        return self._stragglers.delays.add_delays(delays_s)

    @property
    def _grace_end(self) -> float:
        return self.opened_at + self._stragglers.grace.seconds

    def _may_close(self, too_few: TooFew | None, now: float) -> bool:
        cohort = self._cohort
        if too_few is not None:
            return not self.awaited and self._policy.is_declined(cohort)
        if not self.awaited or now >= self._budget_end:
            return True
        if self._devices.grace_factor is None:
            return False
        awaits_this_round = not cohort.with_status(ReplyStatus.BUSY).isdisjoint(cohort.sent)
        return now >= self._grace_end or not awaits_this_round

    def _note_delay(self, now: float) -> None:
        """Start counting the delay once only the slowest devices are awaited."""
        if self._delayed_since is not None or len(self.awaited) > self.slowest:
            return
        delays = self._stragglers.delays
        delays.add_others(now - self.opened_at)
        self._delayed_since = now
        self._delaying = sorted(self.awaited)
        self._budget_end = now + delays.budget_s

    def _end(self, too_few: TooFew | None, now: float) -> float:
        """The deadline, postponed for as long as the round must wait for a particular device."""
        cohort = self._cohort
        if too_few is not None and not cohort.missing and not self._devices.skips_rounds:
            return now  # a rejected device has no second chance
        if now < self._deadline:
            return self._deadline

        needed = self.awaited if too_few is None else cohort.expected
        if self._has_no_limit(needed):
            return math.inf
        if self._devices.deadline_s is not None:
            return self._deadline
        median_s = self._median_s()
        expiries = [exchange.expires_at(median_s) for exchange in self._exchanges.of(needed)]
        return max([self._deadline, *expiries])

    def _has_no_limit(self, needed: Collection[int]) -> bool:
        """Return True if a needed device is at work that the settings wait for without limit."""
        devices = self._devices
        unlimited: Iterable[int] = devices.always_await
        if devices.awaits_everybody:
            unlimited = needed
        connected = self._exchanges.connected
        owed = self._exchanges.owed
        return any(device in needed and connected.get(device) in owed for device in unlimited)

    def _pass_deadline(self, too_few: TooFew | None, now: float) -> list[Action]:
        """Close, extend or fail a round whose time is up."""
        cohort = self._cohort
        missing = sorted(cohort.missing)
        actions: list[Action] = []
        if missing:
            overdue = self._mark_late(now)
            actions.append(DeadlineMissed(cohort.round, missing, now - self.opened_at, overdue))
        if too_few is None or self._is_skipped(now):
            return [*actions, MayClose()]

        reason = f"round {cohort.round}: {too_few.reason}"
        ends_in_skip = self._devices.skips_rounds or self._policy.may_be_held_up(cohort)
        if self._is_anyone_active(now) and not ends_in_skip:
            self._repeats_left = self._devices.repeats  # only deadlines without progress count
        if self._devices.too_few == "stop" or not self._repeats_left or not missing:
            if missing:
                reason += (
                    f"; resume the run once the missing devices ({join_names(missing)}) are back"
                )
            return [*actions, Stop(RoundError(reason, code=too_few.code))]

        actions.append(Extended(cohort.round, missing, reason, self._repeats_left))
        self._extend(now)
        return actions

    def _is_skipped(self, now: float) -> bool:
        """Return True if a round with too few updates closes at its deadline without a step.

        A sampled round is first extended for devices that are still at work. Otherwise a silent
        attacker could use up every round that also draws a slow honest device.
        """
        devices = self._devices
        if self._policy.is_declined(self._cohort):
            return True
        if not devices.skips_rounds:
            return self._policy.may_be_held_up(self._cohort) and not self._repeats_left

        is_patient = devices.too_few == "repeat" and devices.deadline_s is None
        return not (is_patient and self._repeats_left and self._is_anyone_active(now))

    def _mark_late(self, now: float) -> list[Process]:
        """Excuse the awaited devices in later rounds, and return the processes that still owe."""
        self._stragglers.excuses.deadline_missed(self.awaited, now)
        overdue = [each for each in self._exchanges.of(sorted(self.awaited)) if each.is_owed]
        if self._devices.deadline_s is None and not self._devices.awaits_everybody:
            for exchange in overdue:
                exchange.is_overdue = True
        return [exchange.process for exchange in overdue]

    def _extend(self, now: float) -> None:
        """Give the missing devices another deadline. After a fixed one, enough replies suffice."""
        self._repeats_left -= 1
        self._period_s = self._devices.deadline_s or SILENCE_S
        self._deadline = now + self._period_s
        self._next_notice = now + _NOTICE_S
        for exchange in self._exchanges.of(self.awaited):
            exchange.is_overdue = False
        if self._devices.deadline_s is not None:
            self.awaited = set()

    def _is_anyone_active(self, now: float) -> bool:
        """Return True if a missing device has recently transferred data, or is computing."""
        for exchange in self._exchanges.of(self._cohort.expected):
            transferred_at = exchange.progress.transferred_at
            working_at = exchange.progress.working_at
            if transferred_at is not None and transferred_at > now - self._period_s:
                return True
            if exchange.is_owed and working_at is not None and working_at > now - SILENCE_S:
                return True
        return False

    @property
    def _is_outage(self) -> bool:
        """True if more devices have disconnected than attackers alone could account for."""
        return self._devices.quorum is None and len(self._disconnected) > self.slowest

    def _give_up_disconnected(self, now: float) -> None:
        if self._is_outage:
            return  # the round waits for all of them until its deadline
        for device in self._disconnected & self.awaited:
            if self._return_time(device) <= now:
                self.awaited.remove(device)

    def _return_times(self) -> list[float]:
        if self._is_outage:
            return []
        return [self._return_time(device) for device in self._disconnected & self.awaited]

    def _return_time(self, device: int) -> float:
        """The time until which the round awaits a device that has disconnected."""
        exchange = self._exchanges.latest(device)
        if exchange is None or not exchange.is_owed:
            return -math.inf
        return math.inf if exchange.awaited_until is None else exchange.awaited_until

    def _median_s(self) -> float:
        """The median reply time of the devices that have replied or are awaited; maybe infinite."""
        cohort = self._cohort
        times = []
        for device in cohort.accepted | cohort.with_status(ReplyStatus.REJECTED):
            exchange = self._exchanges.latest(device)
            if exchange is not None and exchange.seconds < math.inf:
                times.append(exchange.seconds)

        middle = (len(times) + len(self.awaited) - 1) // 2
        return sorted(times)[middle] if 0 <= middle < len(times) else math.inf
