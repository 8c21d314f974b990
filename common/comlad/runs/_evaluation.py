"""The [evaluation] table: when and on which samples the model is evaluated."""

from dataclasses import dataclass, replace
from typing import Literal

from comlad.config import PositiveInt, Validated, require
from comlad.engine import RoundPlan, ServerState
from comlad.errors import ConfigError
from comlad.problems import Data, Objective, Problem, Trigger
from comlad.rng import Stream, run_generator
from comlad.runs._metrics import Estimates

# The default of `distances`. Measuring ten updates costs about 5% of a small in-process round.
_DISTANCES = 10


@dataclass(frozen=True, slots=True)
class Evaluation(Validated):
    """The [evaluation] table.

    Args:
        every: The number of rounds between evaluations (default: 1, or 10 for neural networks). The
            final model is always evaluated.
        samples: The maximum number of training samples, and of held-out samples, to evaluate on
            (default: "all", or 5000 for neural networks). The samples are drawn once per run.
        gradients: Also measure `gradient_norm` and, if the server keeps gradient estimates,
            `estimate_error`.
        distances: The number of rounds between measurements of each update's latency and its
            distance from the aggregate (default: `every` if set, otherwise 10).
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
        samples = self.samples
        valid = not isinstance(samples, int) or samples >= 1
        require(valid, "samples", samples, 'must be at least 1 or "all"')
        is_one = self.minimize is None or self.maximize is None
        require(is_one, "maximize", self.maximize, "cannot be combined with minimize")
        require((self.min_delta or 0) >= 0, "min_delta", self.min_delta, "must be at least 0")
        for key, value in (("patience", self.patience), ("min_delta", self.min_delta)):
            valid, hint = value is None or bool(self.monitored), 'add minimize = "held_out_loss"'
            require(valid, key, value, "requires minimize or maximize", hint, code="missing")

    @property
    def monitored(self) -> str | None:
        """The metric that selects the best model, if any."""
        return self.minimize or self.maximize

    def resolved(self, objective: Objective) -> "Evaluation":
        """Fill in the objective's defaults."""
        return replace(
            self,
            every=self.every or objective.evaluation_every,
            samples=self.samples or objective.evaluation_samples,
            distances=self.distances or self.every or _DISTANCES,
        )

    def is_due(self, closed: int, rounds: int) -> bool:
        """Return True if the model is evaluated after `closed` out of `rounds` rounds."""
        assert self.every is not None  # resolved
        return closed % self.every == 0 or closed == rounds

    def measures_replies(self, closed: int, rounds: int) -> bool:
        """Return True if the updates are measured in round `closed` out of `rounds`."""
        assert self.distances is not None  # resolved
        return closed % self.distances == 0 or closed == rounds

    def estimates(self, plan: RoundPlan, state: ServerState) -> Estimates | None:
        """The inputs of the gradient metrics after a round; None if these are not measured."""
        return Estimates(plan.model, state.estimator_states) if self.gradients else None

    def objective(self, problem: Problem, data: Data, whole: Objective, seed: int) -> Objective:
        """The objective on the evaluation samples; `whole` if these are all of the data."""
        if not isinstance(self.samples, int):
            return whole
        if "sizes" not in data.train:
            message = "samples cannot be used because this problem has no samples; remove the key"
            raise ConfigError(message, key="samples", code="conflict")
        counts = [int(data.train["sizes"].sum()), *map(len, data.held_out.values())]
        if max(counts) <= self.samples:
            return whole
        rng = run_generator(seed, Stream.EVALUATION)
        return problem.objective(data.sampled(self.samples, rng))
