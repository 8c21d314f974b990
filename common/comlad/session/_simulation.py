"""A whole run in one process: the server's session and all devices, without a network.

The model is bit-identical to that of a networked run, and the same message bytes are counted.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import repeat
from typing import Protocol

from comlad.engine import (
    DeviceGroup,
    Outcome,
    Roster,
    ServerState,
    byzantine_devices,
    process_groups,
)
from comlad.errors import RoundError
from comlad.network import Fleet
from comlad.runs import Direction, Participation, RoundRecord, SiteReport
from comlad.session._arrivals import ArrivalSource, Process, Replay
from comlad.session._clock import SimulatedClock
from comlad.session._session import ClosedRound, Job, OpenRound, Session
from comlad.session._simulated_devices import Observer, SimulatedDevices
from comlad.session._simulated_hooks import simulated_hooks
from comlad.session._snapshot import Snapshot
from comlad.wire import encode_report, parse_report, reply_bound, reply_size


class SimulatedJob(Job, Protocol):
    """A job whose devices can run in this process."""

    @property
    def samples(self) -> Mapping[int, int]:
        """The sample count that each device claims; empty if replies are unweighted."""

    @property
    def shares_initial_model(self) -> bool:
        """True if devices can compute x_0 themselves."""

    @property
    def fleet(self) -> Fleet | None:
        """The links and speeds of the devices; None if time is not simulated."""

    def device_group(self) -> DeviceGroup:
        """Create all N devices; raises ConfigError if they cannot run in this process."""


class Simulation:
    """Runs a job with all its devices in this process.

    Limit BLAS to one thread, as in any run, because the number of threads changes the rounding.

    Args:
        job: The run.
        per_process: The number of devices per simulated process; they share a message and a link.
        participation: Replays a recorded run: each round's missing and rejected replies, sample
            counts and findings.
        arrivals: Decides when replies arrive, unless a run is replayed (default: the simulated
            clock if the job has a fleet, otherwise all at once).
        snapshot: The snapshot from which the run resumes.
        observe: Called with each assignment that devices compute, and their payloads.

    Attributes:
        recorded: The number of recorded rounds; None while a round is being recorded.

    Raises:
        ConfigError: The attack is an external program, or the snapshot does not fit the job.
    """

    def __init__(
        self,
        job: SimulatedJob,
        *,
        per_process: int = 1,
        participation: Sequence[Participation] | None = None,
        arrivals: ArrivalSource | None = None,
        snapshot: Snapshot | None = None,
        observe: Observer = lambda *_: None,
    ) -> None:
        self.session = session = Session(job, snapshot)
        roster, seed, self._samples = session.roster, job.method.seed, job.samples
        honest, byzantine = process_groups(roster.devices, seed, per_process)
        if (fleet := job.fleet) is not None:
            honest, byzantine = fleet.network.split(honest), fleet.network.split(byzantine)
            if arrivals is None and participation is None:
                arrivals = SimulatedClock(fleet, (*honest, *byzantine), job.method.local.settings)
        self.arrivals = (
            arrivals or ArrivalSource() if participation is None else Replay(participation)
        )
        self._attackers = frozenset[int]()
        if not roster.devices.redraw:
            self._attackers = byzantine_devices(roster.devices, seed)
        self._hooks = simulated_hooks(session, (*honest, *byzantine))
        states = {} if snapshot is None else snapshot.device_states()
        hooks = [hook.replied for hook in self._hooks]
        self._devices = SimulatedDevices(
            job.device_group(),
            self._attackers,
            states,
            hooks,
            observe,
            local_steps=self.arrivals.local_steps,
        )
        model = _known_model(job, session)
        self._network = _Network((*honest, *byzantine), model, self._devices, roster)
        if snapshot is not None:
            session.plans = plans = snapshot.busy_plans(job.method, session.state)
            roster.busy = {i: t for t, plan in plans.items() for i in plan.participants or ()}
            if clock := snapshot.summary.get("clock"):
                self.arrivals.restore(clock["arrivals"])
                roster.grace.restore(clock["grace"])
                self._network.models |= {tuple(ids): id for ids, id in clock.get("models", ())}
        self.recorded: int | None
        self._mark_recorded()

    def run_round(self) -> ClosedRound:
        """Run the next round; raises RoundError if too few replies are accepted."""
        session, source, roster = self.session, self.arrivals, self.session.roster
        round = session.state.round
        recorded = source.begin(round, roster)
        self._disconnect(roster.departed(round))
        opened = session.open_round(recorded.participants)
        opened.replay(recorded)
        opened.attack_sees_cache = recorded.attack_sees_cache
        if not source.is_replay:
            opened.attack_sees_cache = bool(opened.plan.max_staleness and self._devices.omniscient)
        opened.cohort.samples = self._samples
        self._devices.remote = self._attackers if recorded.was_networked else frozenset()
        self._devices.open(opened, recorded.recovered)
        self._network.exchange(opened, source)
        opened.cohort.samples = self._claimed_samples(opened, recorded)

        may_close = source.is_replay or roster.may_skip(opened.cohort)
        if not may_close and (too_few := roster.shortfall(opened.cohort)):
            raise RoundError(f"round {round}: {too_few.reason}", code=too_few.code)
        for hook in self._hooks:
            hook.closing(recorded)
        closed = session.close_round(opened)
        for hook in self._hooks:
            hook.closed(closed, recorded)
        self._devices.close(opened.cohort, closed.state, closed.pending)
        return closed

    def record(self, closed: ClosedRound, seconds: float = 0.0) -> RoundRecord:
        """Record the round that `run_round` returned, and evaluate the model if that is due."""
        self.recorded = None
        record = self.session.record(closed, seconds, self.arrivals.now)
        self._mark_recorded()
        return record

    def finish(self) -> None:
        """Give the final model to the devices, and add their metrics to the summary."""
        session, reports = self.session, dict[int, SiteReport]()
        if session.failure is None and (evaluator := session.method.local.evaluator) is not None:
            model, buffers = session.recorded_model, session.recorded_buffers
            for process in self._network.processes:
                metrics = [evaluator.final_metrics(i, model, buffers) for i in process]
                reports |= parse_report(encode_report(session.state.round, metrics), process)[1]
            session.add_final_reports(reports)

    def snapshot(self) -> Snapshot:
        """The state of the server and the devices after the last recorded round."""
        assert self.recorded is not None
        snapshot = self.session.snapshot(self._recorded_states)
        return snapshot.with_transit(*self._recorded_transit).with_downlink(*self._recorded_bases)

    def _mark_recorded(self) -> None:
        session = self.session
        self._recorded_states = self._devices.states
        clock: dict[str, object] = {}
        if arrivals := self.arrivals.state():
            grace, models = session.roster.grace.state(), [*self._network.models.items()]
            clock = {"arrivals": arrivals, "grace": grace, "models": models}
        # With a clock, the sizes of the downloads affect the arrivals, and thus the model.
        self._recorded_bases = (session.state.sent, session.delta_base) if clock else (None, None)
        self._recorded_transit = session.roster.busy, session.plans, clock
        self.recorded = session.state.round

    def _claimed_samples(self, opened: OpenRound, recorded: Participation) -> Mapping[int, int]:
        if not (self._samples and recorded.samples):
            return self._samples
        # In a recorded run, devices that never joined have claimed nothing.
        return {**{i: self._samples[i] for i in opened.cohort.accepted}, **recorded.samples}

    def _disconnect(self, departed: set[int]) -> None:
        """End the processes whose devices are all banned, and stop their attacks."""
        network, devices = self._network, self._devices
        if not departed or not any(map(departed.issuperset, network.processes)):
            return
        network.processes = [each for each in network.processes if not departed.issuperset(each)]
        # Banned honest devices are still computed, because an omniscient attacker simulates them.
        idle = self._attackers.difference(*network.processes)
        slots = [slot for slot, device in enumerate(devices.group.devices) if device not in idle]
        devices.group = devices.group.of_slots(slots)


class _Network:
    """Implements `Network`: moves rounds and replies, and counts their bytes."""

    def __init__(
        self,
        processes: Sequence[Process],
        model: int | None,
        devices: SimulatedDevices,
        roster: Roster,
    ) -> None:
        self.processes, self._devices, self._roster = processes, devices, roster
        self._count = roster.devices.count
        # The `Broadcast.model_id` of the model that each process has.
        self.models = dict.fromkeys(processes, model)

    def exchange(self, opened: OpenRound, source: ArrivalSource) -> None:
        """Let a source of arrivals run a round."""
        self._opened, cohort = opened, opened.cohort
        self._models_before, self._deferred = dict(self.models), set[int]()
        self._is_replay = source.is_replay
        source.exchange(self, cohort, self._roster)
        if source.is_replay and not opened.plan.max_staleness:  # every Round is answered
            silent = filter(cohort.arrived.isdisjoint, self._processes_of(cohort.sent))
            opened.inbox.receive_simulated([*silent], [None] * self._count)
        if self._deferred:
            self._devices.compute_deferred(self._deferred)
            cohort.missing |= cohort.accepted & self._deferred
            cohort.accepted -= self._deferred
            self._receive(self._deferred)
        del self._opened  # it holds the round's model

    def send(self, devices: Iterable[int], now: float) -> None:
        opened, cohort = self._opened, self._opened.cohort
        drawn = cohort.devices if cohort.participants is None else cohort.participants
        free = set(devices).intersection(drawn).difference(cohort.sent, cohort.late)
        processes = self._processes_of(free)
        self._roster.sent(cohort, free, now)
        opened.broadcast.count_simulated(processes, self.models, opened.byte_count)
        self.models.update(zip(processes, repeat(opened.broadcast.model_id)))
        if opened.plan.max_staleness:
            self._devices.compute(free)

    def message_bytes(self, process: Process) -> tuple[int, int]:
        opened, payloads = self._opened, self._devices.payloads
        down = opened.broadcast.size(process, self._models_before[process])
        if not self._devices.deferred.isdisjoint(process):  # their replies are not computed yet
            return down, reply_bound(opened.replies.method, len(process))
        return down, reply_size(opened.plan, map(payloads.get, process))

    def deliver(self, devices: Collection[int], now: float) -> None:
        cohort = self._opened.cohort
        arrived = cohort.owing.intersection(devices)
        self._roster.replied(cohort, devices, now)
        # Attacks on the cache are computed last. Until then they count toward the quorum.
        if deferred := arrived & self._devices.deferred & cohort.missing:
            self._deferred |= deferred
            cohort.accept(*deferred)
        self._receive(arrived - self._devices.deferred)

    def count_expired(self, process: Process, size: int) -> None:
        self._opened.byte_count.add_message(Direction.UP, [process], size)

    def _receive(self, devices: set[int]) -> None:
        opened, computed = self._opened, self._devices.payloads
        payloads = [computed.get(i) if i in devices else None for i in range(self._count)]
        opened.inbox.receive_simulated(self._processes_of(devices), payloads)
        for process in self._processes_of(devices) if self._devices.metrics else ():
            self._report(process, devices)

    def _report(self, process: Process, devices: set[int]) -> None:
        """Send the Report that precedes the reply of these devices."""
        opened, computed = self._opened, self._devices.metrics
        metrics = [computed.pop(i, {}) if i in devices else {} for i in process]
        if any(metrics):
            round = opened.cohort.round_of(min(devices.intersection(process)))
            message = encode_report(round, metrics)
            opened.byte_count.add_message(Direction.UP, [process], len(message))
            if not self._is_replay:  # a replay uses the recorded reports
                opened.reports |= parse_report(message, process)[1]

    def _processes_of(self, devices: set[int]) -> Sequence[Process]:
        if len(devices) == self._count:
            return self.processes
        return [process for process in self.processes if not devices.isdisjoint(process)]


def _known_model(job: SimulatedJob, session: Session) -> int | None:
    """The id of the model with which all devices join: x_0, or that of the previous round."""
    sent = session.state.sent
    if sent is None:
        return None
    if not session.state.round:
        return sent.id if job.shares_initial_model else None
    has_all = session.roster.devices.per_round is None
    return sent.updates[-1].base if sent.updates and has_all else None


def simulate(
    job: SimulatedJob, observe: Observer = lambda *_: None
) -> Iterator[tuple[ServerState, Outcome]]:
    """Yield the server's state and the outcome after each round, without recording anything."""
    simulation = Simulation(job, observe=observe)
    while not simulation.session.is_over:
        closed = simulation.run_round()
        yield closed.state, closed.outcome
