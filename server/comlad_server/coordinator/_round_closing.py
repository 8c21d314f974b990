"""The policy that decides when the open round closes.

A round that has enough updates closes at the first of these moments:

- every awaited device has replied;
- the grace period ends, if there is one (see `GracePeriod`);
- the waiting budget is used up, if there is one (see `DelayAccount`);
- the deadline passes.

If a round has too few updates at its deadline, [devices] too_few decides whether to extend the
round, pause it without limit, skip it, or end the run. A round is not skipped before its deadline,
because attackers could otherwise use up all rounds with invalid replies. The exception is a round
that the devices' training scripts have declined.

A device that declines may be an attacker, so it must not end the wait for a device that the round
needs. That wait has no limit while the device works. The server cannot tell this case from an
honest script that declines while an attacker pretends to work, so it waits in both cases.
"""

import math
from collections.abc import Collection, Iterable, Mapping, Set

from comlad.errors import RoundError, join_names
from comlad.rounds import SHORTEST_DEADLINE_S
from comlad_server.coordinator._cohort import Cohort, ReplyStatus
from comlad_server.coordinator._exchanges import SILENCE_S, Exchanges
from comlad_server.coordinator._stragglers import Stragglers
from comlad_server.coordinator._tally import TallyPolicy, TooFew
from comlad_server.coordinator.events import (
    Action,
    DeadlineMissed,
    Delayed,
    Extended,
    MayClose,
    Paused,
    Process,
    StillWaiting,
    Stop,
    Transfer,
)

# The interval between notices about a long round.
_NOTICE_S = 30.0
# After the deadline, a reply may lower the median reply time and thus the remaining timeouts.
# Recomputing them visits every device, so it is done at most this often.
_RECHECK_S = 1.0


