"""A whole run in one process: the server's session and all devices, without a network.

The model is bit-identical to that of a networked run, and the same bytes of messages are counted.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace

from comlad.audit import Auditor, CommittedStates
from comlad.compression import Payload
from comlad.engine import (
    Assignment,
    DeviceStates,
    Outcome,
    ServerState,
    device_messages,
    local_group,
    recover_states,
    states_after_round,
)
from comlad.errors import RoundError
from comlad.experiment import Prepared, process_groups
from comlad.runs import AuditRecord, Direction, Participation, RoundRecord
from comlad.session._session import ClosedRound, OpenRound, Session
from comlad.session._snapshot import Snapshot
from comlad.wire import count_state_message, encode_state_request, state_chunks

Observer = Callable[[Assignment, Sequence[Payload | None]], object]


class Simulation:
    """Runs the rounds of an experiment with all its devices in this process.

    Limit BLAS to one thread, as in any run: the number of threads changes the last bits.

    Args:
        prepared: The experiment.
        per_process: Devices per process in the networked run; affects only the byte counts.
        participation: To repeat a recorded run: for each round, which replies were missing or
            rejected, the devices' weights, and what audits found. None: all are accepted.
        snapshot: The snapshot of an earlier run to continue from.
        observe: Called in every round with the assignment of all devices and their payloads.

    Raises:
        ConfigError: The attack is an external program, or the snapshot does not fit the experiment.
    """

    def __init__(
        self,
        prepared: Prepared,
        *,
        per_process: int = 1,
        participation: Sequence[Participation] | None = None,
        snapshot: Snapshot | None = None,
        observe: Observer | None = None,
    ) -> None:
        devices = prepared.experiment.devices
        self.session = Session(prepared, snapshot)
        self._group = local_group(prepared)
        self._states: DeviceStates = {} if snapshot is None else snapshot.device_states()
        self._recorded_states = self._states  # after the last recorded round
        honest, byzantine = process_groups(devices, prepared.experiment.seed, per_process)
        self._processes = (*honest, *byzantine)
        self._participation, self._observe = participation, observe
        self._samples = prepared.samples
        self._committed = CommittedStates() if prepared.commitment_bytes else None
        self._gone: set[int] = set()  # devices that audits have excluded
        # The rounds of a recorded run did close, even if below the quorum.
        self._may_close = participation is not None or devices.skips_rounds
        downlink = prepared.experiment.downlink
        self._sends_changes = downlink.delta or downlink.bits is not None
        # The `Broadcast.model_id` of the model that each process has.
        self._models = dict.fromkeys(self._processes, _known_model(prepared, self.session.state))
        # The number of recorded rounds; None while one is being recorded.
        self.recorded: int | None = self.session.state.round

    def run_round(self) -> ClosedRound:
        """Run the next round.

        Raises:
            RoundError: Too few replies were accepted.
        """
        round, auditor = self.session.state.round, self.session.auditor
        if self._participation is not None and round >= len(self._participation):
            raise RoundError(f"the recorded run was stopped after {round} rounds")
        if auditor is not None and len(auditor.out) > len(self._gone):
            self._disconnect(auditor.gone(round))
        participation = (
            Participation() if self._participation is None else self._participation[round]
        )
        opened = self.session.open_round(participation.participants)
        plan, replies = opened.plan, opened.replies
        before = recover_states(
            self._group.estimator,
            plan,
            opened.estimator_states,
            self._states,
            participation.recovered,
        )
        opened.recovered.update(
            i for i, state in before.items() if state is not self._states.get(i)
        )
        assignment = plan.assignment_for(self._group.devices)
        group = self._group.of_slots(assignment.slots)
        payloads, after = (
            device_messages(group, assignment, before) if group.devices else ([], before)
        )
        if self._observe is not None:
            self._observe(assignment, payloads)
        if self._committed is not None:
            payloads = self._committed.commit(group, payloads, before, after)
        if len(payloads) < len(plan.tasks):
            sent = dict(zip(group.devices, payloads, strict=True))
            payloads = [sent.get(device) for device in range(len(plan.tasks))]
        opened.reject_as(participation)
        if left_out := participation.missing | participation.rejected.keys():
            payloads = [None if i in left_out else p for i, p in enumerate(payloads)]
        self._deliver(opened, payloads)
        if (
            self._samples and participation.samples
        ):  # as recorded: none of devices that never joined
            own = {device: self._samples[device] for device in replies.accepted}
            opened.samples = {**own, **participation.samples}
        elif self._samples:
            opened.samples = self._samples
        if not self._may_close and (shortfall := opened.shortfall(opened.samples)) is not None:
            raise RoundError(f"round {plan.round}: {shortfall}")
        recorded = participation.audit
        closed = self.session.close_round(opened, audited=recorded.audited if recorded else None)
        if auditor is not None:
            self._audit(auditor, closed, recorded)
        self._states = states_after_round(before, after, closed.state, participation.missing)
        return closed

    def record(self, closed: ClosedRound, seconds: float = 0.0) -> RoundRecord:
        """Evaluate the model after a round if that is due; returns its record, with these seconds.

        To be called after `run_round`, before the next one.
        """
        self.recorded = None
        record = self.session.record(closed, seconds)
        self._recorded_states = self._states
        self.recorded = closed.state.round
        return record

    def snapshot(self) -> Snapshot:
        """The state of server and devices after the last recorded round."""
        assert self.recorded is not None
        return self.session.snapshot(self._recorded_states)

    def _audit(self, auditor: Auditor, closed: ClosedRound, recorded: AuditRecord | None) -> None:
        """Audit a round; the findings of a recorded run replace those of this one."""
        audit, byte_count = closed.audit, closed.opened.byte_count
        assert audit is not None
        while not audit.is_complete:
            states = {}
            for request in audit.wanted():
                assert self._committed is not None
                device = request.device
                states[device] = self._committed.find(*request)
                stream = next(devices for devices in self._processes if device in devices)
                asked = encode_state_request(request)
                count_state_message(byte_count, Direction.DOWN, stream, device, asked)
                for chunk in state_chunks(request, states[device]):
                    count_state_message(byte_count, Direction.UP, stream, device, chunk)
            audit.compute(states)
        if recorded is None:
            auditor.conclude(audit)
        else:
            auditor.add(recorded.findings)
            model, replies = audit.digests()
            audit.record = replace(recorded, model_sha256=model, replies_sha256=replies)

    def _disconnect(self, gone: set[int]) -> None:
        """End the processes whose devices are all out, and stop their attacks."""
        self._gone, group = gone, self._group
        self._processes = tuple(each for each in self._processes if not gone.issuperset(each))
        assert group.secrets is not None
        # An omniscient attacker goes on to compute the others.
        idle = (group.secrets.always_byzantine or frozenset()).difference(*self._processes)
        self._group = group.of_slots(
            [i for i, each in enumerate(group.devices) if each not in idle]
        )

    def _deliver(self, opened: OpenRound, payloads: Sequence[Payload | None]) -> None:
        """Pass the payloads to the server, and count the bytes of broadcasts and replies."""
        processes: Sequence[tuple[int, ...]] = self._processes
        if opened.plan.participants is not None:
            processes = [devices for devices in processes if opened.plan.slots_for(devices) != ()]
        opened.broadcast.count_simulated(processes, self._models, opened.byte_count)
        opened.inbox.receive_simulated(processes, payloads)
        if self._sends_changes:
            self._models |= dict.fromkeys(processes, opened.broadcast.model_id)


def _known_model(prepared: Prepared, state: ServerState) -> int | None:
    """The id of the model with which all devices join: x_0, or that of the round before."""
    sent, experiment = state.sent, prepared.experiment
    if sent is None:
        return None
    if not state.round:
        return sent.id if experiment.start_from is None else None
    return sent.updates[-1].base if sent.updates and experiment.devices.per_round is None else None


def simulate(
    prepared: Prepared, observe: Observer | None = None
) -> Iterator[tuple[ServerState, Outcome]]:
    """Yield the server's state and the outcome after each round; nothing is recorded."""
    simulation = Simulation(prepared, observe=observe)
    while not simulation.session.is_over:
        closed = simulation.run_round()
        yield closed.state, closed.outcome
