"""Model selection: keep the best model of a run, and decide when to stop early.

The monitored metric comes from the server's evaluation, or from a *site evaluation*, in which each
device evaluates the model on its own data.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

from comlad.estimators import Vector
from comlad.rounds import HookState, RoundPlan, ServerState
from comlad.runs import SITE_PREFIX, Evaluation, Metrics, RollbackRecord, SiteEvaluation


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
    """The state of model selection. Every change returns a new object."""

    settings: Evaluation
    best: Best | None = None
    evaluations_since_best: int = 0

    @property
    def should_stop(self) -> bool:
        """True if `patience` evaluations in a row have not improved on the best model."""
        patience = self.settings.patience
        return patience is not None and self.evaluations_since_best >= patience

    def after_rollback(self, rollback: RollbackRecord | None) -> "Selection":
        """Forget the best model if it comes from a discarded round."""
        if rollback is None or rollback.restored is None or self.best is None:
            return self
        restored_round = rollback.restored
        if self.best.rounds > restored_round:
            return Selection(self.settings)
        return self

    def after_server_evaluation(self, state: ServerState, metrics: Metrics) -> "Selection":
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

    def after_site_evaluation(
        self, state: ServerState | RoundPlan, sites: SiteEvaluation
    ) -> "Selection":
        """Consider a model that devices have evaluated.

        Attackers can shift the trimmed mean of the reports to anywhere between the lowest and the
        highest honest report. That range is often much wider than one round's progress. This method
        therefore computes how much each device's metric has changed since the best model, and takes
        the trimmed mean of these changes. The new model wins if it is better on all honest devices,
        and loses if it is better on none.
        """
        monitored = self.settings.monitored
        if monitored is None or not monitored.startswith(SITE_PREFIX):
            return self
        name = monitored.removeprefix(SITE_PREFIX)
        values = {
            device: metrics[name] for device, metrics in sites.reports.items() if name in metrics
        }
        trimmed_mean = sites.mean(values, expected=sites.expected)
        if trimmed_mean is None:  # too few devices have reported
            return self

        best = self.best
        change = None
        if best is not None:
            if best.rounds == state.round:  # a resumed run may evaluate a model again
                return self
            changes = {
                device: values[device] - best.by_device[device]
                for device in values
                if device in best.by_device
            }
            # This is None if too few devices have evaluated both models. `_consider` then has to
            # compare the two trimmed means, although attackers have more influence on them.
            change = sites.mean(changes, expected=sites.expected & best.expected)

        candidate = Best(
            rounds=state.round,
            value=trimmed_mean,
            model=state.model,
            buffers=state.buffers,
            by_device=values,
            expected=sites.expected,
        )
        return self._consider(candidate, change)

    def _consider(self, candidate: Best, change: float | None = None) -> "Selection":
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

    def summary(self) -> dict[str, Any]:
        """The key `best` of summary.json; empty if there is no best model."""
        best = self.best
        if best is None:
            return {}
        metric = self.settings.monitored
        return {"best": {"metric": metric, "value": best.value, "rounds": best.rounds}}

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
        values = {"goal": self._criterion, "stale": self.evaluations_since_best, "best": saved_best}
        return HookState(values, arrays={"model": best.model, "buffers": best.buffers})

    def restored(self, saved: HookState | None) -> "Selection":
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
        return self._replace(best=best, evaluations_since_best=saved.values["stale"])

    @property
    def _criterion(self) -> list[object]:
        """The settings that must be unchanged for a saved best model to stay comparable.

        `minimize` and `maximize` each hold the name of a metric, or None.
        """
        return [self.settings.minimize, self.settings.maximize, self.settings.samples]
