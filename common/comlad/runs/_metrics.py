"""The evaluation of a model: its schedule, the server's metrics, and the devices' site metrics.

A *site metric* is a metric that a device computes on its own data and reports to the server. With
up to f attackers, the server drops the f lowest and f highest reports, and averages the rest.

If all honest devices report a metric, f attackers can neither veto it nor move it out of the range
of the honest reports. They cannot invent a metric either.
"""

import math
from collections import defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from typing import Any, Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation import trimmed_averages
from comlad.config import PositiveInt, Validated, invalid_value_error, require
from comlad.errors import ConfigError
from comlad.estimators import StateVectors
from comlad.problems import Data, Objective, Problem, Trigger
from comlad.rng import RandomStream, server_generator
from comlad.rounds import RoundPlan, ServerState

# Metric values by name. None stands for NaN or infinity, which JSON cannot represent.
Metrics = Mapping[str, float | None]

# The metrics that are top-level keys in result files.
_TOP_LEVEL_METRICS = ("loss", "accuracy")
# Distinguishes a combined site metric from the server's metric of the same name.
SITE_PREFIX = "site_"
# Marks a site metric that was measured on a site's own weights, instead of on the global model.
LOCAL_PREFIX = "local/"

# The default of `distances`. Measuring ten updates takes about as long as a tiny in-process round.
_DEFAULT_DISTANCE_INTERVAL = 10
# A broken site is most conspicuous in the first rounds, so all of them are measured. For a large
# model or many devices, that would take too long.
EARLY_ROUNDS = 20
_MAX_DIMENSION_MEASURED_EARLY = 2**24
_MAX_DEVICES_MEASURED_EARLY = 100


@dataclass(frozen=True, slots=True)
class Evaluation(Validated):
    """The [evaluation] table.

    Args:
        every: The number of rounds between evaluations (default: 1, or 10 for neural networks). The
            final model is always evaluated.
        samples: The maximum number of training samples, and of held-out samples, to evaluate on
            (default: "all", or 5000 for neural networks). The samples are drawn once per run.
        gradients: Also measure `gradient_norm`. Without local training, measure `estimate_error`
            as well if the server keeps gradient estimates.
        distances: The number of rounds between measurements of each update's latency, norm,
            influence and distance from the aggregate (default: `every` if set, otherwise 10). The
            first 20 rounds are all measured, up to 100 devices and 2^24 parameters.
        minimize: Keep the model with the lowest value of this metric. The metric can come from the
            server, such as "held_out_loss", or from the devices, such as "site_loss".
        maximize: Keep the model with the highest value of this metric.
        patience: Stop the run after this many evaluations in a row without a better model.
        min_delta: The improvement that a model must exceed to count as better.
        trigger: Also measure `attack_success_rate` for this backdoor trigger, even if no built-in
            attack plants it (default: the trigger of [attack]).
    """

    every: PositiveInt | None = None
    samples: int | Literal["all"] | None = None
    gradients: bool = False
    distances: PositiveInt | None = None
    minimize: str | None = None
    maximize: str | None = None
    patience: PositiveInt | None = None
    min_delta: float | None = None
    trigger: Trigger | None = None

    def __post_init__(self) -> None:
        Validated.__post_init__(self)
        if isinstance(self.samples, int):
            require(self.samples >= 1, "samples", self.samples, 'must be at least 1 or "all"')
        if self.minimize is not None and self.maximize is not None:
            raise invalid_value_error("maximize", self.maximize, "cannot be combined with minimize")
        for key, name in (("minimize", self.minimize), ("maximize", self.maximize)):
            if name is not None and is_local_metric(name):
                problem = "cannot be a local metric, which does not describe the global model"
                hint = "return the metric from comlad.join(model, evaluate=function)"
                raise invalid_value_error(key, name, problem, hint)
        if self.min_delta is not None:
            require(self.min_delta >= 0, "min_delta", self.min_delta, "must be at least 0")

        for key, value in (("patience", self.patience), ("min_delta", self.min_delta)):
            if value is not None and not self.monitored:
                hint = 'add minimize = "held_out_loss"'
                raise invalid_value_error(
                    key, value, "requires minimize or maximize", hint, code="missing"
                )

    @property
    def monitored(self) -> str | None:
        """The metric that selects the best model, if any."""
        return self.minimize or self.maximize

    def resolved(self, objective: Objective) -> "Evaluation":
        """Fill in the defaults of `every`, `samples` and `distances`."""
        every = self.every or objective.evaluation_every
        samples = self.samples or objective.evaluation_samples
        distances = self.distances or self.every or _DEFAULT_DISTANCE_INTERVAL
        return replace(self, every=every, samples=samples, distances=distances)

    def is_due(self, closed: int, rounds: int) -> bool:
        """Return True if the model is evaluated once `closed` of the `rounds` rounds are done."""
        assert self.every is not None  # resolved
        return closed % self.every == 0 or closed == rounds

    def measures_replies(self, closed: int, rounds: int, *, dimension: int, devices: int) -> bool:
        """Return True if the updates are measured in the `closed`-th round, counted from 1."""
        assert self.distances is not None  # resolved
        is_small = (
            dimension <= _MAX_DIMENSION_MEASURED_EARLY and devices <= _MAX_DEVICES_MEASURED_EARLY
        )
        if closed <= EARLY_ROUNDS and is_small:
            return True
        return closed % self.distances == 0 or closed == rounds

    def estimates(self, plan: RoundPlan, state: ServerState) -> "Estimates | None":
        """The inputs of the gradient metrics after a round; None if these are not measured."""
        return Estimates(plan.model, state.estimator_states) if self.gradients else None

    def objective(self, problem: Problem, data: Data, whole: Objective, seed: int) -> Objective:
        """The objective on the evaluation samples.

        Args:
            problem: Builds the objective for a subsample of the data.
            data: All training and held-out data.
            whole: The objective on all of the data. It is returned if no subsample is needed.
            seed: The run's seed, which determines the subsample.

        Raises:
            ConfigError: `samples` is a number, but the problem has no samples.
        """
        if not isinstance(self.samples, int):
            return whole
        if "sizes" not in data.train:
            message = "samples cannot be used because this problem has no samples; remove the key"
            raise ConfigError(message, key="samples", code="conflict")

        training_count = int(data.train["sizes"].sum())
        held_out_count = max((len(array) for array in data.held_out.values()), default=0)
        if max(training_count, held_out_count) <= self.samples:
            return whole
        rng = server_generator(seed, RandomStream.EVALUATION)
        return problem.objective(data.sampled(self.samples, rng))


