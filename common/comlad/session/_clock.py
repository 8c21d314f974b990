"""The simulated clock: drives the coordinator as the links of the [network] table would.

The coordinator alone decides when rounds open and close. This module produces the events that a
server would see: replies, signs of progress, and devices that leave or return.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from comlad.coordinator import SILENCE_S, Coordinator, Process, events
from comlad.errors import RoundError
from comlad.method import Local
from comlad.network import Delivery, Fleet, Timeline
from comlad.rounds import byzantine_devices
from comlad.runs import Participation
from comlad.session._arrivals import UNRECORDED, ArrivalSource, may_proceed
from comlad.session._processes import SimulatedProcesses

# A reply that is due when the round closes must not miss it because of a rounding error.
_MARGIN_S = 1e-9
# The interval between signs of progress, as for a device's Working messages.
_PROGRESS_S = 10.0
# A run ends if devices leave or return this often while it waits to open or close one round.
_MAX_CHANGES = 10_000
# Simulated devices do not inflate their transfers, so all of their bytes count as progress.
_UNLIMITED_BYTES = 2**62


class SimulatedClock(ArrivalSource):
    """Delivers replies when the links and computation times of a fleet would."""

    now: float

    def __init__(self, fleet: Fleet, processes: Iterable[Process], local: Local) -> None:
        self.now = 0.0
        self._fleet = fleet
        self._local = local
        self._timeline = Timeline(fleet)
        self._processes = list(processes)
        self._has_begun = False
        self._absent: set[Process] = set()
        self._next_change = 0.0  # the time at which a process next leaves or returns
        self._changes = 0  # since the current round began
        self._held: list[Process] = []  # attackers that reply at the last moment

    def begin(self, round: int, coordinator: Coordinator) -> Participation:
        if not self._has_begun:
            self._connect(coordinator)
        departed = coordinator.roster.departed(round)
        for process in [each for each in self._processes if departed.issuperset(each)]:
            self._processes.remove(process)
            self._disconnect(process, coordinator)

        self._changes = 0
        self._update_absences(coordinator, round)
        while not may_proceed(coordinator, self.now):
            self.now = self._next_change
            self._update_absences(coordinator, round)
        return UNRECORDED

    def exchange(self, network: SimulatedProcesses, sent: Sequence[Process]) -> None:
        coordinator = network.coordinator
        self._start(network, sent)
        while True:
            if self._held and self._release_time(coordinator) <= self.now:
                held = dict.fromkeys(self._held, self.now)
                self._held = []
                self._deliver(network, held)
            if may_proceed(coordinator, self.now):
                break
            self._advance(network)

        # If the round has closed without waiting for them, they send empty replies.
        coordinator.handle(events.Replied(self._held), self.now)
        self._held = []

    def local_steps(self, round: int) -> Mapping[int, int]:
        local = self._local
        if local.budget_s is None:
            return {}
        counts = [local.steps_in_budget(seconds) for seconds in self._fleet.step_seconds(round)]
        return {device: count for device, count in enumerate(counts) if count < local.steps}

    def state(self) -> Mapping[str, Any]:
        return {"now": self.now, "absent": sorted(self._absent), **self._timeline.state()}

    def restore(self, state: Mapping[str, Any]) -> None:
        self.now = state["now"]
        self._absent = {tuple(process) for process in state["absent"]}
        self._timeline.restore(state)

    def _connect(self, coordinator: Coordinator) -> None:
        """Connect the processes. Simulated time begins once all of them have joined."""
        self._has_begun = True
        # A resumed run may have different processes, or exchanges that no clock has timed.
        known = set(self._processes)
        self._absent &= known
        for process in {*coordinator.owed, *self._timeline.exchanges}:
            is_timed = process in self._timeline.exchanges or process in self._absent
            if process not in known or process not in coordinator.owed or not is_timed:
                self._disconnect(process, coordinator)

        present = [process for process in self._processes if process not in self._absent]
        coordinator.handle(events.Ready(present, resumes="reply"), self.now)
        may_proceed(coordinator, self.now)

    def _disconnect(self, process: Process, coordinator: Coordinator) -> None:
        self._timeline.cancel(process, self.now)
        coordinator.handle(events.Dismissed(process), self.now)

    def _advance(self, network: SimulatedProcesses) -> None:
        """Move on to the next moment at which something happens, and pass on its events."""
        coordinator = network.coordinator
        round = network.opened.plan.round
        interval_s = min(_PROGRESS_S, coordinator.devices.deadline_s or math.inf)
        next_progress = (math.floor((self.now + _MARGIN_S) / interval_s) + 1) * interval_s
        until = min(coordinator.next_wakeup(), self._release_time(coordinator), next_progress)
        if not coordinator.connected and not coordinator.awaited:
            until = math.inf  # only a returning process can end the pause

        arrivals = self._next_arrivals(network, min(until + _MARGIN_S, self._next_change))
        if arrivals:
            self._deliver(network, arrivals)
        elif self._next_change <= until + _MARGIN_S:
            self.now = self._next_change
            self._start(network, network.send(self._update_absences(coordinator, round)))
        else:
            self.now = max(self.now, until)
            if until == next_progress:
                self._report_progress(coordinator)

    def _start(self, network: SimulatedProcesses, processes: Sequence[Process]) -> None:
        """Put the exchanges of processes that were just sent the open round on the timeline."""
        if not processes:
            return
        fleet = self._fleet
        coordinator = network.coordinator
        round = network.opened.plan.round
        step_seconds = fleet.step_seconds(round)
        timing = fleet.network.attackers
        attackers: frozenset[int] = frozenset()
        if timing in ("first", "last"):
            attackers = byzantine_devices(coordinator.devices, fleet.seed, round)

        first: list[Process] = []
        for process in processes:
            if attackers.issuperset(process):
                waiting = first if timing == "first" else self._held
                waiting.append(process)
                continue
            seconds = [step_seconds[device] for device in coordinator.owed[process].devices]
            compute_s = max(each * self._local.steps_in_budget(each) for each in seconds)
            down_bytes, up_bytes = network.message_bytes(process)
            self._timeline.start(process, Delivery(self.now, compute_s, up_bytes), down_bytes)
        if first:
            self._deliver(network, dict.fromkeys(first, self.now))

    def _release_time(self, coordinator: Coordinator) -> float:
        """The time at which the held attackers reply: the last at which they are sure to count."""
        cohort = coordinator.cohort
        if not self._held or cohort is None:
            return math.inf
        others_are_busy = any(not cohort.sent.isdisjoint(each) for each in self._timeline.exchanges)
        if coordinator.fixed_end == math.inf and not others_are_busy:
            return self.now
        sent_at = min(coordinator.owed[process].sent_at for process in self._held)
        return min(coordinator.fixed_end, sent_at + SILENCE_S)

    def _next_arrivals(self, network: SimulatedProcesses, until: float) -> dict[Process, float]:
        """The times of the next replies, as many as arrive before the coordinator could react.

        Delivering replies together is much faster than delivering them one by one.
        """
        coordinator = network.coordinator
        devices = coordinator.devices
        cohort = network.opened.cohort
        deliveries = dict(self._timeline.exchanges)
        awaited = set(coordinator.awaited & cohort.sent)
        is_before_end = self.now < coordinator.fixed_end
        is_grace_known = devices.grace_factor is None or coordinator.grace_is_known

        arrivals: dict[Process, float] = {}
        while True:
            time, processes = self._timeline.next_replies(until)
            arrivals.update(dict.fromkeys(processes, time))
            awaited.difference_update(*processes)
            exchanges = [coordinator.owed[process] for process in processes]
            for exchange in exchanges:
                if exchange.is_expired:
                    process = exchange.process
                    network.count_expired(process, deliveries[process].reply_bytes)

            are_current = all(exchange.round == cohort.round for exchange in exchanges)
            awaits_many = len(awaited) > max(devices.tolerated_per_round, 1)
            if not (processes and are_current and awaits_many and is_before_end and is_grace_known):
                return arrivals

    def _deliver(self, network: SimulatedProcesses, arrivals: Mapping[Process, float]) -> None:
        self.now = max(self.now, *arrivals.values())
        self._start(network, network.deliver(arrivals))

    def _report_progress(self, coordinator: Coordinator) -> None:
        """Send the signs of life that a server would see from the busy processes."""
        transfers = {}
        for process, activity in self._timeline.activities(self.now).items():
            if activity.remaining_bytes == math.inf:  # its link has failed for good
                self._timeline.cancel(process, self.now)
                coordinator.handle(events.Left(process), self.now)
                continue
            total_bytes = _UNLIMITED_BYTES - round(activity.remaining_bytes)  # only growth counts
            transfers[process] = events.Transfer(total_bytes, _UNLIMITED_BYTES)
            # A device sends its first Working message only after one interval.
            busy_s = self.now - coordinator.owed[process].sent_at
            if activity.is_computing and busy_s + _MARGIN_S >= _PROGRESS_S:
                coordinator.handle(events.Working(process), self.now)
        coordinator.handle(events.Measured(transfers), self.now)

    def _update_absences(self, coordinator: Coordinator, round: int) -> list[events.Action]:
        """Let processes leave or return if that is due, and return the resulting actions."""
        self._changes += 1
        if self.now == math.inf or self._changes > _MAX_CHANGES:
            reason = "too few devices are ever present for long enough; check their absences"
            raise RoundError(f"round {round}: {reason}", code="too-few-replies")

        actions: list[events.Action] = []
        self._next_change = math.inf
        for process in self._processes:
            absences = self._fleet.computers[process[0]].absences
            if not absences:
                continue
            leaves_at, returns_at = min(absence.next(self.now) for absence in absences)
            is_absent = leaves_at <= self.now + _MARGIN_S
            self._next_change = min(self._next_change, returns_at if is_absent else leaves_at)

            if is_absent and process not in self._absent:
                self._absent.add(process)
                self._timeline.cancel(process, self.now)
                self._held = [each for each in self._held if each != process]
                coordinator.handle(events.Left(process), self.now)
            elif not is_absent and process in self._absent:
                self._absent.remove(process)
                coordinator.handle(events.Joined(process), self.now)
                actions += coordinator.handle(events.Ready([process]), self.now)
        return actions
