"""Model selection: keep the best model of a run, and decide when to stop early.

The monitored metric comes from the server's evaluation, or from a *device evaluation*, in which
each device evaluates the model on its own data.

Device evaluations are comparable only if they cover the same devices. An evaluation is *complete*
if it lacks at most f of the devices that have scored any model, so f attackers alone cannot make it
incomplete. If every round waits for all devices, an incomplete evaluation is ignored, and a
complete one replaces a best model whose own evaluation has become incomplete.
"""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from comlad.algorithms.estimators import Vector
from comlad.rounds.evaluation import SITE_PREFIX, Evaluation
from comlad.rounds.plan import RoundPlan, ServerState
from comlad_server.coordinator import Coordinator
from comlad_server.records.events.measurements import SelectionProblemsFound
from comlad_server.records.findings import RollbackRecord
from comlad_server.records.metrics import DeviceEvaluation, Metrics
from comlad_server.records.round_record import RoundRecord
from comlad_server.records.summary import BestModel
from comlad_server.training.hooks import HookState
from comlad_server.training.progress.device_evaluations import departed_devices
from comlad_server.training.round_phases import ClosedRound, DeviceIds


class Best(NamedTuple):
    """The best model so far."""

    rounds: int  # the number of rounds that produced the model
    value: float  # the model's value of the monitored metric
    model: Vector
    buffers: Vector
    by_device: Mapping[int, float]  # each device's value; empty if the server computed the metric
    expected: frozenset[int] = frozenset()  # the devices that were expected to report


class _SavedBest(NamedTuple):
    """The fields of `Best` that a snapshot saves as a JSON list."""

    rounds: int
    value: float
    by_device: list[tuple[int, float]]
    expected: list[int]