class RoundWait:
    """The wait for the replies of one round, from its broadcast at `now` on.

    Attributes:
        awaited: The devices that the round waits for even if it has enough updates.
        wakeup: The time of the next `review`.
        pause: The latest notice while the round waits without limit for more replies.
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
        self._settings = policy.devices
        self._stragglers = stragglers
        self.opened_at = now
        self.wakeup = now
        self.pause: Paused | None = None

        self.awaited = exchanges.connected.keys() & cohort.expected
        self.awaited.difference_update(stragglers.excuses.excused(self.awaited, now))
        for exchange in exchanges.owed.values():
            if exchange.has_timed_out:
                self.awaited.difference_update(exchange.process)
        self._disconnected: set[int] = set()  # awaited devices that left during this round

        # The time from the start of the round, or from its latest extension, to the deadline.
        self._period_s = self._settings.deadline_s or SHORTEST_DEADLINE_S
        self._deadline = now + self._period_s
        self._repeats_left = self._settings.repeats
        self._next_notice = now + _NOTICE_S
        # The deadline runs from the first review, because until then the driver may be too busy
        # with the previous round to read replies.
        self._is_paused = True

        self._delayed_since: float | None = None  # see `DelayAccount`
        # The devices that were awaited since then, and the time at which each wait has ended.
        self._delaying: dict[int, float] = {}
        self._budget_end = math.inf

    @property
    def max_stragglers(self) -> int:
        """The number of devices that may be attackers or stragglers: f, but at least one."""
        return max(self._settings.tolerated_per_round, 1)

    @property
    def fixed_end(self) -> float:
        """The time at which a round with enough updates closes even if devices make progress."""
        deadline = math.inf if self._settings.deadline_s is None else self._deadline
        return min(self._grace_end, self._budget_end, deadline)

    def review(self, samples: Mapping[int, int], now: float) -> list[Action]:
        """Decide whether the round closes now, and set `wakeup`.

        Args:
            samples: The sample count of each device; empty if updates are unweighted.
        """
        self._give_up_disconnected(now)
        too_few = self._policy.shortfall(self._cohort, samples)
        if too_few is None:
            self.pause = None
            self._note_delay(now)
        may_close = self._may_close(too_few, now)

        # The deadline is suspended while the round needs replies and nobody is connected.
        was_paused = self._is_paused
        needs_replies = too_few is not None and not may_close
        self._is_paused = needs_replies and not self._exchanges.connected
        if may_close:
            return [MayClose()]
        if self._is_paused:
            self.wakeup = math.inf
            return []
        if was_paused:
            self._deadline = now + self._period_s

        actions: list[Action] = []
        deadline = self._effective_deadline(too_few, now)
        if now >= deadline:
            actions = self._handle_deadline(too_few, now)
            deadline = self._deadline  # the round may have been extended
        elif now >= self._next_notice:
            if unanswered := sorted(self._cohort.unanswered):
                actions = [StillWaiting(self._cohort.round, unanswered, now - self.opened_at)]
            self._next_notice = now + _NOTICE_S

        timers = [deadline, self._next_notice, self._grace_end, self._budget_end]
        timers += self._reconnect_deadlines()
        self.wakeup = min((time for time in timers if time > now), default=math.inf)
        return actions

    @property
    def is_paused(self) -> bool:
        return self._is_paused

    def reschedule(self, now: float) -> None:
        """Bring `wakeup` forward if the latest event may have closed the round or ended a pause."""
        only_stragglers_remain = len(self.awaited) <= self.max_stragglers
        delay_may_begin = only_stragglers_remain and self._delayed_since is None
        has_grace = self._settings.grace is not None
        may_close = not self.awaited or has_grace or now >= self._budget_end
        if may_close or delay_may_begin or self._is_paused:
            self.wakeup = now
        elif now >= self._deadline:
            self.wakeup = min(self.wakeup, now + _RECHECK_S)

    def release(self, devices: Iterable[int]) -> None:
        """Stop awaiting devices that have a verdict, have declined or were dismissed."""
        self.awaited.difference_update(devices)

    def replied(self, devices: Iterable[int], now: float) -> None:
        """Note the end of a reply. It ends no delay if the round still awaits an update."""
        if self._delaying:
            self._end_delays(set(devices) - self.awaited, now)

    def await_ready_process(self, process: Process, now: float) -> None:
        """Await a process that has become ready during the round."""
        if self._settings.deadline_s is not None:
            return  # a fixed deadline would count against a process that had only part of the time
        exchange = self._exchanges.owed.get(process)
        if exchange is None:  # it has already replied, so it was not sent the round again
            return
        if not exchange.has_timed_out and not self._stragglers.excuses.is_excused(process, now):
            self._await(self._cohort.expected & set(process))

    def left(self, process: Process, now: float) -> None:
        """Keep awaiting a process that has disconnected, but only for a short time."""
        was_outage = self._is_outage
        self._disconnected.update(self.awaited.intersection(process))
        if self._is_outage and not was_outage:
            self._await(self._disconnected & self._cohort.expected)
        self.wakeup = now

    def credit_transfers(self, transfers: Mapping[Process, Transfer], now: float) -> None:
        """Postpone the progress timeouts of the processes whose replies are still expected."""
        exchanges = self._exchanges.latest_for(self._cohort.expected)
        unanswered = [exchange for exchange in exchanges if exchange.is_owed]
        # Until half of the devices have replied, the server's own link may be the bottleneck.
        half_have_replied = self._median_reply_s() < math.inf
        sharing_count = 1 if half_have_replied else len(unanswered)
        for exchange in unanswered:
            transfer = transfers.get(exchange.process)
            if transfer is not None:
                exchange.progress.credit_transfer(transfer, now, sharing_count)

    def charge_delay(self, now: float) -> Delayed | None:
        """Charge the round's delay to the devices that caused it."""
        if self._delayed_since is None:
            return None
        delays_s = {}
        for device, ended_at in sorted(self._delaying.items()):
            delays_s[device] = max(min(ended_at, now) - self._delayed_since, 0.0)
        self._delaying = {}
        return self._stragglers.delays.add_delays(delays_s)

    def _await(self, devices: Set[int]) -> None:
        """Await further devices. If the round is already delayed, they share the blame."""
        self.awaited.update(devices)
        if self._delayed_since is not None:
            self._delaying.update(dict.fromkeys(devices, math.inf))

    def _end_delays(self, devices: Iterable[int], now: float) -> None:
        for device in devices:
            if device in self._delaying:
                self._delaying[device] = min(self._delaying[device], now)

    @property
    def _grace_end(self) -> float:
        return self.opened_at + self._stragglers.grace.seconds

    def _may_close(self, too_few: TooFew | None, now: float) -> bool:
        """Return True if the round may close without waiting for its deadline."""
        cohort = self._cohort
        if too_few is not None:
            return not self.awaited and self._is_lost_to_declines
        if not self.awaited or now >= self._budget_end:
            return True
        if self._settings.grace is None:
            return False
        # The grace period does not wait for devices that are busy with an earlier round.
        all_recipients_replied = not cohort.with_status(ReplyStatus.BUSY)
        return now >= self._grace_end or all_recipients_replied

    def _note_delay(self, now: float) -> None:
        """Start counting the delay once only the slowest devices are awaited."""
        if self._delayed_since is not None or len(self.awaited) > self.max_stragglers:
            return
        delays = self._stragglers.delays
        delays.add_others(now - self.opened_at)
        self._delayed_since = now
        self._delaying = dict.fromkeys(self.awaited, math.inf)
        self._budget_end = now + delays.budget_s

    def _effective_deadline(self, too_few: TooFew | None, now: float) -> float:
        """The deadline, postponed for as long as the round must wait for a particular device."""
        cohort = self._cohort
        if too_few is not None and not cohort.missing and not self._settings.skips_rounds:
            return now  # waiting is futile, because rejected devices cannot reply again
        if now < self._deadline:
            return self._deadline

        needed = self.awaited if too_few is None else cohort.expected
        if self._has_no_limit(needed):
            return math.inf
        if self._settings.deadline_s is not None:
            return self._deadline
        median_reply_s = self._median_reply_s()
        exchanges = self._exchanges.latest_for(needed)
        timeouts = [exchange.times_out_at(median_reply_s) for exchange in exchanges]
        return max([self._deadline, *timeouts])

    def _has_no_limit(self, needed: Collection[int]) -> bool:
        """Return True if a needed device is exempt from deadlines and is working on its reply."""
        exempt: Iterable[int] = self._settings.always_await
        if self._settings.awaits_everybody:
            exempt = needed
        for device in exempt:
            process = self._exchanges.connected.get(device)
            if device in needed and process in self._exchanges.owed:
                return True
        return False

    def _handle_deadline(self, too_few: TooFew | None, now: float) -> list[Action]:
        """Close, extend or fail a round whose time is up."""
        cohort = self._cohort
        missing = sorted(cohort.missing)
        if too_few is not None and missing and self._settings.waits_without_limit:
            return [self._pause(too_few, missing, now)]

        actions: list[Action] = []
        if missing:
            overdue = self._mark_late(now)
            if late := sorted(cohort.unanswered):
                actions.append(DeadlineMissed(cohort.round, late, now - self.opened_at, overdue))
        if too_few is None:
            return [*actions, MayClose()]

        if self._is_anyone_active(now) and not self._settings.skips_rounds:
            self._repeats_left = self._settings.repeats  # only deadlines without progress count
        if self._is_skipped(now):
            return [*actions, MayClose()]

        reason = f"round {cohort.round}: {too_few.reason}"
        may_extend = self._settings.too_few != "stop" and self._repeats_left > 0
        if not may_extend or not missing:
            if missing:
                reason += (
                    f"; resume the run once the missing devices ({join_names(missing)}) are back"
                )
            return [*actions, Stop(RoundError(reason, code=too_few.code))]

        if declined := sorted(cohort.with_status(ReplyStatus.DECLINED)):
            reason += (
                f"; some scripts ({join_names(declined)}) have skipped the round; to skip such "
                'rounds without waiting, set [devices] too_few = "skip"'
            )
            missing = sorted(cohort.unanswered)
        actions.append(Extended(cohort.round, missing, reason, self._repeats_left))
        self._repeats_left -= 1
        self._extend(now)
        return actions

    def _pause(self, too_few: TooFew, missing: list[int], now: float) -> Paused:
        """Keep the round open for another deadline, which counts against no device or limit."""
        self._extend(now)
        self._next_notice = math.inf  # `Paused` replaces `StillWaiting`
        self.pause = Paused(self._cohort.round, missing, too_few.reason, now - self.opened_at)
        return self.pause

    def _is_skipped(self, now: float) -> bool:
        """Return True if a round with too few updates closes at its deadline without a step.

        With [devices] per_round, a round is first extended for devices that are still working.
        Otherwise a silent attacker could waste every round that also draws a slow honest device.
        """
        settings = self._settings
        if self._is_lost_to_declines:
            return True
        if not settings.skips_rounds:
            return self._policy.ends_in_skip(self._cohort) and not self._repeats_left

        allows_extension = settings.too_few == "repeat" and settings.deadline_s is None
        is_extended = allows_extension and self._repeats_left > 0 and self._is_anyone_active(now)
        return not is_extended

    @property
    def _is_lost_to_declines(self) -> bool:
        """True if scripts have declined the round, and the replies in progress cannot save it."""
        cohort = self._cohort
        if not self._policy.is_declined(cohort):
            return False
        exchanges = self._exchanges
        owing = {
            each for each in cohort.unanswered if exchanges.connected.get(each) in exchanges.owed
        }
        return not owing or not self._policy.would_suffice(cohort, owing)

    def _mark_late(self, now: float) -> list[Process]:
        """Note that the awaited devices missed the deadline, so later rounds need not await them.

        Returns:
            The awaited processes that still owe a reply.
        """
        self._stragglers.excuses.deadline_missed(self.awaited, now)
        exchanges = self._exchanges.latest_for(sorted(self.awaited))
        overdue = [exchange for exchange in exchanges if exchange.is_owed]
        uses_progress_timeouts = (
            self._settings.deadline_s is None and not self._settings.awaits_everybody
        )
        if uses_progress_timeouts:
            for exchange in overdue:
                exchange.has_timed_out = True
        return [exchange.process for exchange in overdue]

    def _extend(self, now: float) -> None:
        """Give the missing devices another deadline."""
        self._period_s = self._settings.deadline_s or SILENCE_S
        self._deadline = now + self._period_s
        self._next_notice = now + _NOTICE_S
        for exchange in self._exchanges.latest_for(self.awaited):
            exchange.has_timed_out = False
        if self._settings.deadline_s is not None:
            # The configured deadline has passed, so close as soon as there are enough replies.
            self.awaited = set()

    def _is_anyone_active(self, now: float) -> bool:
        """Return True if a missing device has recently transferred data, or is computing."""
        for exchange in self._exchanges.latest_for(self._cohort.expected):
            transferred_at = exchange.progress.transferred_at
            working_at = exchange.progress.working_at
            if transferred_at is not None and transferred_at > now - self._period_s:
                return True
            if exchange.is_owed and working_at is not None and working_at > now - SILENCE_S:
                return True
        return False

    @property
    def _is_outage(self) -> bool:
        """True if more devices have disconnected than attackers alone could account for.

        This is never true with [devices] quorum, which states how many devices a round needs.
        """
        return self._settings.quorum is None and len(self._disconnected) > self.max_stragglers

    def _give_up_disconnected(self, now: float) -> None:
        if self._is_outage:
            return  # the round waits for all of them until its deadline
        for device in self._disconnected & self.awaited:
            if self._reconnect_deadline(device) <= now:
                self.awaited.remove(device)
                self._end_delays([device], now)

    def _reconnect_deadlines(self) -> list[float]:
        if self._is_outage:
            return []
        return [self._reconnect_deadline(device) for device in self._disconnected & self.awaited]

    def _reconnect_deadline(self, device: int) -> float:
        """Return the time until which the round awaits a device that has disconnected."""
        exchange = self._exchanges.latest(device)
        if exchange is None or not exchange.is_owed:
            return -math.inf  # it has no work to continue, so stop waiting at once
        if exchange.reconnect_deadline is None:
            return math.inf  # it has already reconnected
        return exchange.reconnect_deadline

    def _median_reply_s(self) -> float:
        """Return the median reply time. Awaited devices count as infinitely slow."""
        cohort = self._cohort
        times = []
        for device in cohort.accepted | cohort.with_status(ReplyStatus.REJECTED):
            exchange = self._exchanges.latest(device)
            if exchange is not None and exchange.seconds < math.inf:
                times.append(exchange.seconds)

        device_count = len(times) + len(self.awaited)
        median_index = (device_count - 1) // 2
        if 0 <= median_index < len(times):
            return sorted(times)[median_index]
        return math.inf
