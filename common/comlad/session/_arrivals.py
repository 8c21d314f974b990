"""The simulated network, and the sources of arrivals that decide when it delivers replies."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import repeat
from typing import Any

from comlad.errors import RoundError
from comlad.rounds import Cohort, Roster
from comlad.runs import Direction, Participation
from comlad.session._rounds import OpenRound
from comlad.session._simulated_devices import SimulatedDevices
from comlad.wire import encode_report, parse_report, reply_bound, reply_size

# A simulated process is identified by the ids of its devices.
Process = tuple[int, ...]

_UNRESTRICTED = Participation()


@dataclass(eq=False)
class SimulatedProcesses:
    """The simulated processes during one round. Times are simulated seconds since the start."""

    opened: OpenRound
    roster: Roster
    devices: SimulatedDevices
    processes: Sequence[Process]  # those that have not been banned
    models: dict[Process, int | None]  # the `Broadcast.model_id` that each has; updated in place
    is_replay: bool

    def __post_init__(self) -> None:
        self._count = self.roster.devices.count
        self._deferred = set[int]()
        self._models_before = dict(self.models)

    def send(self, devices: Iterable[int], now: float) -> None:
        """Send the open round to the free participants among these devices."""
        opened = self.opened
        cohort = self.opened.cohort
        drawn = cohort.devices if cohort.participants is None else cohort.participants
        free = set(devices).intersection(drawn).difference(cohort.sent, cohort.earlier_rounds)
        processes = self._processes_of(free)
        self.roster.sent(cohort, free, now)
        opened.broadcast.count_simulated(processes, self.models, opened.byte_count)
        self.models.update(zip(processes, repeat(opened.broadcast.model_id)))
        if opened.plan.max_staleness:
            self.devices.compute(free)

    def message_bytes(self, process: Process) -> tuple[int, int]:
        """The sizes of the Round and the Reply of a process that was just sent the open round."""
        opened = self.opened
        payloads = self.devices.payloads
        down = opened.broadcast.size(process, self._models_before[process])
        if not self.devices.deferred.isdisjoint(process):  # their replies are not computed yet
            return down, reply_bound(opened.replies.method, len(process))
        return down, reply_size(opened.plan, map(payloads.get, process))

    def deliver(self, devices: Collection[int], now: float) -> None:
        """Pass the replies of these devices to the server, which drops those that have expired."""
        cohort = self.opened.cohort
        arrived = cohort.owing.intersection(devices)
        self.roster.replied(cohort, devices, now)
        # Attacks on the cache are computed last. Until then they count toward the quorum.
        if deferred := arrived & self.devices.deferred & cohort.missing:
            self._deferred |= deferred
            cohort.accept(*deferred)
        self._receive(arrived - self.devices.deferred)

    def count_expired(self, process: Process, size: int) -> None:
        """Count the message bytes of a reply that has arrived too late."""
        self.opened.byte_count.add_message(Direction.UP, [process], size)

    def finish(self) -> None:
        """Deliver the replies that wait for the end of the round."""
        opened = self.opened
        cohort = self.opened.cohort
        if self.is_replay and not opened.plan.max_staleness:  # every Round is answered
            silent = filter(cohort.arrived.isdisjoint, self._processes_of(cohort.sent))
            opened.inbox.receive_simulated([*silent], [None] * self._count)
        if self._deferred:
            self.devices.compute_deferred(self._deferred)
            cohort.missing |= cohort.accepted & self._deferred
            cohort.accepted -= self._deferred
            self._receive(self._deferred)

    def _receive(self, devices: set[int]) -> None:
        opened = self.opened
        computed = self.devices.payloads
        payloads = [computed.get(i) if i in devices else None for i in range(self._count)]
        opened.inbox.receive_simulated(self._processes_of(devices), payloads)
        for process in self._processes_of(devices) if self.devices.metrics else ():
            self._report(process, devices)

    def _report(self, process: Process, devices: set[int]) -> None:
        """Send the Report that precedes the reply of these devices."""
        opened = self.opened
        computed = self.devices.metrics
        metrics = [computed.pop(i, {}) if i in devices else {} for i in process]
        if any(metrics):
            round = opened.cohort.round_of(min(devices.intersection(process)))
            message = encode_report(round, metrics)
            opened.byte_count.add_message(Direction.UP, [process], len(message))
            if not self.is_replay:  # a replay uses the recorded reports
                opened.reports |= parse_report(message, process)[1]

    def _processes_of(self, devices: set[int]) -> Sequence[Process]:
        if len(devices) == self._count:
            return self.processes
        return [process for process in self.processes if not devices.isdisjoint(process)]


class ArrivalSource:
    """Decides which replies arrive in which round. In this base class they all arrive at once."""

    now: float | None = None  # in simulated seconds; None if the source has no clock
    is_replay = False  # the rounds have closed before, and must close again below the quorum

    def begin(self, round: int, roster: Roster) -> Participation:
        """Prepare a round. Its participants are drawn from the result's `participants`, if set."""
        return _UNRESTRICTED

    def exchange(self, network: SimulatedProcesses, cohort: Cohort, roster: Roster) -> None:
        """Send the open round and deliver replies. The round closes when this method returns."""
        network.send(cohort.devices, 0.0)
        network.deliver(cohort.devices, 0.0)

    def local_steps(self, round: int) -> Mapping[int, int]:
        """The number of steps of each device that [local] budget_s cuts short in a round."""
        return {}

    def state(self) -> Mapping[str, Any]:
        """A copy of the JSON values that a snapshot needs to continue after the last round."""
        return {}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Continue from a result of `state` that was not empty."""


class RecordedArrivals(ArrivalSource):
    """Repeats the arrivals of a recorded run, including any change of [devices] max_staleness."""

    is_replay = True

    def __init__(self, rounds: Sequence[Participation]) -> None:
        self._rounds = rounds
        self._steps = defaultdict[int, dict[int, int]](dict)
        for round, recorded in enumerate(rounds):  # a reply is computed before it arrives
            for device, steps in recorded.steps.items():
                self._steps[recorded.arrived.get(device, round)][device] = steps

    def local_steps(self, round: int) -> Mapping[int, int]:
        return self._steps.get(round, {})

    def begin(self, round: int, roster: Roster) -> Participation:
        if round >= len(self._rounds):
            raise RoundError(f"the recorded run was stopped after {round} rounds", code="stopped")
        recorded = self._rounds[round]
        if recorded.max_staleness != roster.devices.max_staleness:
            roster.devices = replace(roster.devices, max_staleness=recorded.max_staleness)
        # A device may fetch its lost state in the round in which its reply expires.
        late = recorded.pending.union(recorded.arrived, recorded.rejected, recorded.recovered)
        late -= recorded.sent
        roster.busy = {i: sent for i, sent in roster.busy.items() if i in late}
        return recorded

    def exchange(self, network: SimulatedProcesses, cohort: Cohort, roster: Roster) -> None:
        recorded = self._rounds[cohort.round]
        network.send(recorded.sent if recorded.max_staleness else cohort.devices, 0.0)
        network.deliver(recorded.accepted(roster.devices.count), 0.0)
        cohort.owing &= recorded.pending
