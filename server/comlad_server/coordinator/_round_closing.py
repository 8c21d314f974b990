"""The policy that decides when the open round closes.

A round that has enough updates closes at the first of these moments:

- no device is awaited any more;
- the waiting account cannot pay for any of the last f devices (see `_account.py`);
- the grace period or the deadline ends, if there is one.

The account is spent only on a device whose earlier reply times suggest that it can pay for the
whole wait. Otherwise the round leaves the device out at once, and the account saves up.

A round with too few updates waits while a missing device shows signs of life, and then follows
[devices] too_few. It is not skipped at once, because attackers could otherwise use up all rounds
with invalid replies. One exception is a round that the devices' training scripts have declined.
The other is a model that a caught attacker may have ruined, because a pending rollback happens only
when a round closes.

A shortfall is *ambiguous* if it may end in a skip, and all live devices may be attackers, as when
one script declines while another claims to work. After ten minutes, this wait is optional.
"""

import math
from collections.abc import Collection, Mapping, Set

from comlad.errors import RoundError, join_names
from comlad.rounds.device_settings import SHORTEST_DEADLINE_S
from comlad_server.coordinator._account import INITIAL_BALANCE_S
from comlad_server.coordinator._awaited import AwaitedDevices
from comlad_server.coordinator._cohort import MutableCohort, ReplyStatus
from comlad_server.coordinator._exchanges import LONGEST_SILENCE_S, SILENCE_S, Exchange, Exchanges
from comlad_server.coordinator._stall import Stall, stall_in_round
from comlad_server.coordinator._stragglers import Stragglers
from comlad_server.coordinator._tally import TallyPolicy, TooFew
from comlad_server.coordinator._timers import Timers
from comlad_server.coordinator.inputs import Process
from comlad_server.coordinator.outputs import (
    Action,
    DeadlineMissed,
    MayClose,
    RoundExtended,
    RoundPaused,
    RoundStillOpen,
    Stop,
)

# The interval between notices about a long round.
_NOTICE_S = 30.0
# The shortest interval between notices about a round that has too few updates.
_EXTENSION_S = 60.0


