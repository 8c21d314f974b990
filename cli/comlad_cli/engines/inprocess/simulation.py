"""A whole run in one process: the server's session and all devices, without a network.

The model is bit-identical to that of a networked run, and the same message bytes are counted.
"""

from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from comlad.rounds.attacker import honest_attack_updates
from comlad.rounds.evaluation import MetricReport
from comlad.rounds.plan import RoundPlan
from comlad.rounds.roles import process_groups
from comlad.rounds.stages.downlink import SentModel
from comlad.rounds.stages.scripts import ScriptUpdate
from comlad.wire.control import encode_report, parse_report
from comlad_cli.engines.inprocess.arrivals import ArrivalSource, RecordedArrivals
from comlad_cli.engines.inprocess.clock import SimulatedClock
from comlad_cli.engines.inprocess.processes import SimulatedProcesses
from comlad_cli.engines.inprocess.simulated_devices import Observer, SimulatedDevices
from comlad_server.coordinator import Process, inputs
from comlad_server.records.round_record import Participation, RoundRecord
from comlad_server.training.hooks import Compute, RoundHook, Work
from comlad_server.training.job import Job
from comlad_server.training.round_phases import ClosedRound, OpenRound, RoundClaims
from comlad_server.training.session import Session
from comlad_server.training.snapshot import Snapshot

_TIMED_ROUNDS = 100


