"""A whole run in one process: the server's session and all devices, without a network.

The model is bit-identical to that of a networked run, and the same message bytes are counted.
"""

from collections.abc import Sequence
from dataclasses import replace
from itertools import chain

from comlad.audit import Auditor, CommittedStates
from comlad.errors import RoundError
from comlad.rounds import process_groups
from comlad.runs import ByteCount, Direction, Participation, RoundRecord, SiteReport
from comlad.session._arrivals import ArrivalSource, Process, RecordedArrivals, SimulatedProcesses
from comlad.session._clock import SimulatedClock
from comlad.session._rounds import ClosedRound
from comlad.session._session import Job, Session
from comlad.session._simulated_devices import Observer, SimulatedDevices
from comlad.session._snapshot import Snapshot
from comlad.wire import (
    count_state_message,
    encode_report,
    encode_state_request,
    parse_report,
    state_chunks,
)


class Simulation:
    """Runs a job with all its devices in this process.

    Limit BLAS to one thread, as in any run, because the number of threads changes the rounding.

    Args:
        per_process: The number of devices per simulated process; they share a message and a link.
        participation: Replays a recorded run: each round's missing and rejected replies, sample
            counts and findings.
        arrivals: Decides when replies arrive, unless a run is replayed (default: the simulated
            clock if the job has a fleet, otherwise all at once).
        snapshot: The snapshot from which the run resumes.
        observe: Called with each assignment that devices compute, and their payloads.

    Raises ConfigError if the attack is an external program, or the snapshot does not fit the job.
    """

    def __init__(
        self,
        job: Job,
        *,
        per_process: int = 1,
        participation: Sequence[Participation] | None = None,
        arrivals: ArrivalSource | None = None,
        snapshot: Snapshot | None = None,
        observe: Observer = lambda *_: None,
    ) -> None:
        self.session = session = Session(job, snapshot)
        roster = session.roster
        seed = job.method.seed
        self._samples = job.samples
        honest, byzantine = process_groups(roster.devices, seed, per_process)
        if (fleet := job.fleet) is not None:
            honest = fleet.network.split(honest)
            byzantine = fleet.network.split(byzantine)
        self._processes = processes = [*honest, *byzantine]
        self._process_of = {device: process for process in processes for device in process}
        if participation is not None:
            arrivals = RecordedArrivals(participation)
        elif arrivals is None and fleet is not None:
            arrivals = SimulatedClock(fleet, processes, job.method.local.settings)
        self.arrivals = arrivals or ArrivalSource()
        self.auditor = next((hook for hook in session.hooks if isinstance(hook, Auditor)), None)
        commits = self.auditor is not None and self.auditor.has_commitments
        committed = CommittedStates(job.method.estimator) if commits else None
        attackers = frozenset(() if roster.devices.redraw else chain(*byzantine))
        states = {} if snapshot is None else snapshot.device_states()
        self._devices = SimulatedDevices(
            job.device_group(), attackers, states, committed, observe, self.arrivals.local_steps
        )
        model = _known_model(job, session)
        self._models: dict[Process, int | None] = dict.fromkeys(processes, model)
        if snapshot is not None:
            session.plans = plans = snapshot.busy_plans(job.method, session.state)
            roster.busy = {i: t for t, plan in plans.items() for i in plan.participants or ()}
            if clock := snapshot.summary.get("clock"):
                self.arrivals.restore(clock["arrivals"])
                roster.grace.restore(clock["grace"])
                self._models |= {tuple(ids): id for ids, id in clock.get("models", ())}
        self.recorded: int | None  # the number of recorded rounds; None while one is being recorded
        self._mark_recorded()

    def run_round(self) -> ClosedRound:
        """Run the next round; raises RoundError if too few replies are accepted."""
        session = self.session
        source = self.arrivals
        roster = self.session.roster
        round = session.state.round
        recorded = source.begin(round, roster)
        self._disconnect(roster.departed(round))
        opened = session.open_round(recorded.participants)
        opened.replay(recorded)
        opened.attack_sees_cache = recorded.attack_sees_cache
        if not source.is_replay:
            opened.attack_sees_cache = bool(opened.plan.max_staleness and self._devices.omniscient)
        opened.cohort.samples = self._samples
        self._devices.open(opened, recorded)
        processes = self._processes
        models = self._models
        network = SimulatedProcesses(
            opened, roster, self._devices, processes, models, source.is_replay
        )
        source.exchange(network, opened.cohort, roster)
        network.finish()
        # Devices that never joined have claimed nothing. A script's rejected reply is not computed
        # again, but its count still affects the cap.
        if roster.weigh and recorded.samples:
            accepted = {i: self._samples[i] for i in opened.cohort.accepted & self._samples.keys()}
            opened.cohort.samples = {**accepted, **recorded.samples}

        may_close = source.is_replay or roster.may_skip(opened.cohort)
        if not may_close and (too_few := roster.shortfall(opened.cohort)):
            raise RoundError(f"round {round}: {too_few.reason}", code=too_few.code)
        if self.auditor is not None:
            self.auditor.forced = recorded.audit.audited if recorded.audit else None
        closed = session.close_round(opened)
        if self.auditor is not None:
            self._audit(self.auditor, opened.byte_count, recorded)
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
        session = self.session
        reports = dict[int, SiteReport]()
        if session.failure is None and (evaluator := session.method.local.evaluator) is not None:
            final = session.recorded_state
            for process in self._processes:
                metrics = [evaluator.final_metrics(i, final.model, final.buffers) for i in process]
                reports |= parse_report(encode_report(session.state.round, metrics), process)[1]
            session.add_final_reports(reports)

    def snapshot(self) -> Snapshot:
        """The state of the server and the devices after the last recorded round."""
        assert self.recorded is not None
        return self.session.snapshot(self._recorded_states).with_transit(*self._recorded_transit)

    def _audit(self, auditor: Auditor, byte_count: ByteCount, recorded: Participation) -> None:
        """Complete the audits of a round before it is recorded, and count their bytes."""
        audit = auditor.audit
        committed = self._devices.committed
        while not audit.is_complete:
            states = {}
            for request in audit.wanted():
                assert committed is not None
                device = request.device
                stream = self._process_of[request.device]
                states[device] = committed.find(*request)
                asked = encode_state_request(request)
                count_state_message(byte_count, Direction.DOWN, stream, device, asked)
                for chunk in state_chunks(request, states[device]):
                    count_state_message(byte_count, Direction.UP, stream, device, chunk)
            audit.compute(states)
        if recorded.audit is None:
            auditor.conclude()
        else:  # the findings of the recorded run replace those of this one
            auditor.add(recorded.audit.findings)
            model, replies = audit.digests()
            audit.record = replace(recorded.audit, model_sha256=model, replies_sha256=replies)

    def _mark_recorded(self) -> None:
        session = self.session
        self._recorded_states = self._devices.states
        clock: dict[str, object] = {}
        if arrivals := self.arrivals.state():
            grace = session.roster.grace.state()
            models = [*self._models.items()]
            clock = {"arrivals": arrivals, "grace": grace, "models": models}
        # With a clock, the sizes of the downloads affect the arrivals, and thus the model.
        bases = (session.state.sent, session.delta_base) if clock else (None, None)
        self._recorded_transit = session.roster.busy, session.plans, clock, bases
        self.recorded = session.state.round

    def _disconnect(self, departed: set[int]) -> None:
        """End the processes whose devices are all banned, and stop their attacks."""
        devices = self._devices
        if not departed or not any(map(departed.issuperset, self._processes)):
            return
        self._processes = [each for each in self._processes if not departed.issuperset(each)]
        # Banned honest devices are still computed, because an omniscient attacker simulates them.
        idle = devices.attackers.difference(*self._processes)
        slots = [slot for slot, device in enumerate(devices.group.devices) if device not in idle]
        devices.group = devices.group.of_slots(slots)


def _known_model(job: Job, session: Session) -> int | None:
    """The id of the model with which all devices join: x_0, or that of the previous round."""
    sent = session.state.sent
    if sent is None:
        return None
    if not session.state.round:
        return sent.id if job.shares_initial_model else None
    has_all = session.roster.devices.per_round is None
    return sent.updates[-1].base if sent.updates and has_all else None