class RoundWait:
    """The wait for the replies of one round, from its broadcast at `now` on.

    Attributes:
        wakeup: The time of the next `review`.
        pause: The latest notice while the round waits without limit for more replies.
        is_paused: The round needs replies, but nobody is connected, so its deadline is suspended.
    """

    def __init__(
        self,
        cohort: MutableCohort,
        exchanges: Exchanges,
        policy: TallyPolicy,
        stragglers: Stragglers,
        now: float,
    ) -> None:
        self._cohort = cohort
        self._exchanges = exchanges
        self._policy = policy
        self._settings = policy.devices
        self._grace = stragglers.grace
        self._account = stragglers.account
        self._attacker_count = policy.devices.attackers_in_draw(cohort.absent_at_draw)
        self._spare_count = max(self._attacker_count, 1)  # `Devices.spare_count`, for this draw
        self._awaited = AwaitedDevices(
            cohort,
            exchanges,
            policy.devices,
            stragglers.reply_times,
            spare_count=self._spare_count,
            opened_at=now,
        )
        self._opened_at = now
        self._inactive_count = 0  # an upper bound on the silent or disconnected awaited devices
        self._exempt = policy.devices.exempt_from_budget
        self._timeouts = Timers()  # for the devices of the latest optional wait
        self._had_enough = False  # whether the round had enough updates during that wait

        self.wakeup = now
        self.pause: RoundPaused | None = None
        # The deadline runs from the first review, because until then the driver may be too busy
        # with the previous round to read replies.
        self.is_paused = True
        self._started_at = now  # the time of that review, or the end of the latest pause

        self._next_notice = now + _NOTICE_S
        self._next_extension = -math.inf
        self._ambiguous_since = math.inf
        self._has_reply = False
        self._account.earn(now)

    @property
    def awaited(self) -> Set[int]:
        """The devices that the round may wait for even if it has enough updates."""
        return self._awaited.devices

    @property
    def fixed_end(self) -> float:
        """The time at which a round with enough updates closes at the latest, as far as known."""
        return min(self._grace_end, self._deadline, self._budget_end)

    @property
    def silent(self) -> Set[int]:
        """The connected devices that owe a reply, but have no recent sign of life."""
        return (self._awaited.busy & self._cohort.unanswered) - self._awaited.responsive

    def stall(self, samples: Mapping[int, int]) -> Stall | None:
        """The devices without which the round cannot make a step, as of the last `review`."""
        if self._policy.shortfall(self._cohort, samples) is not None:
            return stall_in_round(self._cohort, self._policy, samples, self._awaited.responsive)
        if self._settings.awaits_everybody and (silent := sorted(self.silent)):
            return Stall(silent, len(silent), "f = 0, so a round waits for every connected device")
        return None

    def review(self, samples: Mapping[int, int], now: float) -> list[Action]:
        """Decide whether the round closes now, and set `wakeup`.

        Args:
            samples: The sample count of each device; empty if updates are unweighted.
        """
        changed = self._awaited.update(now)
        self._inactive_count = len(self.awaited) - len(self._awaited.connected)
        too_few = self._policy.shortfall(self._cohort, samples)
        if self.is_paused:
            self._started_at = now

        if too_few is None or self._is_lost_to_declines or self._cohort.may_be_poisoned:
            self.is_paused = False
            self.pause = None
            return self._review_stragglers(changed, now)

        self.is_paused = not self._exchanges.connected
        if self.is_paused:
            self._account.rest(now)
            self.wakeup = math.inf
            return []
        return self._review_shortfall(too_few, changed, now)

    def reschedule(self, now: float) -> None:
        """Bring `wakeup` forward if the latest input may have closed the round or ended a pause."""
        has_grace = self._settings.grace is not None
        if self._may_be_last_devices or has_grace or self.is_paused or now >= self._deadline:
            self.wakeup = now

    def stop_earning_if_due(self, samples: Mapping[int, int], now: float) -> None:
        """Note the end of the necessary wait, even if the driver is too busy for a `review`."""
        if not (self._account.is_earning and self._may_be_last_devices):
            return
        if self._policy.shortfall(self._cohort, samples) is not None:
            return
        self._awaited.update(now)  # the next optional wait begins by visiting all of its devices
        if not self._awaits_honest_device:
            self._account.rest(now)

    def release(self, devices: Collection[int]) -> None:
        """Stop awaiting devices that have a verdict, have declined or were dismissed."""
        self._awaited.release(devices)

    def replied(self, exchange: Exchange, *, has_parts: bool) -> None:
        """Note the end of a reply to this round."""
        self._awaited.replied(exchange, has_parts=has_parts)

        # A very small draw is ambiguous from its start, so its account would otherwise never earn.
        if not self._has_reply and len(self._cohort.devices) <= self._attacker_count:
            # Only an outage leaves the account idle for longer than an ambiguous wait.
            since = max(self._started_at, exchange.replied_at - LONGEST_SILENCE_S)
            self._account.earn_idle_time(since, exchange.replied_at)
        self._has_reply = True

    def await_ready_process(self, process: Process, now: float) -> None:
        """Await a process that has become ready during the round."""
        self._exchanges.note_activity(process, now)
        self._awaited.ready(process)
        self.wakeup = now

    def left(self, process: Process, now: float) -> None:
        """Keep awaiting a process that has disconnected, but only for a short time."""
        self._awaited.left(process, now)
        self._inactive_count += len(process)
        self.wakeup = now

    # A round that needs no further update.

    def _review_stragglers(self, changed: Set[int], now: float) -> list[Action]:
        if self._awaits_honest_device:
            self._account.earn(now)
            wait_until = math.inf
        else:
            self._spend(changed, now, has_enough=True)
            wait_until = self._timeouts.earliest() if self._timeouts.devices else now

        # The grace period does not wait for devices that are busy with an earlier round.
        has_grace = self._settings.grace is not None
        if has_grace and not self._cohort.with_status(ReplyStatus.BUSY):
            wait_until = now
        wait_until = min(wait_until, self._grace_end, self._deadline)
        if now < wait_until:
            return self._keep_waiting(wait_until, now)

        notices = self._report_stragglers(now)
        self._account.rest(now)
        return [*notices, MayClose()]

    def _affordable_until(self, device: int, now: float) -> float:
        """Return the time until which a straggler is worth waiting for; `now` if it is not."""
        end = min(self._budget_end, self._deadline)
        if not self._exchanges.owes_reply(device):  # as between the parts of a split reply
            return end
        expected_at = self._awaited.expected_at(device, now)
        if expected_at > end:
            return now

        # A device that is later than expected gets only what a new account could pay in this round.
        # Otherwise, one script that hangs late in a run would use up the savings of hours.
        factor = self._settings.wait_budget or 0.0
        spending_since = self._account.spending_since
        allowance_s = INITIAL_BALANCE_S + factor * (spending_since - self._opened_at)
        allowance_end = max(expected_at, spending_since) + allowance_s
        return min(end, allowance_end, self._awaited.overdue_at(device))

    def _report_stragglers(self, now: float) -> list[Action]:
        """Record or announce the reason why the closing round lacks some of its devices."""
        if not self.awaited:
            return []
        if now >= self._deadline:
            return self._report_missing(now)
        if self._grace_end < self._budget_end:
            return []

        if self._settings.wait_budget is not None:
            self._cohort.note_left_out(self._unaffordable(now))
        silent = self.awaited - self._awaited.live
        is_news = any(self._awaited.silent_at(device) > self._opened_at for device in silent)
        return self._report_missing(now) if is_news else []

    def _unaffordable(self, now: float) -> Collection[int]:
        """The busy devices that a larger budget would have awaited, despite any deadline."""
        busy = self._awaited.busy.intersection(self._awaited.live)
        if self._budget_end < self._deadline:
            return busy
        return [each for each in busy if self._awaited.expected_at(each, now) <= self._deadline]

    # A round with too few updates.

    def _review_shortfall(self, too_few: TooFew, changed: Set[int], now: float) -> list[Action]:
        optional_from = self._meter_shortfall(changed, now)
        if self._has_no_limit:
            return self._keep_waiting(math.inf, now)
        give_up_at = self._give_up_time()
        if now >= give_up_at:
            return [*self._report_missing(now), self._give_up(too_few)]

        notices: list[Action] = []
        if now >= max(self._overdue_time(), self._next_extension):
            notices = self._extend(too_few, give_up_at, now)
        extend_at = max(self._overdue_time(), self._next_extension)
        # A driver may pass on replies in batches, but no batch may extend past the grace period.
        timers = (give_up_at, extend_at, optional_from, self._grace_end)
        next_timer = min((time for time in timers if time > now), default=math.inf)
        return [*notices, *self._keep_waiting(next_timer, now)]

    def _meter_shortfall(self, changed: Set[int], now: float) -> float:
        """Tell the account about this wait, and return the time from which it is optional."""
        if self._is_ambiguous():
            self._ambiguous_since = min(self._ambiguous_since, now)
        else:
            self._ambiguous_since = math.inf

        optional_from = self._ambiguous_since + LONGEST_SILENCE_S
        if now >= optional_from:
            self._spend(changed, now, has_enough=False)
        elif self._awaited.live and optional_from == math.inf:
            self._account.earn(now)
        else:
            self._account.rest(now)
        return optional_from

    def _is_ambiguous(self) -> bool:
        """Return True if the round may be given up, and only attackers may be at work.

        This must include a round without live devices, or attackers could reset its timer.
        """
        may_give_up = self._gives_up_early or self._policy.ends_in_skip(self._cohort)
        may_be_attackers = len(self._awaited.connected) <= self._attacker_count
        return may_give_up and may_be_attackers and not self._awaits_trusted_device

    @property
    def _has_no_limit(self) -> bool:
        """True if a device that is exempt from deadlines is working on its reply."""
        if self._settings.awaits_everybody:
            return bool(self._awaited.busy)
        return not self._awaited.busy.isdisjoint(self._settings.always_await)

    def _give_up_time(self) -> float:
        """Return the time at which the round is given up, unless a device shows a sign of life."""
        cohort = self._cohort
        settings = self._settings
        if not cohort.missing and not settings.skips_rounds:
            return -math.inf  # waiting is futile, because rejected devices cannot reply again
        if settings.waits_without_limit:
            return math.inf
        if self._gives_up_early and settings.deadline_s is not None:
            return self._deadline

        active_at = self._awaited.last_active_at
        if self._gives_up_early:
            silent_at = active_at + SILENCE_S
        else:
            silent_at = max(active_at, self._started_at) + LONGEST_SILENCE_S
        earliest = self._started_at + (settings.deadline_s or SHORTEST_DEADLINE_S)
        return max(min(silent_at, self._budget_end), earliest)

    def _give_up(self, too_few: TooFew) -> Action:
        """Skip the round, or end the run."""
        cohort = self._cohort
        if self._may_be_skipped:
            return MayClose()

        reason = f"round {cohort.round}: {too_few.reason}"
        if missing := sorted(cohort.missing):
            reason += f"; resume the run once the missing devices ({join_names(missing)}) are back"
        return Stop(RoundError(reason, code=too_few.code))

    def _overdue_time(self) -> float:
        """Return the time from which the log explains that the round has too few updates."""
        if self._settings.deadline_s is not None:
            return self._deadline
        if self._awaited.live or self._gives_up_early:
            return math.inf
        return self._started_at + SHORTEST_DEADLINE_S

    def _extend(self, too_few: TooFew, give_up_at: float, now: float) -> list[Action]:
        """Announce that the round stays open."""
        cohort = self._cohort
        period_s = max(self._settings.deadline_s or 0.0, _EXTENSION_S)
        self._next_extension = now + period_s

        if self._settings.waits_without_limit:
            self._next_notice = math.inf  # `RoundPaused` replaces `RoundStillOpen`
            waited_s = now - self._opened_at
            self.pause = RoundPaused(cohort.round, sorted(cohort.missing), too_few.reason, waited_s)
            return [self.pause]

        self._next_notice = now + _NOTICE_S
        extensions_left = math.ceil((give_up_at - now) / period_s) - 1
        extended = RoundExtended(
            round=cohort.round,
            devices=sorted(cohort.unanswered),
            reason=f"round {cohort.round}: {too_few.reason}",
            extensions_left=extensions_left,
            may_be_skipped=self._may_be_skipped,
        )
        return [*self._report_missing(now), extended]

    @property
    def _may_be_skipped(self) -> bool:
        return self._settings.skips_rounds or self._policy.ends_in_skip(self._cohort)

    @property
    def _gives_up_early(self) -> bool:
        return self._settings.skips_rounds or self._settings.too_few == "stop"

    @property
    def _is_lost_to_declines(self) -> bool:
        """True if scripts have declined the round, and the replies in progress cannot save it."""
        cohort = self._cohort
        if not self._policy.is_declined(cohort):
            return False
        busy = self._awaited.busy - cohort.with_status(ReplyStatus.DECLINED)
        return not busy or not self._policy.would_suffice(cohort, busy)

    # Both kinds of rounds.

    def _spend(self, changed: Set[int], now: float, *, has_enough: bool) -> None:
        """Begin or continue an optional wait, and update the devices that it is for."""
        if self._account.spending_since == math.inf or has_enough != self._had_enough:
            changed = self.awaited | self._timeouts.devices
        self._had_enough = has_enough
        self._account.spend(now)  # fixes the start and the end of this wait

        timeouts = {device: self._timeout(device, now) for device in changed & self.awaited}
        self._timeouts.replace(changed, timeouts)
        expired = self._timeouts.pop_due(now)
        self._account.blame(changed | expired, self._timeouts.devices, now)

    def _timeout(self, device: int, now: float) -> float:
        """Return the time until which the optional wait is for a device; `now` if it is not."""
        if self._had_enough and self._settings.wait_budget is not None:
            return self._affordable_until(device, now)
        # Without a budget, every device that got this round may use the whole deadline.
        has_deadline = self._had_enough and self._settings.deadline_s is not None
        if device in self._awaited.live or (has_deadline and device in self._cohort.sent):
            return math.inf
        return now

    def _keep_waiting(self, until: float, now: float) -> list[Action]:
        """Schedule the next review, and return a notice if the round has been open for long."""
        actions: list[Action] = []
        if now >= self._next_notice:
            if unanswered := sorted(self._cohort.unanswered):
                actions = [RoundStillOpen(self._cohort.round, unanswered, now - self._opened_at)]
            self._next_notice = now + _NOTICE_S
        self.wakeup = min(until, self._next_notice, self._awaited.next_change)
        return actions

    def _report_missing(self, now: float) -> list[Action]:
        late = sorted(self._cohort.unanswered)
        if not late:
            return []
        return [DeadlineMissed(self._cohort.round, late, now - self._opened_at)]

    @property
    def _awaits_honest_device(self) -> bool:
        return self._awaits_trusted_device or len(self._awaited.connected) > self._spare_count

    @property
    def _awaits_trusted_device(self) -> bool:
        return not self._awaited.live.isdisjoint(self._exempt)

    @property
    def _may_be_last_devices(self) -> bool:
        """True if at most f active devices may remain. This avoids a review after each reply."""
        return len(self.awaited) - self._inactive_count <= self._spare_count

    @property
    def _deadline(self) -> float:
        return self._started_at + (self._settings.deadline_s or math.inf)

    @property
    def _grace_end(self) -> float:
        return self._opened_at + self._grace.seconds

    @property
    def _budget_end(self) -> float:
        """The time at which the account is empty; infinite unless it is being spent."""
        return self._account.spending_since + max(self._account.unreserved_s, 0.0)
