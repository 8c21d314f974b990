"""The progress of a run: its recorded rounds, their metrics, and whether another round follows.

Each round arrives twice. `after_round` sees it as soon as it has closed, and `record` adds it to
the totals. Recording may lag behind, because a server evaluates a model while later rounds close.
Snapshots and the result therefore describe the last *recorded* round.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

from msgspec import structs

from comlad.errors import RoundError
from comlad.rounds.evaluation import MetricReport
from comlad.rounds.plan import ServerState
from comlad.rounds.stages.scripts import TrainedModel
from comlad.rounds.states import DeviceStates
from comlad_server.ledger.figures import ConfiguredAttackers
from comlad_server.records.events.base import Event
from comlad_server.records.events.measurements import (
    DeviceProblemsRecorded,
    MembershipChangeApplied,
)
from comlad_server.records.json_values import to_json_values
from comlad_server.records.metric_names import in_words
from comlad_server.records.metrics import Metrics
from comlad_server.records.round_record import RoundRecord
from comlad_server.training.hooks import HookState
from comlad_server.training.job import Job
from comlad_server.training.progress.best_model import ModelSelector, Selection
from comlad_server.training.progress.device_evaluations import (
    departed_devices,
    evaluation_failure,
    final_evaluation,
)
from comlad_server.training.progress.judgment import (
    DivergenceError,
    TrainingEvidence,
    diverged_reported_loss,
)
from comlad_server.training.progress.new_record import new_record
from comlad_server.training.progress.starting_point import StartingPoint
from comlad_server.training.round_phases import ClosedRound, DeviceIds
from comlad_server.training.snapshot import Snapshot


class ResumableState(NamedTuple):
    """The resumable state of a run after one round."""

    state: ServerState
    samples: Mapping[int, int]
    absent: DeviceIds
    hooks: Mapping[str, HookState]
    selection: Selection
    evidence: TrainingEvidence


class Progress:
    """Adds up the rounds, and ends the run: after its last round, early, or with an error.

    Attributes:
        selector: Keeps the best model of the closed rounds.
        evidence: The facts about the closed rounds that the verdict needs.
        excluded: The devices that were excluded from the last closed round.
        last: The state after the last recorded round.
        initial_metrics: The server's metrics of the model before round 0.
        lacks_initial_metrics: True until `add_initial`, which must precede `add` and `snapshot`.
        attack: The counts of the attackers' replies in the recorded rounds.
        with_local_tensors: The devices that have evaluated the final model, and whose scripts keep
            tensors local.
    """

    def __init__(self, job: Job, start: StartingPoint) -> None:
        self._job = job
        self._coordinator = start.coordinator
        self._hooks = start.hooks
        self._totals = start.totals
        self._attackers = ConfiguredAttackers(start.coordinator.devices, job.method.seed)

        self._failure: RoundError | None = None
        self._is_resumable = True

        # These follow the closed rounds.
        self.selector = ModelSelector(start.selection, start.coordinator, job.rounds)
        self.evidence = start.evidence
        self.excluded: DeviceIds = start.totals.excluded
        self._closed_rounds = start.state.round
        self._diverged_loss: str | None = None  # the name of a reported loss that is not finite

        # These follow the recorded rounds.
        self.initial_metrics = start.initial_metrics or {}
        self.lacks_initial_metrics = start.initial_metrics is None
        self.attack = start.attack
        self.with_local_tensors: frozenset[int] = frozenset()
        self.last = self._capture(start.state, start.coordinator.roster.samples, start.absent)
        self._latest = self.last  # ahead of `last` while a new record waits for its evaluation
        self._state_in_evaluation: ServerState | None = None  # the model whose metrics are pending
        self._doubtful_rounds: set[int] = set()  # whose models a rollback may be about to discard

    @property
    def rounds(self) -> int:
        """T, plus any rounds that hooks have added."""
        hook_rounds = [hook.rounds for hook in self._hooks]
        return max([self._job.rounds, *hook_rounds])

    @property
    def is_over(self) -> bool:
        """True if the run has failed, has stopped early, or has closed all its rounds."""
        has_failed = self._failure is not None or self._diverged_loss is not None
        return has_failed or self._closed_rounds >= self.rounds or self.stops_early

    @property
    def stops_early(self) -> bool:
        """True if early stopping ends the run before its last round."""
        return self.selector.selection.should_stop and self._closed_rounds < self.rounds

    @property
    def failure(self) -> RoundError | None:
        """The reason why the run ended early, if it has."""
        return self._failure

    @property
    def is_resumable(self) -> bool:
        """False once the model has diverged, or an evaluation has failed."""
        return self._is_resumable

    def fail(self, error: RoundError) -> None:
        """End the run because of an error that does not prevent a resume."""
        self._failure = error

    def _fail_permanently(self, error: RoundError) -> None:
        """End the run because of an error that a resumed run would repeat."""
        self._failure = error
        self._is_resumable = False

    def initial_evaluation(self) -> Callable[[], Metrics]:
        """Return a function that evaluates the initial model. It may run in any thread."""
        state = self.last.state
        return partial(self._job.evaluate, state.model, buffers=state.buffers)

    def add_initial(self, metrics: Metrics) -> None:
        """Add the result of `initial_evaluation`."""
        self.initial_metrics = metrics
        self.lacks_initial_metrics = False
        if self._job.evaluation.monitored is None:
            return

        selection = Selection(self._job.evaluation)
        self.selector.selection = selection.after_server_evaluation(self.last.state, metrics)
        self.last = self.last._replace(selection=self.selector.selection)
        self._latest = self.last

    @property
    def blocks_closing(self) -> bool:
        """True if no round may close yet, because its outcome depends on the initial metrics.

        The initial model may be the best one. Devices' losses count only if the server has none.
        """
        job = self._job
        uses_metrics = job.evaluation.monitored is not None or job.uses_scripts
        return uses_metrics and self.lacks_initial_metrics

    @property
    def best(self) -> TrainedModel | None:
        """The best model of the recorded rounds; None unless [evaluation] selects one."""
        best = self.last.selection.best
        return None if best is None else TrainedModel(best.rounds, best.model, best.buffers)

    @property
    def has_reported_metrics(self) -> bool:
        """True if devices report metrics, so that the verdict needs those of the final model."""
        return len(self.evidence.metrics) > self._coordinator.devices.tolerated

    def after_round(self, closed: ClosedRound) -> None:
        """See a round that has just closed. The next round has not opened yet."""
        devices = self._coordinator.devices
        reports = self._credible(closed.claims.reports)
        self._closed_rounds = closed.state.round
        self.excluded = closed.opened.cohort.excluded
        self.selector.after_round(closed)
        self.evidence = self.evidence.after_round(closed, reports, devices.tolerated)

        if not closed.rolled_back and any(report.not_finite for report in reports.values()):
            self._diverged_loss = diverged_reported_loss(
                self.evidence,
                has_server_loss="loss" in self.initial_metrics,
                devices=devices,
                departed=departed_devices(devices, self.excluded),
            )

    def record(
        self, closed: ClosedRound, seconds: float = 0.0, simulated_seconds: float | None = None
    ) -> RoundRecord:
        """Create a round's record, evaluate the model if that is due, and update the totals.

        Call this once for each round, in order. A server calls `begin_record`, `evaluation` and
        `add` separately instead, so that further rounds can close during an evaluation.
        """
        record = self.begin_record(closed, seconds, simulated_seconds)
        if self.is_evaluation_due(closed):
            evaluate = self.evaluation(closed)
            record = structs.replace(record, metrics=evaluate())
        return self.add(record)

    def is_evaluation_due(self, closed: ClosedRound) -> bool:
        """Return True if the model after this round is due for evaluation."""
        if not self._job.evaluates_on_server:
            return False
        rounds = closed.state.round
        ends_early = self.stops_early or self._diverged_loss is not None
        is_last = rounds == self.rounds or ends_early
        is_rolled_back = closed.rolled_back > 0
        return is_last or is_rolled_back or self._job.evaluation.is_due(rounds, self._job.rounds)

    def may_stop_after(self, closed: ClosedRound) -> bool:
        """Return True if the evaluation of this round may stop the run early.

        Such a round must be recorded before the next one opens.
        """
        evaluation = self._job.evaluation
        stops_by_server = (
            evaluation.patience is not None and evaluation.monitored in self.initial_metrics
        )
        return stops_by_server and self.is_evaluation_due(closed)

    def begin_record(
        self, closed: ClosedRound, seconds: float, now: float | None = None
    ) -> RoundRecord:
        """Create a round's record without metrics, and capture its state for snapshots.

        The run ends with this round if a hook has failed. `now` is the simulated time.
        """
        record = new_record(closed, self._hooks, seconds=seconds, simulated_seconds=now)
        for hook in self._hooks:
            if hook.failure is not None and self.failure is None:
                self.fail(hook.failure)
            if hook.may_roll_back:
                self._doubtful_rounds.add(record.round)
        self.selector.after_new_record(record)
        self._latest = self._capture(closed.state, closed.samples, closed.absent)
        return record

    def evaluation(self, closed: ClosedRound) -> Callable[[], Metrics]:
        """Return a function that evaluates the model after a round. It may run in any thread.

        This model is kept until `add` receives the record with its metrics. That must
        happen before the next call of this method.
        """
        state = closed.state
        self._state_in_evaluation = ServerState(state.round, state.model, buffers=state.buffers)
        estimates = self._job.evaluation.estimates(closed.opened.plan, state)
        return partial(self._job.evaluate, state.model, estimates, state.buffers)

    def add(self, record: RoundRecord) -> RoundRecord:
        """Add the next round's complete record to the totals, and return it for writing.

        If the model has diverged, the run ends with this round even if later rounds have closed.
        If a rollback may repair the model, the next evaluation decides instead.
        """
        evaluated = self._state_in_evaluation
        self._state_in_evaluation = None

        if evaluated is not None and self._job.evaluation.monitored in record.metrics:
            self.selector.after_evaluation(evaluated, record)
            self._latest = self._latest._replace(selection=self.selector.selection)
        if self._latest.state.round == record.round + 1:
            self.last = self._latest

        is_last_closed_round = self._closed_rounds == record.round + 1
        has_diverged = record.metrics.get("loss", 0.0) is None  # not finite
        if has_diverged and record.round not in self._doubtful_rounds:
            assert evaluated is not None
            self._closed_rounds = evaluated.round
            self.last = self._capture(evaluated, self._latest.samples)
            reason = f"the loss is not finite after round {record.round}"
            self._fail_permanently(DivergenceError(reason))
        elif is_last_closed_round and self._diverged_loss is not None:
            loss = in_words(self._diverged_loss)
            reason = f"the {loss} is not finite on most devices in round {record.round}"
            self._fail_permanently(DivergenceError(reason))
        if self.failure is None and self.stops_early and is_last_closed_round:
            record = structs.replace(record, stops_early=True)
        attackers = self._attackers.in_round(record.round)
        self._totals.add(record, attackers, self._coordinator.devices.per_round)
        attacking = self._job.attacking_devices(record.round)
        self.attack.add(record, self._totals.devices, attacking, self._job.strike_round)
        return record

    def problems_after(self, record: RoundRecord) -> list[Event]:
        """The events about the selection and the devices, for a record that has just been added."""
        events: list[Event] = []
        if (selection_problems := self.selector.problems()) is not None:
            events.append(selection_problems)
        if record.failures:
            events.append(DeviceProblemsRecorded(self._totals.by_device))
        return events

    def membership_change(self) -> MembershipChangeApplied | None:
        """The event for a change of membership that takes effect in the next round, if any."""
        changes = self._totals.membership_changes
        if not changes or changes[-1].round != self._totals.rounds:
            return None
        return MembershipChangeApplied(change=changes[-1], settings=self._coordinator.devices)

    def add_final_reports(
        self,
        reports: Mapping[int, MetricReport],
        missing: DeviceIds = (),
        with_local_tensors: DeviceIds = (),
    ) -> None:
        """Add the reports on the final model to the summary.

        If the job needs these reports and they do not suffice, the run fails.

        Args:
            reports: The reports by device id.
            missing: The devices whose reports may be absent because they are late.
            with_local_tensors: The devices whose scripts keep tensors local.
        """
        devices = self._coordinator.devices
        final = self.last.state
        evaluation = final_evaluation(
            final.round, reports, devices, excluded=self.excluded, missing=missing
        )
        self._totals.add_reports(final.round, reports, evaluation.combined())
        self.last = self.last._replace(
            selection=self.selector.with_reports(final, evaluation, self.excluded, is_final=True),
            evidence=self.last.evidence.after_reports(
                self._credible(reports), trained=reports.keys()
            ),
        )
        self.with_local_tensors = frozenset(with_local_tensors).intersection(evaluation.reports)

        if self._job.needs_metric_reports and (failure := evaluation_failure(evaluation, devices)):
            self._fail_permanently(failure)  # devices would send the same reports again

    def snapshot(self, device_states: DeviceStates | None = None) -> Snapshot:
        """The run's state after the last recorded round, including in-process devices' states."""
        values: dict[str, Any] = {
            "initial": self.initial_metrics,
            "totals": self._totals.to_json(),
            "evidence": to_json_values(self.last.evidence),
            "attack": to_json_values(self.attack),
        }
        recorded = self.last
        if recorded.absent:
            values["absent"] = list(recorded.absent)
        hooks = dict(recorded.hooks)
        if recorded.selection.best is not None:
            hooks["selection"] = recorded.selection.state()
        return Snapshot.from_states(
            state=recorded.state,
            samples=recorded.samples,
            hooks=hooks,
            values=values,
            device_states=device_states or {},
        )

    def _credible(self, reports: Mapping[int, MetricReport]) -> Mapping[int, MetricReport]:
        """The reports that count for the verdict.

        Without data of their own, honest devices report nothing. An attacker would then be the only
        witness, and would outnumber f in a run with audits, whose f is often 0.
        """
        return reports if self._job.uses_scripts else {}

    def _capture(
        self, state: ServerState, samples: Mapping[int, int], absent: DeviceIds = ()
    ) -> ResumableState:
        hooks = {hook.name: hook.state() for hook in self._hooks if hook.name}
        return ResumableState(
            state=state,
            samples=samples,
            absent=absent,
            hooks=hooks,
            selection=self.selector.selection,
            evidence=self.evidence,
        )
