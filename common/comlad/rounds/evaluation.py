"""The [evaluation] table, which schedules evaluations, and a device's report of its metrics."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Annotated, Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.estimators import StateVectors
from comlad.config.checks import invalid_value_error
from comlad.config.fields import NonNegativeFloat, PositiveInt, Validated
from comlad.errors import ConfigError
from comlad.problems import Data, Objective, Trigger
from comlad.rng import RandomStream, server_generator
from comlad.rounds.plan import RoundPlan, ServerState
from comlad.rounds.script_reports import LOCAL_PREFIX

# Distinguishes a combined site metric from the server's metric of the same name.
SITE_PREFIX = "site_"

# The default of `distances`. Measuring ten updates takes about as long as a tiny in-process round.
_DEFAULT_DISTANCE_INTERVAL = 10
# The first rounds are all measured, so that the device table is useful early. For a large model or
# many devices, that would take too long.
EARLY_ROUNDS = 20
_MAX_DIMENSION_MEASURED_EARLY = 2**24
_MAX_DEVICES_MEASURED_EARLY = 100

_SampleCount = Annotated[
    int | Literal["all"], lambda count: count == "all" or count >= 1, 'must be at least 1 or "all"'
]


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
            first 20 rounds are all measured, up to 100 devices and 2^24 parameters. The influence
            is also measured in random rounds, which devices cannot predict.
        minimize: Keep the model with the lowest value of this metric. The metric can come from the
            server, such as "held_out_loss", or from the devices, such as "site_loss".
        maximize: Keep the model with the highest value of this metric.
        patience: Stop the run after this many evaluations in a row without a better model.
        min_delta: The improvement that a model must exceed to count as better.
        trigger: Also measure `attack_success_rate` for this backdoor trigger, even if no built-in
            attack plants it (default: the trigger of [attack]).
    """

    every: PositiveInt | None = None
    samples: _SampleCount | None = None
    gradients: bool = False
    distances: PositiveInt | None = None
    minimize: str | None = None
    maximize: str | None = None
    patience: PositiveInt | None = None
    min_delta: NonNegativeFloat | None = None
    trigger: Trigger | None = None

    def __post_init__(self) -> None:
        Validated.__post_init__(self)
        if self.minimize is not None and self.maximize is not None:
            raise invalid_value_error("maximize", self.maximize, "cannot be combined with minimize")
        for key, name in (("minimize", self.minimize), ("maximize", self.maximize)):
            if name is not None and is_local_metric(name):
                problem = "cannot be a local metric, which does not describe the global model"
                hint = "return the metric from comlad.join(model, evaluate=function)"
                raise invalid_value_error(key, name, problem, hint)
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

    def resolved(self, objective: Objective) -> Evaluation:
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

    def estimates(self, plan: RoundPlan, state: ServerState) -> Estimates | None:
        """The inputs of the gradient metrics after a round; None if these are not measured."""
        return Estimates(plan.model, state.estimator_states) if self.gradients else None

    def subsample(self, data: Data, seed: int) -> Data | None:
        """Draw the evaluation samples, or return None if all of the data is evaluated.

        Args:
            data: All training and held-out data.
            seed: The run's seed, which determines the subsample.

        Raises:
            ConfigError: `samples` is a number, but the problem has no samples.
        """
        if not isinstance(self.samples, int):
            return None
        if "sizes" not in data.train:
            message = "samples cannot be used because this problem has no samples; remove the key"
            raise ConfigError(message, key="samples", code="conflict")

        training_count = int(data.train["sizes"].sum())
        held_out_count = max((len(array) for array in data.held_out.values()), default=0)
        if max(training_count, held_out_count) <= self.samples:
            return None
        rng = server_generator(seed, RandomStream.EVALUATION)
        return data.sampled(self.samples, rng)


class Estimates(NamedTuple):
    """The model x_t of a round, and the server's estimator states after it, by device id."""

    model: NDArray[np.float64]
    states: Mapping[int, StateVectors]


class MetricReport(NamedTuple):
    """A device's metrics of the model that it received in a round; they are not verified."""

    round: int
    metrics: Mapping[str, float]  # the finite values, by name
    not_finite: tuple[str, ...] = ()  # the names of the values that are NaN or infinite


def is_local_metric(name: str) -> bool:
    """Return True for a name such as "site_local/loss", which describes devices' own weights."""
    return name.startswith(SITE_PREFIX + LOCAL_PREFIX)
