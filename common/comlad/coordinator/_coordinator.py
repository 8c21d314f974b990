"""The coordinator: the only object that changes who counts in a round, and when it closes.

Two rules hold for this package. It does no I/O and reads no clock, so the same events at the same
times always give the same actions. It does not know which engine drives it.
"""

import math
from collections.abc import Collection, Iterable, Mapping, Set
from dataclasses import replace
from typing import Any

from comlad.aggregation import Weighting
from comlad.coordinator import events
from comlad.coordinator._closing import RoundWait
from comlad.coordinator._cohort import NO_CACHE, CacheView, Cohort, MutableCohort, ReplyStatus
from comlad.coordinator._exchanges import SILENCE_S, Exchange, Exchanges, Progress
from comlad.coordinator._final import FinalWait
from comlad.coordinator._roster import Ban, MutableRoster, Roster
from comlad.coordinator._settings import SHORTEST_DEADLINE_S, Devices, draw_participants
from comlad.coordinator._start import StartPolicy
from comlad.coordinator._stragglers import Stragglers
from comlad.coordinator._tally import Tally, TallyPolicy, TooFew
from comlad.coordinator.events import Action, Event, Process
from comlad.errors import RoundError


class Coordinator:
    """Coordinates the devices of one run. See the package's docstring for a driver's loop.

    Args:
        policy: The [devices] table, the aggregator and the weights.
        seed: The seed of the run, from which participants are drawn.
        samples: The sample counts that are already known, by device id.
        was_absent: For a resumed run, the devices that were absent at its checkpoint.
    """

    def __init__(
        self,
        policy: TallyPolicy,
        seed: int,
        samples: Mapping[int, int] | None = None,
        was_absent: Set[int] | None = None,
    ) -> None:
        self._policy = policy
        self._seed = seed
        self._now = 0.0
        self._roster = MutableRoster(samples or {})
        self._exchanges = Exchanges()
        self._stragglers = Stragglers(policy.devices)
        self._final = FinalWait(policy.devices, self._stragglers.delays)
        self._evictions: set[tuple[int, int]] = set()  # pairs of a device and a round
        self._returning: set[int] = set()  # reinstated devices that do not take part yet
        self._pending: dict[int, int] = {}  # between rounds: `Cohort.pending`, kept up to date

        self._start: StartPolicy | None = StartPolicy(policy.devices, was_absent)
        self._cohort: MutableCohort | None = None  # while a round is open
        self._last_closed: MutableCohort | None = None
        self._wait: RoundWait | None = None  # from the broadcast of the open round on
        self._wakeup = 0.0  # while there is no `_wait`
        self._next_notice: float | None = None  # while the run waits for devices to connect

    def handle(self, event: Event, now: float | None = None) -> list[Action]:
        """Apply an event, and return the actions that the driver must perform, in order.

        Args:
            now: The time in seconds on the driver's monotonic clock. Code without a clock omits
                it; the events from validation and audits need no time, and return no actions.
        """
        if now is not None:
            self._now = now
        if isinstance(event, events.Tick):
            return [*self._admit_returning(), *self._tick()]

        actions = self._apply(event)
        if self._wait is None:
            self._wakeup = self._now
        elif not isinstance(event, events.Measured | events.Working):
            self._wait.changed(self._now)
        return actions

    def next_wakeup(self) -> float:
        """The time at which the driver must send a `Tick` at the latest; it may be infinite."""
        if self._final.has_begun:
            return self._final.wakeup
        if self._wait is None:
            return self._wakeup
        return min(self._wait.wakeup, self._next_notice or math.inf)

    def open(
        self, round: int, cache: CacheView = NO_CACHE, candidates: Collection[int] | None = None
    ) -> Cohort:
        """Open a round and draw its participants. Nothing is sent until the event `Planned`.

        Args:
            cache: The cached updates; empty if rounds are synchronous.
            candidates: The devices to draw from, in a replay (default: the available devices).
        """
        devices = self.devices
        oldest = round - devices.max_staleness
        self._exchanges.forget_finished()
        earlier_rounds = {i: sent for i, sent in self._pending.items() if sent >= oldest}
        for exchange in self._exchanges.owed.values():
            exchange.is_expired = earlier_rounds.keys().isdisjoint(exchange.devices)

        participants = None
        if devices.per_round is not None:
            available = self._available() if candidates is None else set(candidates)
            available -= self._roster.departed(round) | earlier_rounds.keys()
            participants = draw_participants(devices, self._seed, round, available)
        cached = {
            device: computed
            for device, computed in cache.rounds.items()
            if computed >= oldest and (device, round) not in self._evictions
        }

        cache = CacheView(cached, cache.rejected)
        cohort = MutableCohort(round, devices.count, participants, earlier_rounds, cache)
        self._returning = {device for device in self._returning if self._owes_reply(device)}
        for device in self._roster.suspended | self._returning:
            cohort.suspend(device)
        for device, reason in self._roster.exclusions().items():
            cohort.exclude(device, reason)
        self._stragglers.grace.update()
        self._cohort = cohort
        self._start = None
        return cohort

    def close(self) -> Tally | TooFew:
        """Close the open round, and return the updates that count, or the reason to skip it."""
        cohort = self._cohort
        assert cohort is not None
        cohort.close(oldest_round=cohort.round + 1 - self.devices.max_staleness)
        self._pending = dict(cohort.pending)
        self._last_closed = cohort
        self._cohort = None
        self._wait = None
        self._wakeup = self._now
        return self._policy.tally(cohort, self._roster.samples)

    # Read-only views.

    @property
    def devices(self) -> Devices:
        """The [devices] table."""
        return self._policy.devices

    @property
    def roster(self) -> Roster:
        return self._roster

    @property
    def cohort(self) -> Cohort | None:
        """The devices of the open round; None between rounds."""
        return self._cohort

    @property
    def connected(self) -> Mapping[int, Process]:
        """The process of each device that can be sent rounds, by device id."""
        return self._exchanges.connected

    @property
    def owed(self) -> Mapping[Process, Exchange]:
        """The exchange of each process that owes a reply."""
        return self._exchanges.owed

    @property
    def pending(self) -> Mapping[int, int]:
        """Between rounds: by device id, the round of each reply that may still count."""
        return self._pending

    @property
    def awaited(self) -> Set[int]:
        """The devices that the open round waits for even if it has enough updates."""
        return frozenset() if self._wait is None else self._wait.awaited

    @property
    def fixed_end(self) -> float:
        """The last moment at which a reply is sure to count; infinite if progress decides."""
        return math.inf if self._wait is None else self._wait.fixed_end

    @property
    def grace_is_known(self) -> bool:
        """True once enough devices have replied to fix the length of the grace period."""
        return self._stragglers.grace.seconds < math.inf

    @property
    def final_missing(self) -> Set[int]:
        """The devices that have asked for the final model, and have not confirmed it."""
        return self._final.missing

    @property
    def final_received(self) -> Set[int]:
        """The devices that have confirmed the final model."""
        return self._final.received

    def absent(self) -> list[int]:
        """The ascending ids of the devices that are neither connected nor excluded."""
        if len(self._exchanges.connected) == self.devices.count:  # as in most rounds
            return []
        everyone = set(range(self.devices.count))
        return sorted(everyone - self._exchanges.connected.keys() - self._roster.excluded)

    def weighting(self) -> Weighting | None:
        """The weights of all devices; None if updates are unweighted, or no count is known."""
        samples = self._roster.samples
        weigh = self._policy.weigh
        return weigh(samples) if weigh is not None and samples else None

    def delays(self) -> events.Delayed | None:
        """The devices that have cost the run more time than all other devices needed."""
        return self._stragglers.delays.summary()

    def state(self) -> dict[str, Any]:
        """A copy of the exchanges and measurements between two rounds, as JSON values.

        Only a simulation can continue from it, because a real restart ends all exchanges.
        """
        return {
            "exchanges": self._exchanges.state(),
            "pending": list(self._pending.items()),
            "stragglers": self._stragglers.state(),
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        """Continue from a result of `state`, as if the run had never stopped."""
        self._exchanges.restore(state["exchanges"])
        self._pending = dict(state["pending"])
        self._stragglers.restore(state["stragglers"])
        self._start = None

    # The decisions.

    def _tick(self) -> list[Action]:
        if self._final.has_begun:
            return self._final.review(self._now)

        wait = self._wait
        if wait is None:
            return self._review_opening()

        actions = wait.review(self._roster.samples, self._now)
        if wait.is_paused:
            return self._wait_for_connections()
        self._next_notice = None
        if events.MayClose() in actions and (delayed := wait.finish(self._now)):
            return [delayed, *actions]
        return actions

    def _review_opening(self) -> list[Action]:
        opens_at = self._now
        advice = ""
        if self._start is not None:
            connected = self._exchanges.connected.keys()
            opens_at = self._start.starts_at(connected, self._roster.excluded, self._now)
            advice = self._start.advice(self._now)
        if opens_at <= self._now:
            if self._can_open():
                self._start = None
                self._next_notice = None
                return [events.MayOpen()]
            opens_at = math.inf
            advice = ""

        actions = self._wait_for_connections(advice)
        self._wakeup = min(opens_at, self._next_notice or math.inf)
        return actions

    def _can_open(self) -> bool:
        connected = self._exchanges.connected
        if self.devices.per_round is None or not connected:
            return bool(connected)
        excluded = self._roster.excluded
        unusable = sum(device in connected for device in excluded | self._roster.suspended)
        return self._policy.can_draw(len(connected) - unusable, len(excluded))

    def _wait_for_connections(self, advice: str = "") -> list[Action]:
        """Name the absent devices at regular intervals, or stop if none can ever return."""
        if len(self._roster.banned) == self.devices.count:
            error = RoundError("all devices have been banned", code="too-few-replies")
            return [events.Stop(error)]

        interval_s = SILENCE_S
        if self._start is not None:
            interval_s = self.devices.deadline_s or SHORTEST_DEADLINE_S
            if self._next_notice is None:  # devices usually need a moment to join
                self._next_notice = self._now + interval_s
        if self._next_notice is not None and self._now < self._next_notice:
            return []
        self._next_notice = self._now + interval_s
        return [events.Waiting(self.absent(), advice)]

    def _available(self) -> set[int]:
        """The devices that a round may draw. An asynchronous round skips busy processes."""
        available = self._exchanges.connected.keys() - self._roster.suspended
        if self.devices.max_staleness:
            available.difference_update(*self._exchanges.owed)
        return available

    # The events.

    def _apply(self, event: Event) -> list[Action]:
        match event:
            case events.Replied(processes):
                return self._replied(processes)
            case events.Planned():
                return self._planned()
            case events.Joined(process, is_returning, wants_model):
                self._final.joined(process, wants_model, self._now)
                return self._joined(process, is_returning)
            case events.Ready():
                return self._ready(event)
            case events.Dismissed(devices):
                return self._dismiss(devices)
            case _:
                self._note(event)
                return []

    def _note(self, event: Event) -> None:  # noqa: PLR0912  # one case for each event
        """Apply an event that requires no action."""
        cohort = self._cohort
        match event:
            case events.Left(process):
                self._left(process)
            case events.Published():
                self._final.begin(self._now)
            case events.Confirmed(process):
                self._final.confirmed(process, self._now)
            case events.Measured(transfers) if self._final.has_begun:
                self._final.measure(transfers, self._now)
            case events.Working(process) if self._final.has_begun:
                self._final.work(process, self._now)
            case events.Measured(transfers):
                if self._wait is not None:
                    self._wait.measure(transfers, self._now)
            case events.Working(process):
                if (exchange := self._exchanges.owed.get(process)) is not None:
                    exchange.progress.work(self._now)
            case events.ReplyLost(process):
                self._forget_pending(process)
            case events.RolledBack():
                self._rolled_back()
            case events.Claimed(samples):
                if self._policy.weigh is not None:
                    self._roster.claim(samples)
            case events.Banned(device, reason, first_round):
                self._roster.ban(device, Ban(reason, first_round))
                self._note(events.Excluded(device, reason))
            case events.Revoked(device, reason):
                self._roster.revoke(device, reason)
            case events.Suspended(device):
                self._roster.suspend(device)
                self._returning.discard(device)
            case events.Reinstated(device):
                self._reinstate(device)
            case events.Evicted(device, round):
                self._evictions.add((device, round))
            case events.StalenessChanged(max_staleness):
                devices = replace(self.devices, max_staleness=max_staleness)
                self._policy = replace(self._policy, devices=devices)
        if cohort is not None:
            self._release(_note_in_cohort(cohort, event))

    def _planned(self) -> list[Action]:
        cohort = self._cohort
        assert cohort is not None
        drawn = cohort.devices if cohort.participants is None else cohort.participants
        actions = self._send(self._exchanges.processes_of(drawn))
        self._wait = RoundWait(cohort, self._exchanges, self._policy, self._stragglers, self._now)
        return actions

    def _send(self, processes: Iterable[Process]) -> list[Action]:
        """Send the open round to those of these connected processes that owe no reply."""
        cohort = self._cohort
        assert cohort is not None
        sent = []
        asked: list[int] = []
        for process in processes:
            devices = self._devices_to_ask(process)
            if not devices or process in self._exchanges.owed:
                continue
            progress = self._progress_in_round(process)
            self._exchanges.begin(Exchange(process, devices, cohort.round, self._now, progress))
            sent.append(process)
            asked += devices

        cohort.send(asked)
        self._stragglers.grace.sent(asked)
        return [events.Send(sent)] if sent else []

    def _devices_to_ask(self, process: Process) -> tuple[int, ...]:
        """The participants in a process; empty if the open round needs no reply from it."""
        cohort = self._cohort
        assert cohort is not None
        devices = process
        if cohort.participants is not None:
            devices = tuple(device for device in process if cohort.is_drawn(device))
        suspended = cohort.with_status(ReplyStatus.SUSPENDED)
        is_suspended = all(device in suspended for device in devices)
        return () if is_suspended or cohort.any_replied(process) else devices

    def _progress_in_round(self, process: Process) -> Progress:
        """Joining again must not give a process more time for the same round."""
        assert self._cohort is not None
        for exchange in self._exchanges.of(process):
            if exchange.round == self._cohort.round:
                return exchange.progress
        return Progress(self._now, self.devices.min_bytes_per_s)

    def _replied(self, processes: Iterable[Process]) -> list[Action]:
        """End exchanges. A process that has answered an earlier round is sent the open one."""
        cohort = self._cohort
        arrived: list[int] = []
        behind = []
        for process in processes:
            exchange = self._exchanges.owed.get(process)
            if exchange is None:
                continue
            self._exchanges.end(exchange)
            exchange.replied_at = self._now
            if cohort is None:
                self._forget_pending(process)
                continue

            self._stragglers.grace.replied(exchange.devices, exchange.seconds)
            if exchange.round == cohort.round:
                arrived += exchange.devices
                continue
            if cohort.any_replied(process):
                arrived += cohort.earlier_rounds.keys() & process
            else:
                cohort.give_up(process)
                behind.append(process)
            is_too_late = exchange.round < cohort.round - self.devices.max_staleness
            if is_too_late and self.devices.grace_factor is not None:
                cohort.note_too_late(exchange.devices, exchange.round)

        if cohort is None:
            return []
        cohort.arrive(arrived)
        if not behind:
            return []
        self._release_idle(behind)
        return self._send([each for each in behind if each[0] in self._exchanges.connected])

    def _joined(self, process: Process, is_returning: bool) -> list[Action]:
        """Offer a process to continue its exchange, and abandon all others of its devices."""
        self._exchanges.disconnect(process)
        for device in process:
            self._roster.readmit(device)

        actions: list[Action] = []
        for exchange in self._exchanges.of(process):
            if is_returning and exchange.process == process and self._can_resume(exchange):
                actions.append(events.OfferResume(process))
            else:
                actions.append(self._abandon(exchange))
        return actions

    def _can_resume(self, exchange: Exchange) -> bool:
        """Return True if the open round would still count the reply of an exchange."""
        cohort = self._cohort
        if cohort is None or not exchange.is_owed or exchange.is_expired:
            return False
        return not cohort.any_replied(exchange.process)

    def _ready(self, event: events.Ready) -> list[Action]:
        actions: list[Action] = []
        for process in event.processes:
            self._exchanges.connect(process)
            exchange = self._exchanges.owed.get(process)
            if exchange is None:
                continue
            # A reply must be awaited even if it has expired since the offer: it is on its way.
            can_download = event.resumes == "download" and self._can_resume(exchange)
            if event.resumes == "reply" or can_download:
                exchange.awaited_until = None
                actions.append(events.Resume(process))
            else:
                actions.append(self._abandon(exchange))

        if self._wait is not None:
            actions += self._send(event.processes)
            for process in event.processes:
                self._wait.joined_late(process, self._now)
        return actions

    def _reinstate(self, device: int) -> None:
        if device not in self._roster.suspended:
            return
        self._roster.reinstate(device)
        self._returning.add(device)
        if self._wait is not None:
            self._wait.wakeup = self._now

    def _admit_returning(self) -> list[Action]:
        """Add reinstated devices to the open round, and send it to them if necessary."""
        cohort = self._cohort
        if not self._returning or cohort is None or self._wait is None:
            return []

        admitted = []
        for device in sorted(self._returning):
            exchange = self._exchanges.latest(device)
            is_busy = self._owes_reply(device)
            # A reply to an earlier round must arrive first, or it could be taken for a new one.
            if is_busy and exchange is not None and exchange.round != cohort.round:
                continue
            cohort.reinstate(device, is_busy=is_busy)
            admitted.append(device)
        self._returning.difference_update(admitted)

        processes = self._exchanges.processes_of(cohort.expected & set(admitted))
        actions = self._send(processes)
        for process in processes:
            self._wait.joined_late(process, self._now)
        return actions

    def _owes_reply(self, device: int) -> bool:
        exchange = self._exchanges.latest(device)
        return exchange is not None and exchange.is_owed and device in exchange.devices

    def _left(self, process: Process) -> None:
        self._final.left(process, self._now)
        self._exchanges.disconnect(process)
        if (exchange := self._exchanges.owed.get(process)) is not None:
            exchange.disconnect(self._now)
        if self._wait is not None:
            self._wait.left(process, self._now)

    def _dismiss(self, devices: Collection[int]) -> list[Action]:
        self._final.left(devices, self._now)
        self._exchanges.disconnect(devices)
        self._release(devices)
        return [self._abandon(exchange) for exchange in self._exchanges.of(devices)]

    def _abandon(self, exchange: Exchange) -> Action:
        """Give up the reply of an exchange. Its participants can then be sent the open round."""
        if exchange.is_owed:
            self._exchanges.end(exchange)
            self._forget_pending(exchange.process)
            if self._cohort is not None:
                self._cohort.give_up(exchange.process)
                self._release_idle([exchange.process])
        return events.Abandon(exchange.process)

    def _rolled_back(self) -> None:
        """Drop the replies in transit. Hooks and the record must agree that none is pending."""
        self._pending = {}
        if self._last_closed is not None:
            self._last_closed.drop_pending()

    def _forget_pending(self, process: Process) -> None:
        for device in process:
            self._pending.pop(device, None)

    def _release(self, devices: Iterable[int]) -> None:
        if self._wait is not None:
            self._wait.release(devices)

    def _release_idle(self, processes: Iterable[Process]) -> None:
        """Stop awaiting the devices that have dropped out of the open round."""
        assert self._cohort is not None
        for process in processes:
            self._release([device for device in process if device not in self._cohort.expected])


def _note_in_cohort(  # noqa: PLR0911  # one case for each event
    cohort: MutableCohort, event: Event
) -> Collection[int]:
    """Apply an event to the open round, and return the devices that it no longer awaits."""
    match event:
        case events.Accepted(devices):
            cohort.accept(devices)
            return devices
        case events.Declined(devices):
            cohort.decline(devices)
            return cohort.with_status(ReplyStatus.DECLINED) & set(devices)
        case events.Rejected(device, reason, code):
            cohort.reject(device, reason, code)
            return [device]
        case events.Discarded(device):
            cohort.forget_steps(device)  # a second attempt makes its own claim
            return [device]
        case events.Excluded(device, reason):
            cohort.exclude(device, reason)
            return [device]
        case events.Suspended(device):
            cohort.suspend(device)
            return [device]
        case events.Retracted(devices):
            cohort.retract(devices)
        case events.Shortened(device, steps):
            cohort.note_steps(device, steps)
        case events.Recovered(device):
            cohort.note_recovered(device)
        case events.Evicted(device, round) if round == cohort.round:
            cohort.evict(device)
    return ()
