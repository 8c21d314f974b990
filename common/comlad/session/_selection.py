"""Model selection: keep the best model of a run, and decide when to stop early."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from comlad.estimators import Vector
from comlad.rounds import HookState, RoundPlan, ServerState
from comlad.runs import SITE_PREFIX, Evaluation, Metrics, RollbackRecord, SiteEvaluation


class Best(NamedTuple):
    """The best model so far, x_t with t = `rounds`."""

    rounds: int
    value: float  # of the metric that selected it
    model: Vector
    buffers: Vector
    by_device: Mapping[int, float]  # the reports of this metric; empty for a metric of the server
    expected: frozenset[int] = frozenset()  # as in `SiteEvaluation`


class Selection(NamedTuple):
    """The state of model selection; `stale` counts the evaluations since the best model."""

    settings: Evaluation
    best: Best | None = None
    stale: int = 0

    @property
    def should_stop(self) -> bool:
        return self.settings.patience is not None and self.stale >= self.settings.patience

    def after_rollback(self, rollback: RollbackRecord | None) -> "Selection":
        """Forget the best model if it comes from a discarded round."""
        if rollback is None or rollback.restored is None or self.best is None:
            return self
        return Selection(self.settings) if self.best.rounds > rollback.restored else self

    def after_server(self, state: ServerState, metrics: Metrics) -> "Selection":
        """Consider a model that the server has evaluated."""
        if (name := self.settings.monitored) is None or name not in metrics:
            return self
        if (value := metrics[name]) is None:  # not finite
            return self._replace(stale=self.stale + 1)
        return self._after(Best(state.round, value, state.model, state.buffers, {}))

    def after_sites(self, state: ServerState | RoundPlan, sites: SiteEvaluation) -> "Selection":
        """Consider a model that devices have evaluated.

        Attackers can move a combined value within the range of the honest reports, which is often
        much wider than one round's progress. Models are therefore compared by the trimmed mean of
        each device's change: a model wins if all honest devices prefer it, and loses if none does.
        """
        if not (monitored := self.settings.monitored or "").startswith(SITE_PREFIX):
            return self
        name = monitored.removeprefix(SITE_PREFIX)
        best = self.best
        change = None
        values = {i: metrics[name] for i, metrics in sites.reports.items() if name in metrics}
        if (value := sites.mean(values, sites.expected)) is None:
            return self
        if best is not None:
            if best.rounds == state.round:  # a resumed run may evaluate a model again
                return self
            changes = {i: values[i] - best.by_device[i] for i in values if i in best.by_device}
            change = sites.mean(changes, sites.expected & best.expected)
        new = Best(state.round, value, state.model, state.buffers, values, sites.expected)
        return self._after(new, change)

    def _after(self, new: Best, change: float | None = None) -> "Selection":
        if self.best is not None:
            change = new.value - self.best.value if change is None else change
            if (change if self.settings.maximize else -change) <= (self.settings.min_delta or 0):
                return self._replace(stale=self.stale + 1)
        return self._replace(best=new, stale=0)

    def summary(self) -> dict[str, Any]:
        """The key `best` of summary.json; empty if there is no best model."""
        if (best := self.best) is None:
            return {}
        metric = self.settings.monitored
        return {"best": {"metric": metric, "value": best.value, "rounds": best.rounds}}

    def state(self) -> HookState:
        if (best := self.best) is None:
            return HookState({}, {})
        values = best.rounds, best.value, [*best.by_device.items()], sorted(best.expected)
        saved = {"goal": self._goal, "stale": self.stale, "best": values}
        return HookState(saved, {"model": best.model, "buffers": best.buffers})

    def restored(self, saved: HookState | None) -> "Selection":
        """Continue from a result of `state`, unless the run now selects by a different metric."""
        if saved is None or saved.values.get("goal") != self._goal:
            return self
        rounds, value, by_device, expected = saved.values["best"]
        model = saved.arrays["model"]
        buffers = saved.arrays["buffers"]
        best = Best(rounds, value, model, buffers, dict(by_device), frozenset(expected))
        return self._replace(best=best, stale=saved.values["stale"])

    @property
    def _goal(self) -> list[object]:
        return [self.settings.minimize, self.settings.maximize, self.settings.samples]