class Selection(NamedTuple):
    """The state of model selection. Every change returns a new object.

    Attributes:
        scorers: The devices that have scored any model, and still take part in the run.
        ignored: The number of incomplete evaluations that were ignored.
        last_absent: The scorers that the last of these evaluations lacked.
    """

    settings: Evaluation
    best: Best | None = None
    evaluations_since_best: int = 0
    scorers: frozenset[int] = frozenset()
    ignored: int = 0
    last_absent: frozenset[int] = frozenset()

    @property
    def site_metric(self) -> str | None:
        """The name under which devices report the monitored metric; None if they do not."""
        monitored = self.settings.monitored
        if monitored is None or not monitored.startswith(SITE_PREFIX):
            return None
        return monitored.removeprefix(SITE_PREFIX)

    @property
    def should_stop(self) -> bool:
        """True if `patience` evaluations in a row have not improved on the best model."""
        patience = self.settings.patience
        return patience is not None and self.evaluations_since_best >= patience

    def after_rollback(self, rollback: RollbackRecord | None) -> Selection:
        """Forget the best model if it comes from a discarded round."""
        if rollback is None or rollback.restored is None or self.best is None:
            return self
        restored_round = rollback.restored
        if self.best.rounds > restored_round:
            return self._replace(best=None, evaluations_since_best=0)
        return self

    def after_server_evaluation(self, state: ServerState, metrics: Metrics) -> Selection:
        """Consider a model that the server has evaluated."""
        name = self.settings.monitored
        if name is None or name not in metrics:
            return self
        value = metrics[name]
        if value is None:  # not finite
            return self._replace(evaluations_since_best=self.evaluations_since_best + 1)

        candidate = Best(
            rounds=state.round, value=value, model=state.model, buffers=state.buffers, by_device={}
        )
        return self._consider(candidate)

    def after_device_evaluation(
        self,
        state: ServerState | RoundPlan,
        evaluation: DeviceEvaluation,
        *,
        departed: Collection[int] = (),
        expects_all: bool = True,
        is_final: bool = False,
    ) -> Selection:
        """Consider a model that devices have evaluated.

        Args:
            state: The model.
            evaluation: The devices' reports on it.
            departed: The devices that no longer take part in the run.
            expects_all: False if rounds leave out devices by design, so that few are complete.
            is_final: True for the final model. It is saved anyway, so it has to be better to
                replace the best model, even if more devices have scored it.
        """
        candidate = self._reported_candidate(state, evaluation)
        if candidate is None:
            return self

        scorers = self.scorers.union(candidate.by_device).difference(departed)
        selection = self._replace(scorers=scorers)
        if scorers.isdisjoint(self.last_absent):  # the missing devices are no longer expected
            selection = selection._replace(ignored=0, last_absent=frozenset())
        best = self.best
        if best is None:
            return selection._consider(candidate)

        if expects_all:
            absent = scorers.difference(candidate.by_device)
            if len(absent) > evaluation.f:
                return selection._replace(ignored=self.ignored + 1, last_absent=absent)
            is_best_incomplete = len(scorers.difference(best.by_device)) > evaluation.f
            if is_best_incomplete and not is_final:
                return selection._replace(best=candidate, evaluations_since_best=0)

        if best.rounds == state.round:  # a resumed run may evaluate a model again
            return selection
        return selection._consider(candidate, _paired_change(candidate, best, evaluation))

    def _reported_candidate(
        self, state: ServerState | RoundPlan, evaluation: DeviceEvaluation
    ) -> Best | None:
        """The model with its score; None if too few devices have reported the monitored metric."""
        name = self.site_metric
        if name is None:
            return None
        values = {
            device: metrics[name]
            for device, metrics in evaluation.reports.items()
            if name in metrics
        }
        trimmed_mean = evaluation.mean(values, expected=evaluation.expected)
        if trimmed_mean is None:
            return None
        return Best(
            rounds=state.round,
            value=trimmed_mean,
            model=state.model,
            buffers=state.buffers,
            by_device=values,
            expected=evaluation.expected,
        )

    def _consider(self, candidate: Best, change: float | None = None) -> Selection:
        """Keep the better model. By default, `change` is `candidate.value - best.value`."""
        if self.best is not None:
            if change is None:
                change = candidate.value - self.best.value
            higher_is_better = bool(self.settings.maximize)
            improvement = change if higher_is_better else -change
            min_improvement = self.settings.min_delta or 0
            if improvement <= min_improvement:
                return self._replace(evaluations_since_best=self.evaluations_since_best + 1)
        return self._replace(best=candidate, evaluations_since_best=0)

    def summary(self) -> BestModel | None:
        """The key `best` of summary.json; None if there is no best model."""
        best = self.best
        if best is None:
            return None
        metric = self.settings.monitored
        assert metric is not None  # otherwise no model is selected
        return BestModel(metric=metric, value=best.value, rounds=best.rounds)

    def state(self) -> HookState:
        """The values and arrays that a snapshot saves; empty if there is no best model."""
        best = self.best
        if best is None:
            return HookState({}, {})
        saved_best = _SavedBest(
            rounds=best.rounds,
            value=best.value,
            by_device=list(best.by_device.items()),
            expected=sorted(best.expected),
        )
        values = {
            "goal": self._criterion,
            "stale": self.evaluations_since_best,
            "best": saved_best,
            "scorers": sorted(self.scorers),
            "ignored": self.ignored,
            "last_absent": sorted(self.last_absent),
        }
        return HookState(values, arrays={"model": best.model, "buffers": best.buffers})

    def restored(self, saved: HookState | None) -> Selection:
        """Return the saved selection, unless the run now selects by a different criterion."""
        if saved is None or saved.values.get("goal") != self._criterion:
            return self
        saved_best = _SavedBest(*saved.values["best"])
        best = Best(
            rounds=saved_best.rounds,
            value=saved_best.value,
            model=saved.arrays["model"],
            buffers=saved.arrays["buffers"],
            by_device=dict(saved_best.by_device),
            expected=frozenset(saved_best.expected),
        )
        return self._replace(
            best=best,
            evaluations_since_best=saved.values["stale"],
            scorers=frozenset(saved.values["scorers"]),
            ignored=saved.values["ignored"],
            last_absent=frozenset(saved.values["last_absent"]),
        )

    @property
    def _criterion(self) -> list[object]:
        """The settings that must be unchanged for a saved best model to stay comparable.

        `minimize` and `maximize` each hold the name of a metric, or None.
        """
        return [self.settings.minimize, self.settings.maximize, self.settings.samples]


