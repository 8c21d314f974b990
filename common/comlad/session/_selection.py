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
    by_device: Mapping[int, float]  # each device's value; empty if the server computed the metric
    expected: frozenset[int] = frozenset()  # the devices that were expected to report


class Selection(NamedTuple):
    """The state of model selection. Every change returns a new object."""

    settings: Evaluation
    best: Best | None = None
    unimproved: int = 0  # the number of evaluations since the best model

    @property
    def should_stop(self) -> bool:
        """True if `patience` evaluations in a row have not improved on the best model."""
        return self.settings.patience is not None and self.unimproved >= self.settings.patience

    def after_rollback(self, rollback: RollbackRecord | None) -> "Selection":
        """Forget the best model if it comes from a discarded round."""
        if rollback is None or rollback.restored is None or self.best is None:
            return self
        if self.best.rounds > rollback.restored:
            return Selection(self.settings)
        return self

    def after_server(self, state: ServerState, metrics: Metrics) -> "Selection":
        """Consider a model that the server has evaluated."""
        name = self.settings.monitored
        if name is None or name not in metrics:
            return self
        value = metrics[name]
        if value is None:  # not finite
            return self._replace(unimproved=self.unimproved + 1)

        candidate = Best(
            rounds=state.round, value=value, model=state.model, buffers=state.buffers, by_device={}
        )
        return self._consider(candidate)

    def after_sites(self, state: ServerState | RoundPlan, sites: SiteEvaluation) -> "Selection":
        """Consider a model that devices have evaluated.

        Attackers can move a combined value within the range of the honest reports, which is often
        much wider than one round's progress. Models are therefore compared by the trimmed mean of
        each device's change: a model wins if all honest devices prefer it, and loses if none does.
        """
        monitored = self.settings.monitored
        if monitored is None or not monitored.startswith(SITE_PREFIX):
            return self
        name = monitored.removeprefix(SITE_PREFIX)
        values = {
            device: metrics[name] for device, metrics in sites.reports.items() if name in metrics
        }
        value = sites.mean(values, sites.expected)
        if value is None:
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
            change = sites.mean(changes, sites.expected & best.expected)

        candidate = Best(
            rounds=state.round,
            value=value,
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
            improvement = change if self.settings.maximize else -change
            min_improvement = self.settings.min_delta or 0
            if improvement <= min_improvement:
                return self._replace(unimproved=self.unimproved + 1)
        return self._replace(best=candidate, unimproved=0)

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
        values = (best.rounds, best.value, list(best.by_device.items()), sorted(best.expected))
        saved = {"goal": self._goal, "stale": self.unimproved, "best": values}
        return HookState(saved, {"model": best.model, "buffers": best.buffers})

    def restored(self, saved: HookState | None) -> "Selection":
        """Continue from a result of `state`, unless the run now selects by a different metric."""
        if saved is None or saved.values.get("goal") != self._goal:
            return self
        rounds, value, by_device, expected = saved.values["best"]
        best = Best(
            rounds=rounds,
            value=value,
            model=saved.arrays["model"],
            buffers=saved.arrays["buffers"],
            by_device=dict(by_device),
            expected=frozenset(expected),
        )
        return self._replace(best=best, unimproved=saved.values["stale"])

    @property
    def _goal(self) -> list[object]:
        """The settings that must be unchanged for a saved best model to stay comparable."""
        return [self.settings.minimize, self.settings.maximize, self.settings.samples]
