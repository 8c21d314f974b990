"""The simulated clock: closes rounds as the server would on the links of the [network] table.

The roster decides when a round may close. This module adds the server's deadlines, and the devices
that are absent or that time their attacks. A process that owes a reply is sent nothing, and gets
the open round as soon as its late reply has arrived.
"""

from collections.abc import Iterable, Mapping
from itertools import chain
from math import inf
from typing import Any

from comlad.errors import RoundError
from comlad.method import Local
from comlad.network import Delivery, Fleet, Timeline
from comlad.rounds import (
    COMPUTATION_FACTOR,
    SHORTEST_DEADLINE_S,
    SILENCE_S,
    Cohort,
    Roster,
    byzantine_devices,
)
from comlad.runs import Participation
from comlad.session._arrivals import ArrivalSource, Process, SimulatedProcesses

# A reply that is due when the round closes must not miss it because of a rounding error.
_MARGIN_S = 1e-9
# A run ends if devices leave or return this often while it waits to start or close a round.
_MAX_SUSPENSIONS = 10_000


class SimulatedClock(ArrivalSource):
    """Delivers replies when the links and computation times of a fleet would."""

    now: float

    def __init__(self, fleet: Fleet, processes: Iterable[Process], local: Local) -> None:
        self._local = local
        self.now = 0.0
        self._fleet = fleet
        self._timeline = Timeline(fleet)
        self._processes = [*processes]
        absences = {each: fleet.computers[each[0]].absences for each in self._processes}
        self._absences = {process: own for process, own in absences.items() if own}
        self._absent = set[Process]()

    def begin(self, round: int, roster: Roster) -> Participation:
        """Wait until enough devices are present, and offer the idle ones for the draw."""
        for _ in range(_MAX_SUSPENSIONS):
            change = self._update_absences()
            present = [each for each in self._processes if each not in self._absent]
            if change == inf or not self._absent or roster.can_start([*chain(*present)]):
                break
            self.now = change
        else:
            reason = "too few devices are ever present at the same time; check their absences"
            raise RoundError(f"round {round}: {reason}", code="too-few-replies")
        # A resumed run may have different processes, or replies that no clock has timed.
        for process in self._timeline.exchanges.keys() - {*self._processes}:
            self._timeline.cancel(process, self.now)
        roster.free(roster.busy.keys() - {*chain(*self._timeline.exchanges)})
        idle = (each for each in present if each not in self._timeline.exchanges)
        return Participation(participants=tuple(chain(*idle)))

    def exchange(self, network: SimulatedProcesses, cohort: Cohort, roster: Roster) -> None:
        self._network = network
        self._cohort = cohort
        self._roster = roster
        self._start = self.now
        self._half_s = inf
        self._held = list[Process]()
        step_seconds = self._fleet.step_seconds(cohort.round)
        self._compute_s = [each * self._local.steps_in_budget(each) for each in step_seconds]
        self._send(network.processes)
        devices = roster.devices
        seconds = devices.deadline_s or SHORTEST_DEADLINE_S
        left = devices.repeats if devices.too_few == "repeat" and not devices.skips_rounds else 0
        while not self._wait(seconds) and roster.shortfall(cohort) and left:
            seconds = devices.deadline_s or SILENCE_S
            left = left - 1
        del self._network, self._cohort  # they hold the round's model

    def local_steps(self, round: int) -> Mapping[int, int]:
        if self._local.budget_s is None:
            return {}
        counts = map(self._local.steps_in_budget, self._fleet.step_seconds(round))
        return {device: k for device, k in enumerate(counts) if k < self._local.steps}

    def state(self) -> Mapping[str, Any]:
        return {"now": self.now, **self._timeline.state()}

    def restore(self, state: Mapping[str, Any]) -> None:
        self.now = state["now"]
        self._timeline.restore(state)

    def _wait(self, seconds: float) -> bool:
        """Deliver replies until the round may close (True), or for one deadline (False)."""
        cohort = self._cohort
        roster = self._roster
        change = self._update_absences()
        deadline = self.now + seconds
        is_extended = False
        suspensions = 0
        while True:
            closes = self._start + roster.wait_seconds(cohort)
            end = self._extended(deadline) if is_extended else deadline
            if len(self._absent) == len(self._processes):  # the deadline is suspended
                end = deadline = change + seconds
                if (suspensions := suspensions + 1) > _MAX_SUSPENSIONS:
                    reason = "no device is present for long enough to reply; check its absences"
                    raise RoundError(f"round {cohort.round}: {reason}", code="too-few-replies")
            if self._held:  # attackers reply at the last moment at which they count
                closes = self._start + roster.grace.seconds
                if min(closes, roster.devices.deadline_s or inf) == inf and not self._awaited():
                    closes = self.now
            until = max(self.now, min(closes, end))
            if arrivals := self._next_arrivals(min(until + _MARGIN_S, change)):
                self._deliver(arrivals)
                continue
            if change <= until + _MARGIN_S:
                self.now = change
                absent = self._absent
                change = self._update_absences()
                for process in self._absent - absent:
                    cohort.sent.difference_update(cohort.owing.intersection(process))
                    cohort.free(process)
                self._send(sorted(absent - self._absent))
                continue
            self.now = until
            if closes > end and not is_extended and roster.devices.deadline_s is None:
                is_extended = True
            elif self._held:
                held = self._held
                self._held = []
                self._deliver(dict.fromkeys(held, self.now))
            else:
                return closes <= end

    def _send(self, processes: Iterable[Process]) -> None:
        """Send the open round to the idle participants among these processes."""
        cohort = self._cohort
        timeline = self._timeline
        fleet = self._fleet
        idle = [
            each
            for each in processes
            if each not in timeline.exchanges and each not in self._absent
            if cohort.sent.isdisjoint(each) and cohort.earlier_rounds.keys().isdisjoint(each)
        ]
        if not idle:
            return
        self._network.send(chain(*idle), self.now)
        timing = fleet.network.attackers
        attackers = frozenset[int]()
        first = list[Process]()
        if timing in ("first", "last"):
            attackers = byzantine_devices(self._roster.devices, fleet.seed, cohort.round)
        for process in (each for each in idle if not cohort.sent.isdisjoint(each)):
            if attackers.issuperset(process):
                (first if timing == "first" else self._held).append(process)
                continue
            down, up = self._network.message_bytes(process)
            seconds = max(self._compute_s[i] for i in process if i in cohort.sent)
            timeline.start(process, Delivery(self.now, seconds, up), down)
        if first:
            self._deliver(dict.fromkeys(first, self.now))

    def _next_arrivals(self, until: float) -> dict[Process, float]:
        """The times of the next replies, as many as arrive before the server could react."""
        cohort = self._cohort
        grace = self._roster.grace
        arrivals = dict[Process, float]()
        awaited = cohort.owing & cohort.sent & cohort.missing
        is_known = grace.seconds < inf or self._roster.devices.grace_factor is None
        exchanges = dict(self._timeline.exchanges)
        while True:
            time, processes = self._timeline.next_replies(until)
            arrivals |= dict.fromkeys(processes, time)
            awaited.difference_update(*processes)
            until = min(until, self._start + grace.seconds)
            expired = [*filter(cohort.owing.isdisjoint, processes)]
            for process in expired:
                self._network.count_expired(process, exchanges[process].reply_bytes)
            if expired or not (processes and awaited and is_known):
                return arrivals

    def _deliver(self, arrivals: Mapping[Process, float]) -> None:
        cohort = self._cohort
        self.now = max(self.now, *arrivals.values())
        count = len(cohort.arrived)
        self._network.deliver([*chain(*arrivals)], self.now)
        for process, time in arrivals.items():
            self._roster.grace.replied(process, time)  # each has its own reply time
            if 2 * (count := count + len(process)) >= len(cohort.sent):
                self._half_s = min(self._half_s, time - self._start)
        self._send(arrivals)

    def _update_absences(self) -> float:
        """Disconnect the processes that are absent now, and return the time of the next change."""
        self._absent = set()
        change = inf
        for process, absences in self._absences.items():
            leaves, returns = min(each.next(self.now) for each in absences)
            if is_absent := leaves <= self.now + _MARGIN_S:
                self._absent.add(process)
                self._timeline.cancel(process, self.now)
            change = min(change, returns if is_absent else leaves)
        return change

    def _awaited(self) -> list[Process]:
        """The busy processes for which the round waits; all of them if it has too few replies."""
        busy = [*self._timeline.exchanges]
        if self._roster.shortfall(self._cohort) and not self._held:
            return busy
        return [each for each in busy if not self._cohort.sent.isdisjoint(each)]

    def _extended(self, deadline: float) -> float:
        """The default deadline, which waits for as long as an awaited process makes progress."""
        for process in self._awaited():
            exchange = self._timeline.exchanges[process]
            link = self._timeline.links[process[0]]
            since = max(exchange.sent_at, self._start)
            silences = [
                start + SILENCE_S
                for fails, returns in (each.next(since) for each in link.up.outages)
                if returns - (start := max(fails, since)) >= SILENCE_S
            ]
            if exchange.compute_s > (most := COMPUTATION_FACTOR * self._half_s + SILENCE_S):
                silences.append(since + most)
            if not silences:
                return inf
            deadline = max(deadline, min(silences))
        return deadline