class ModelSelector:
    """Passes the devices' and the server's evaluations to a `Selection`.

    Args:
        selection: The selection before the next round. The attribute follows the closed rounds.
        rounds: T, the configured number of rounds.

    Attributes:
        reported_names: The names of the latest combined site metrics of a round.
    """

    def __init__(self, selection: Selection, coordinator: Coordinator, rounds: int) -> None:
        self.selection = selection
        self._coordinator = coordinator
        self._rounds = rounds
        self.reported_names: frozenset[str] = frozenset()
        self._unscored_evaluations = 0

    def after_round(self, closed: ClosedRound) -> None:
        """Consider the model that a round has started from, if devices have evaluated it."""
        if self.selection.site_metric is None:
            return
        opened = closed.opened
        evaluation = closed.device_evaluation
        if evaluation is not None:
            self.selection = self.with_reports(opened.plan, evaluation, opened.cohort.excluded)
            self.reported_names = frozenset(evaluation.combined()) or self.reported_names

        is_due = self.selection.settings.is_due(opened.plan.round, self._rounds)
        if is_due and self.selection.best is None:
            self._unscored_evaluations += 1

    def after_new_record(self, record: RoundRecord) -> None:
        """Forget the best model if the round's rollback has discarded it."""
        self.selection = self.selection.after_rollback(record.participation.rollback)

    def after_evaluation(self, evaluated: ServerState, record: RoundRecord) -> None:
        """Consider a model that the server has evaluated; `record` has its metrics."""
        # An earlier evaluation that was still pending may have selected a discarded model.
        selection = self.selection.after_rollback(record.participation.rollback)
        self.selection = selection.after_server_evaluation(evaluated, record.metrics)

    def problems(self) -> SelectionProblemsFound | None:
        """The event about the unusable evaluations so far; None if there are none."""
        selection = self.selection
        if selection.site_metric is None or not (self._unscored_evaluations or selection.ignored):
            return None
        return SelectionProblemsFound(
            metric=selection.site_metric,
            reported_names=self.reported_names,
            unscored=self._unscored_evaluations,
            ignored=selection.ignored,
            last_absent=selection.last_absent,
        )

    def with_reports(
        self,
        state: ServerState | RoundPlan,
        evaluation: DeviceEvaluation,
        excluded: DeviceIds,
        *,
        is_final: bool = False,
    ) -> Selection:
        """Return the selection that also considers the devices' evaluation of a model."""
        devices = self._coordinator.devices
        return self.selection.after_device_evaluation(
            state,
            evaluation,
            departed=departed_devices(devices, excluded),
            expects_all=devices.per_round is None and devices.grace is None,
            is_final=is_final,
        )


def _paired_change(candidate: Best, best: Best, evaluation: DeviceEvaluation) -> float | None:
    """The trimmed mean of the change of each device's metric since the best model.

    Attackers can shift the trimmed mean of the reports to anywhere between the lowest and the
    highest honest report. That range is often much wider than one round's progress. With changes,
    the new model wins if it is better on all honest devices, and loses if it is better on none.

    The result is None if too few devices have evaluated both models. The two trimmed means must
    then be compared, although attackers have more influence on them.
    """
    changes = {
        device: value - best.by_device[device]
        for device, value in candidate.by_device.items()
        if device in best.by_device
    }
    return evaluation.mean(changes, expected=candidate.expected & best.expected)