class _Transit(NamedTuple):
    """The state of the messages in transit; see `Snapshot.with_transit`."""

    clock: dict[str, object]
    sent: SentModel | None
    delta_base: RoundPlan | None
    buffer_ids: list[tuple[Process, int]]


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
        secret_key: The aggregator's key in a resumed or replayed run (default: from the seed).
        observe: Called with each assignment that devices compute, and their payloads.
        cpu_time: Measures `aggregation_seconds`, which affect no result.

    Attributes:
        all_processes: The ids of the devices in each simulated process.
        setup_gradients: The number of subset gradients that the server computed when it started.
        aggregation_seconds: The real CPU time in which each of the latest rounds was closed.

    Raises:
        ConfigError: The attack is an external program, or the snapshot does not fit the job.
    """

    def __init__(
        self,
        job: Job,
        *,
        per_process: int = 1,
        participation: Sequence[Participation] | None = None,
        arrivals: ArrivalSource | None = None,
        snapshot: Snapshot | None = None,
        secret_key: bytes | None = None,
        observe: Observer = lambda *_: None,
        cpu_time: Callable[[], float] = lambda: 0.0,
    ) -> None:
        self._cpu_time = cpu_time
        self._whole_group = job.device_group()
        self.session = Session(
            job,
            snapshot,
            script_versions=job.method.local.script_versions(),
            secret_key=secret_key,
        )
        workloads = {hook.workload for hook in self.session.hooks if hook.workload is not None}
        self.setup_gradients = sum(workload.gradients for workload in workloads)
        self.aggregation_seconds: deque[float] = deque(maxlen=_TIMED_ROUNDS)
        self._samples = job.samples
        coordinator = self.session.coordinator
        honest, byzantine = process_groups(coordinator.devices, job.method.seed, per_process)
        fleet = job.fleet
        if fleet is not None:
            honest = fleet.network.split(honest)
            byzantine = fleet.network.split(byzantine)
        self.all_processes = [*honest, *byzantine]
        self._processes = self.all_processes  # without those whose devices are all banned

        if participation is not None:
            arrivals = RecordedArrivals(participation)
            for hook in self.session.hooks:
                hook.preview(participation)
        elif arrivals is None and fleet is not None:
            arrivals = SimulatedClock(fleet, self._processes, job.method)
        self.arrivals = arrivals or ArrivalSource()

        self._attackers = frozenset[int]()  # the devices that are Byzantine in every round
        if not coordinator.devices.redraw:
            self._attackers = self._attackers.union(*byzantine)
        self._is_resumed = snapshot is not None
        self._devices = SimulatedDevices(
            group=self._whole_group,
            coordinator=coordinator,
            states={} if snapshot is None else snapshot.device_states(),
            observe=observe,
            local_steps=self.arrivals.local_steps,
            rounds=job.rounds,
        )
        known_model = _known_model(job, self.session)
        self._models: dict[Process, int | None] = dict.fromkeys(self._processes, known_model)
        self._buffers = dict.fromkeys(self._processes, 0)

        if snapshot is not None:
            self._restore_transit(snapshot)
        self.recorded_round_count: int | None  # None while a round is being recorded
        self._mark_recorded()

    @property
    def idle_attack_updates(self) -> int:
        """The number of the attack's updates, if all are known to be honest; otherwise 0."""
        if self._is_resumed:  # the attack may have acted before the resume
            return 0
        return honest_attack_updates(self._whole_group)

    def run_round(self) -> ClosedRound:
        """Run the next round; raises RoundError if too few replies are accepted."""
        session = self.session
        coordinator = session.coordinator
        source = self.arrivals
        round = session.state.round
        recorded = source.begin(round, coordinator)
        self._disconnect(coordinator.roster.departed(round))

        opened = session.open_round(recorded.participants, recorded.absent_at_draw)
        actions = source.broadcast(opened, coordinator)
        if source.is_replay:
            for hook in session.hooks:
                hook.replay(recorded)
        samples = self._claimed_samples(recorded)
        coordinator.handle(inputs.Claimed(samples))
        self._devices.open(opened, recorded)

        network = SimulatedProcesses(
            opened=opened,
            coordinator=coordinator,
            devices=self._devices,
            processes=self._processes,
            models=self._models,
            buffers=self._buffers,
            downloads=session.downloads,
        )
        recipients = network.send(actions)
        source.exchange(network, recipients)
        session.device_notes.add_failures(self._devices.failures)

        reports = recorded.reports if source.is_replay else network.reports
        closed = self._close_round(opened, RoundClaims(samples=samples, reports=reports))
        self._devices.close(opened.cohort, closed.state)
        return closed

    def _close_round(self, opened: OpenRound, claims: RoundClaims) -> ClosedRound:
        """Do the server's work on a round whose replies have arrived."""
        session = self.session
        for hook in session.hooks:
            self._perform(hook, hook.work_before_close())

        started = self._cpu_time()
        closed = session.close_round(opened, claims)
        self.aggregation_seconds.append(self._cpu_time() - started)
        self.arrivals.charge_aggregation()

        is_last_round = session.progress.is_over  # unless the following work extends the run
        for hook in session.hooks:
            self._perform(hook, hook.work_after_close())
        if is_last_round:
            self.arrivals.wait_for_server()
        return closed

    def record(self, closed: ClosedRound, seconds: float = 0.0) -> RoundRecord:
        """Record the round that `run_round` returned, and evaluate the model if that is due."""
        self.recorded_round_count = None
        record = self.session.progress.record(closed, seconds, self.arrivals.now)
        self._mark_recorded()
        return record

    def finish(self) -> None:
        """Give the final model to the devices, and add their metrics to the summary."""
        session = self.session
        local = session.method.local
        if session.progress.failure is not None or not isinstance(local, ScriptUpdate):
            return

        final = session.progress.last.state
        session.add_final_lost_states(self._devices.finish(final))
        sends_model = session.coordinator.devices.final_model
        vectors = (final.model, final.buffers) if sends_model else (np.empty(0), np.empty(0))
        reports: dict[int, MetricReport] = {}
        for process in self._processes:
            metrics = [local.scripts[device].finish(*vectors) for device in process]
            # Encoding applies the same checks as in a networked run.
            message = encode_report(session.state.round, metrics)
            _, process_reports = parse_report(message, process)
            reports.update(process_reports)
            session.device_notes.add_failures(local.script_failures(process))
        with_local_tensors = [
            device for device in reports if local.scripts[device].has_local_tensors
        ]
        session.progress.add_final_reports(reports, with_local_tensors=with_local_tensors)
        local.scripts.send_best(session.progress.best if sends_model else None)

    def snapshot(self) -> Snapshot:
        """The state of the server and the devices after the last recorded round."""
        assert self.recorded_round_count is not None
        snapshot = self.session.progress.snapshot(self._recorded_states)
        transit = self._recorded_transit
        return snapshot.with_transit(
            clock=transit.clock,
            sent=transit.sent,
            delta_base=transit.delta_base,
            buffer_ids=transit.buffer_ids,
        )

    def _claimed_samples(self, recorded: Participation) -> Mapping[int, int]:
        """The sample counts that the devices claim.

        A replay uses the recorded counts. Devices that never joined have claimed nothing, and the
        count in a script's rejected reply still affects the cap.
        """
        samples = self._samples
        if recorded.samples:
            accepted = recorded.accepted(self.session.method.device_count) & samples.keys()
            configured = {device: samples[device] for device in accepted}
            samples = {**configured, **recorded.samples}
        return samples

    def _perform(self, hook: RoundHook, work: Iterable[Work]) -> None:
        """Do the work of a hook at once. Announcements are dropped, because records repeat them."""
        for item in work:
            if isinstance(item, Compute):
                gradients = item.run(hook.workload)
                if hook.workload is not None:
                    self.arrivals.charge_gradients(gradients, hook.workload)

    def _mark_recorded(self) -> None:
        """Keep the state that `snapshot` needs, because the next round may be interrupted."""
        session = self.session
        coordinator = session.coordinator
        self._recorded_states = self._devices.states
        arrivals = self.arrivals.state()
        clock: dict[str, object] = {}
        sent = None
        delta_base = None
        if arrivals:
            clock = {"arrivals": arrivals, "coordinator": coordinator.state()}
            # The sizes of the downloads affect the arrivals, and thus the model.
            clock["models"] = list(self._models.items())
            sent = session.state.sent
            delta_base = session.delta_base
        buffer_ids = [(process, known) for process, known in self._buffers.items() if known]
        self._recorded_transit = _Transit(
            clock=clock,
            sent=sent,
            delta_base=delta_base,
            buffer_ids=buffer_ids,
        )
        self.recorded_round_count = session.state.round

    def _restore_transit(self, snapshot: Snapshot) -> None:
        """Continue the exchanges that were in progress when a simulation was saved."""
        session = self.session
        for process, buffers_id in snapshot.values.get("buffer_ids", ()):
            self._buffers[tuple(process)] = buffers_id

        clock = snapshot.values.get("clock")
        if not clock:
            return
        session.coordinator.restore(clock["coordinator"])
        self.arrivals.restore(clock["arrivals"])
        for process, model_id in clock["models"]:
            self._models[tuple(process)] = model_id

    def _disconnect(self, departed: set[int]) -> None:
        """End the processes whose devices are all banned, and stop their attacks.

        A process returns if its bans are lifted.
        """
        if not departed and len(self._processes) == len(self.all_processes):
            return
        remaining = [process for process in self.all_processes if not departed.issuperset(process)]
        if remaining == self._processes:
            return
        self._processes = remaining

        # Banned honest devices are still computed, because an omniscient attacker simulates them.
        banned_attackers = self._attackers.difference(*self._processes)
        slots = [
            slot
            for slot, device in enumerate(self._whole_group.devices)
            if device not in banned_attackers
        ]
        self._devices.group = self._whole_group.select_slots(slots)


def _known_model(job: Job, session: Session) -> int | None:
    """Return the id of the model that all devices have when they join; None if there is none.

    This is the initial model, or the previous round's model if the run is resumed.
    """
    sent = session.state.sent
    if sent is None:
        return None
    if session.state.round == 0:
        return sent.id if job.shares_initial_model else None

    all_had_previous_round = session.coordinator.devices.per_round is None
    if sent.updates and all_had_previous_round:
        return sent.updates[-1].base
    return None