class Estimates(NamedTuple):
    """The model x_t of a round, and the server's estimator states after it, by device id."""

    model: NDArray[np.float64]
    states: Mapping[int, StateVectors]


def finite(number: float) -> float | None:
    """The number, or None if it is NaN or infinite, which JSON cannot represent."""
    return number if math.isfinite(number) else None


def describe_metrics(metrics: Metrics, digits: int = 4) -> list[str]:
    """Format each metric as "NAME VALUE", with the training and held-out losses first."""
    losses = [name for name in ("loss", "held_out_loss") if name in metrics]
    others = [name for name in metrics if name not in losses]
    texts = []
    for name in losses + others:
        value = metrics[name]
        if value is None:
            value = math.nan
        texts.append(f"{name} {value:.{digits}g}")
    return texts


def metrics_to_json(metrics: Metrics) -> dict[str, Any]:
    """Put `loss` and `accuracy` at the top level, and any other metrics under `metrics`."""
    result: dict[str, Any] = {name: metrics[name] for name in _TOP_LEVEL_METRICS if name in metrics}
    others = {name: value for name, value in metrics.items() if name not in _TOP_LEVEL_METRICS}
    if others:
        result["metrics"] = others
    return result


def metrics_from_json(table: Mapping[str, Any]) -> Metrics:
    """The inverse of `metrics_to_json`; unrelated keys are ignored."""
    top_level = {name: table[name] for name in _TOP_LEVEL_METRICS if name in table}
    return top_level | dict(table.get("metrics", {}))


class SiteReport(NamedTuple):
    """A device's metrics of the model that it received in a round; finite, but not verified."""

    round: int
    metrics: Mapping[str, float]


class SiteEvaluation(NamedTuple):
    """All reports on one model, of which `f` may be Byzantine.

    A metric normally needs more than 2f reports. The `expected` devices are those that were able to
    report. If at most f of them omit a metric, they are assumed to be Byzantine, and count toward
    that threshold. This matters only in a run with at most 3f devices.
    """

    reports: Mapping[int, Mapping[str, float]]  # by device id
    expected: frozenset[int]
    f: int

    def combined(self) -> dict[str, float]:
        """The combined value of each metric that enough devices have reported, local ones last."""
        by_name: dict[str, dict[int, float]] = defaultdict(dict)
        for device, metrics in self.reports.items():
            for name, value in metrics.items():
                by_name[name][device] = value
        names = sorted(by_name, key=lambda name: (name.startswith(LOCAL_PREFIX), name))
        means = {name: self.mean(by_name[name], self.expected) for name in names}
        return {name: mean for name, mean in means.items() if mean is not None}

    def mean(self, values: Mapping[int, float], expected: Collection[int]) -> float | None:
        """The trimmed mean of one number per device; None if there are too few."""
        silent = [device for device in expected if device not in values]
        count = len(values)
        if len(silent) <= self.f:
            count += len(silent)
        if count <= 2 * self.f:
            return None

        rows = [{"value": values[device]} for device in sorted(values)]
        weights = np.ones(len(rows), np.int64)
        with np.errstate(over="ignore", invalid="ignore"):
            mean = trimmed_averages(rows, weights, self.f)["value"]
        assert isinstance(mean, float)
        return finite(mean)


def is_local_metric(name: str) -> bool:
    """Return True for a name such as "site_local/loss", which describes sites' own weights."""
    return name.startswith(SITE_PREFIX + LOCAL_PREFIX)


def site_metrics(combined: Mapping[str, float]) -> dict[str, float]:
    """Add the prefix of site metrics to each name, so that "accuracy" becomes "site_accuracy"."""
    return {SITE_PREFIX + name: value for name, value in combined.items()}
