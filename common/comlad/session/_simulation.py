"""A whole run in one process: the server's session and all devices, without a network.

The model is bit-identical to that of a networked run, and the same message bytes are counted.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import repeat
from typing import Protocol

from comlad.compression import Payload
from comlad.engine import (
    Assignment,
    DeviceGroup,
    DeviceStates,
    Outcome,
    ServerState,
    byzantine_devices,
    device_messages,
    process_groups,
    recover_states,
    states_after_round,
)
from comlad.errors import RoundError
from comlad.runs import Participation, RoundRecord
from comlad.session._session import ClosedRound, Job, OpenRound, Session
from comlad.session._simulated_hooks import simulated_hooks
from comlad.session._snapshot import Snapshot

Observer = Callable[[Assignment, Sequence[Payload | None]], object]


class SimulatedJob(Job, Protocol):
    """A job whose devices can run in this process."""

    @property
    def samples(self) -> Mapping[int, int]:
        """The sample count that each device claims; empty if replies are unweighted."""

    @property
    def shares_initial_model(self) -> bool:
        """True if devices can compute x_0 themselves."""

    def device_group(self) -> DeviceGroup:
        """Create all N devices; raises ConfigError if they cannot run in this process."""


class Simulation:
    """Runs a job with all its devices in this process.

    Limit BLAS to one thread, as in any run, because the number of threads changes the rounding.

    Args:
        job: The run.
        per_process: The number of devices per simulated process; affects only the byte counts.
        participation: Replays a recorded run: each round's missing and rejected replies, sample
            counts and findings. By default every reply arrives.
        snapshot: The snapshot from which the run resumes.
        observe: Called in every round with the assignment of all devices and their payloads.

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
        snapshot: Snapshot | None = None,
        observe: Observer = lambda *_: None,
    ) -> None:
        self.session = session = Session(job, snapshot)
        self._group, self._samples = job.device_group(), job.samples
        self._states: DeviceStates = {} if snapshot is None else snapshot.device_states()
        self._recorded_states = self._states
        honest, byzantine = process_groups(session.roster.devices, job.method.seed, per_process)
        self._processes = (*honest, *byzantine)
        self._replayed, self._observe = participation, observe
        self._hooks = simulated_hooks(session, self._processes)
        # The `Broadcast.model_id` of the model that each process has.
        self._models = dict.fromkeys(self._processes, _known_model(job, session))
        self.recorded: int | None = session.state.round

    def run_round(self) -> ClosedRound:
        """Run the next round; raises RoundError if too few replies are accepted."""
        session, round = self.session, self.session.state.round
        if self._replayed is not None and round >= len(self._replayed):
            raise RoundError(f"the recorded run was stopped after {round} rounds", code="stopped")
        recorded = Participation() if self._replayed is None else self._replayed[round]
        self._disconnect(session.roster.departed(round))
        opened = session.open_round(recorded.participants)
        opened.replay(recorded)

        before = self._states_before(opened, recorded)
        payloads, after = self._compute(opened, before)
        absent = recorded.missing | recorded.rejected.keys()
        count = session.method.device_count
        self._deliver(opened, [None if i in absent else payloads.get(i) for i in range(count)])
        opened.cohort.samples = self._claimed_samples(opened, recorded)

        # The rounds of a recorded run did close, even below the quorum.
        may_close = self._replayed is not None or session.roster.devices.skips_rounds
        if not may_close and (too_few := session.roster.shortfall(opened.cohort)):
            raise RoundError(f"round {round}: {too_few.reason}", code=too_few.code)
        for hook in self._hooks:
            hook.closing(recorded)
        closed = session.close_round(opened)
        for hook in self._hooks:
            hook.closed(closed, recorded)
        self._states = states_after_round(before, after, closed.state, recorded.missing)
        return closed

    def record(self, closed: ClosedRound, seconds: float = 0.0) -> RoundRecord:
        """Record the round that `run_round` returned, and evaluate the model if that is due."""
        self.recorded = None
        record = self.session.record(closed, seconds)
        self._recorded_states, self.recorded = self._states, closed.state.round
        return record

    def snapshot(self) -> Snapshot:
        """The state of the server and the devices after the last recorded round."""
        assert self.recorded is not None
        return self.session.snapshot(self._recorded_states)

    def _states_before(self, opened: OpenRound, recorded: Participation) -> DeviceStates:
        estimator, known = self.session.method.estimator, opened.estimator_states
        states = recover_states(estimator, opened.plan, known, self._states, recorded.recovered)
        opened.cohort.recovered.update(i for i in states if states[i] is not self._states.get(i))
        return states

    def _compute(
        self, opened: OpenRound, before: DeviceStates
    ) -> tuple[dict[int, Payload | None], DeviceStates]:
        """The payloads by device id, and the devices' states after sending them."""
        assignment = opened.plan.assignment_for(self._group.devices)
        group = self._group.of_slots(assignment.slots)
        if not group.devices:
            return {}, before
        payloads, after = device_messages(group, assignment, before)
        self._observe(assignment, payloads)
        for hook in self._hooks:
            payloads = hook.replied(group.devices, payloads, before, after)
        return dict(zip(group.devices, payloads, strict=True)), after

    def _deliver(self, opened: OpenRound, payloads: Sequence[Payload | None]) -> None:
        """Pass the payloads to the server, and count the bytes of broadcasts and replies."""
        processes: Sequence[tuple[int, ...]] = self._processes
        if opened.plan.participants is not None:
            processes = [devices for devices in processes if opened.plan.slots_for(devices) != ()]
        opened.broadcast.count_simulated(processes, self._models, opened.byte_count)
        opened.inbox.receive_simulated(processes, payloads)
        self._models.update(zip(processes, repeat(opened.broadcast.model_id)))

    def _claimed_samples(self, opened: OpenRound, recorded: Participation) -> Mapping[int, int]:
        if not (self._samples and recorded.samples):
            return self._samples
        # In a recorded run, devices that never joined have claimed nothing.
        return {**{i: self._samples[i] for i in opened.cohort.accepted}, **recorded.samples}

    def _disconnect(self, departed: set[int]) -> None:
        """End the processes whose devices are all banned, and stop their attacks."""
        if not departed or not any(map(departed.issuperset, self._processes)):
            return
        self._processes = tuple(each for each in self._processes if not departed.issuperset(each))
        # Banned honest devices are still computed, because an omniscient attacker simulates them.
        devices, seed = self.session.roster.devices, self.session.method.seed
        attackers = frozenset() if devices.redraw else byzantine_devices(devices, seed)
        idle = attackers.difference(*self._processes)
        slots = [slot for slot, device in enumerate(self._group.devices) if device not in idle]
        self._group = self._group.of_slots(slots)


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
