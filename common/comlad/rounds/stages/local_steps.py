"""Local steps: a device trains for K steps between two messages, as in FedAvg and DiLoCo."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import cast

import numpy as np
from numpy.random import Generator
from numpy.typing import NDArray

from comlad.algorithms.estimators import StateVectors, Vector
from comlad.algorithms.optimizers import LocalStep, Optimizer
from comlad.arrays.named_tensors import NamedTensors
from comlad.arrays.tensors import Shapes
from comlad.config.checks import require
from comlad.config.fields import NOT_A_KEY, PositiveFloat, PositiveInt32, Validated
from comlad.plugins.copies import temporary_copy
from comlad.problems import FiniteSumObjective, Objective
from comlad.rounds.stages.running_sums import gradients_at_once, needs_running_sum, running_sums
from comlad.rounds.stages.task_batch import Samples, Steps

_Subsets = NDArray[np.intp]

# Two entries of a device's state are counters of shape (1,). One counts the rounds that its
# optimizer has run. The other counts the steps that were skipped to meet the time budget, and is
# omitted while it is 0.
TRAINED_ROUNDS = "trained_rounds"
_SKIPPED_STEPS = "skipped_steps"


@dataclass(frozen=True, slots=True)
class Local(Validated):
    """The [local] table: the training steps that a device takes in each round.

    Args:
        steps: K, the number of steps, each on a new minibatch. With plain SGD, a device sends the
            sum of the K gradients, which is also called a pseudo-gradient.
        learning_rate: γ, the constant learning rate of plain SGD steps. It defaults to the base
            rate of the server's SGD, so that a run with the mean aggregator equals FedAvg.
        optimizer: An optimizer that replaces plain SGD. A device then sends its starting model
            minus its final model.
        budget_s: The number of seconds that a device process may spend on the steps of a round. A
            slow device stops after k < K steps (at least one), and multiplies its update by K / k.
    """

    steps: PositiveInt32 = 1
    learning_rate: PositiveFloat | None = None
    optimizer: Optimizer | None = None
    budget_s: PositiveFloat | None = None
    # The optimizer's change of a weight without a gradient in the round is dropped, as `signs.py`
    # explains. `Experiment` fills this in.
    keeps_unused: bool = field(default=False, metadata=NOT_A_KEY)

    def __post_init__(self) -> None:
        Validated.__post_init__(self)
        if self.learning_rate is not None:
            require(
                self.optimizer is None,
                "learning_rate",
                self.learning_rate,
                "must not be set",
                "set the optimizer's learning_rate instead",
                code="conflict",
            )
        if self.budget_s is not None:
            requirement = "must not be set if steps is 1, because a device takes at least one step"
            require(self.steps > 1, "budget_s", self.budget_s, requirement, code="conflict")

    @property
    def trains(self) -> bool:
        """True if a device trains locally, and False if it only computes a gradient."""
        return self.steps > 1 or self.optimizer is not None

    @property
    def follows_rounds(self) -> bool:
        """True if devices must know how many rounds rollbacks have discarded."""
        return self.optimizer is not None and self.optimizer.follows_rounds

    def steps_in_budget(self, step_seconds: float) -> int:
        """Return how many steps fit into the time budget if each takes `step_seconds`.

        The result is at least 1 and at most `steps`.
        """
        if self.budget_s is None or self.steps * step_seconds <= self.budget_s:
            return self.steps
        # The margin absorbs rounding errors: in floating point, 0.3 / 0.1 is below 3.
        whole_steps = int(self.budget_s / step_seconds + 1e-9)
        return max(whole_steps, 1)

    def import_optimizer(self) -> None:
        """Import the optimizer's library now, so that the first round does not wait for it."""
        if self.optimizer is not None:
            self.optimizer.load()


class LocalTraining(Objective):
    """Wraps an objective, so that the "gradient" of a subset is its update after K local steps.

    The wrapped objective has one loss f_k per data subset k. It is the sum of the losses of the
    subset's m_k samples, multiplied by a scale s_k. A step uses the gradient of the mean loss,
    ∇f_k / w_k, with the weight w_k = s_k m_k. For an objective without samples, w_k = 1.

    Let x_j be the local model after j steps. With plain SGD at the learning rate γ, the update is
    w_k (x_0 − x_K) / γ = Σ_j ∇f_k(x_j). If the server multiplies the mean of these updates by γ and
    subtracts it, the result is FedAvg (McMahan et al., AISTATS 2017, Algorithm 1). With an
    optimizer, the update is x_0 − x_K, and the optimizer starts from zero moments.

    A device that runs out of time multiplies its update by K / (steps taken), so that the model
    does not favor the data of fast devices (FedNova; Wang et al., NeurIPS 2020, arXiv 2007.07481).

    `kept_rounds` is the number of rounds that the model contains, which sets an optimizer's rate.
    """

    def __init__(self, objective: Objective, local: Local, kept_rounds: int = 0) -> None:
        self.dtype = objective.dtype
        self.base = objective
        self._local = local
        self._first_position = kept_rounds * local.steps
        self._all_steps = range(local.steps)
        self._sizes: NDArray[np.intp] | None = getattr(objective, "sizes", None)
        self._scales: NDArray[np.float64] | None = getattr(objective, "scales", None)

    @property
    def dimension(self) -> int:
        return self.base.dimension

    def parameter_shapes(self) -> Shapes:
        return self.base.parameter_shapes()

    def initial(self, rng: Generator) -> NDArray[np.float64]:
        return self.base.initial(rng)

    def loss(self, model: Vector) -> float:
        return self.base.loss(model)

    def gradients(self, model: Vector, subsets: _Subsets) -> Vector:
        return self.sampled_gradients(model, subsets, None)

    def sampled_gradients(
        self, model: Vector, subsets: _Subsets, samples: Samples | None
    ) -> Vector:
        """Return the update of each subset, shape (len(subsets), Q).

        `samples` has one array of shape (K, batch size) per subset, with the sample indices of each
        step. If it is None, every step uses the whole subset.
        """
        updates = np.empty((len(subsets), len(model)), self.dtype)

        def train(row: int) -> None:
            subset = subsets[[row]]
            update = updates[row]
            minibatches = None if samples is None else samples[row : row + 1]
            if self._local.optimizer is None:
                self.sum_gradients(model, subset, minibatches, total=update, steps=self._all_steps)
            else:
                update[:] = model
                self.optimize(update, subset, minibatches, state={})
                np.subtract(model, update, out=update)

        map_rows(train, len(subsets), self.base.threads)
        return updates

    @np.errstate(
        over="ignore", invalid="ignore"
    )  # numpy's error state is per thread, so set it here
    def sum_gradients(
        self, model: Vector, subset: _Subsets, samples: Samples | None, total: Vector, steps: Steps
    ) -> None:
        """Take plain SGD steps on one subset, and write the sum of the gradients into `total`.

        Args:
            model: The model at which the steps start, shape (Q,). It is not modified.
            subset: The index of the subset, shape (1,).
            samples: One array with the sample indices of each step, shape (K, batch size); None
                uses the whole subset.
            total: Receives the sum, shape (Q,). With k < K steps, it is multiplied by K / k.
            steps: The steps to take.
        """
        local_model = model.copy()
        rate = self.step_rate(subset[0])
        for step in steps:
            gradient = self._gradients(local_model, subset, samples, step)[0]
            if step > 0:
                total += gradient
            else:
                total[:] = gradient
            gradient *= rate
            local_model -= gradient
            del gradient  # the next gradient can reuse its memory

        if len(steps) < self._local.steps:
            total *= self._local.steps / len(steps)

    @np.errstate(over="ignore", invalid="ignore")
    def optimize(
        self,
        model: Vector,
        subsets: _Subsets,
        samples: Samples | None,
        state: StateVectors,
        steps: Steps | None = None,
    ) -> StateVectors:
        """Take one device's optimizer steps in a round, and return the optimizer's new state.

        `model` is updated in place, but `state` is not, because the reply may be rejected. Each of
        the `steps` (default: all K) uses the mean gradient of the device's d `subsets`.
        """
        assert self._local.optimizer is not None
        # A plug-in's attributes must not pass from one device or round to another.
        with temporary_copy(self._local.optimizer) as optimizer:
            return self._take_steps(optimizer, model, subsets, samples, state=state, steps=steps)

    def _take_steps(
        self,
        optimizer: Optimizer,
        model: Vector,
        subsets: _Subsets,
        samples: Samples | None,
        *,
        state: StateVectors,
        steps: Steps | None,
    ) -> StateVectors:
        tensors = optimizer_tensors(self.base)
        full_steps = self._local.steps

        if TRAINED_ROUNDS in state and not optimizer.stateless:
            moments = [np.array(state[name]) for name in optimizer.moment_names]
            trained_rounds = state[TRAINED_ROUNDS]
        else:
            moments = [np.zeros_like(model) for _ in optimizer.moment_names]
            trained_rounds = np.zeros(1, model.dtype)
        skipped_steps = state.get(_SKIPPED_STEPS, np.zeros(1, model.dtype))
        steps_done = _steps_done(trained_rounds, skipped_steps, full_steps)

        keeps_unused = self._local.keeps_unused
        start = model.copy() if steps is not None or keeps_unused else model  # otherwise never read
        is_unused = np.ones(len(model), bool) if keeps_unused else None
        if steps is None:
            steps = self._all_steps

        # Dividing the d gradients by these numbers and adding them gives their mean. Shape (d, 1).
        divisors = np.array([[self._weight(k) * len(subsets)] for k in subsets], model.dtype)
        for step in steps:
            gradient = self._mean_gradient(model, subsets, samples, step=step, divisors=divisors)
            if is_unused is not None:
                is_unused &= gradient == 0
            done = steps_done + step
            rate = optimizer.rate(done, self._first_position + step, full_steps)
            optimizer.step(LocalStep(model, gradient, moments, done, rate, tensors))
            del gradient  # the next gradient can reuse its memory

        if is_unused is not None:
            np.copyto(model, start, where=is_unused)
        if len(steps) < full_steps:  # scale the change in the model by K / k
            model -= start
            model *= full_steps / len(steps)
            model += start

        if optimizer.stateless:
            return {}
        new_state = dict(zip(optimizer.moment_names, moments, strict=True))
        new_state[TRAINED_ROUNDS] = trained_rounds + 1
        skipped_steps = skipped_steps + (full_steps - len(steps))
        if skipped_steps.any():
            new_state[_SKIPPED_STEPS] = skipped_steps
        return new_state

    def step_rate(self, subset: int) -> float:
        """Return γ / w_k, by which a plain SGD step multiplies the gradient of a subset."""
        assert self._local.learning_rate is not None  # set by `prepare`
        return self._local.learning_rate / self._weight(subset)

    def _mean_gradient(
        self,
        model: Vector,
        subsets: _Subsets,
        samples: Samples | None,
        *,
        step: int,
        divisors: Vector,
    ) -> Vector:
        """Divide the gradient of each subset by its divisor, and add the results; shape (Q,)."""

        def compute(part: slice) -> Vector:
            minibatches = None if samples is None else samples[part]
            gradients = self._gradients(model, subsets[part], minibatches, step)
            if (divisors != 1).any():
                gradients /= divisors[part]
            return gradients

        count = len(subsets)
        if needs_running_sum(self.base, count):
            terms = np.arange(count)[np.newaxis]
            at_once = gradients_at_once(len(model), self.base.threads)
            return np.asarray(running_sums(compute, terms, at_once)[0])
        gradients = compute(slice(0, count))
        return np.asarray(gradients[0] if count == 1 else gradients.sum(axis=0))

    def _gradients(
        self, model: Vector, subsets: _Subsets, samples: Samples | None, step: int
    ) -> Vector:
        if samples is None:
            return self.base.gradients(model, subsets)
        sampled = cast("FiniteSumObjective", self.base)
        step_samples = [minibatches[step] for minibatches in samples]
        return sampled.sampled_gradients(model, subsets, step_samples)

    def _weight(self, subset: int) -> float:
        """Return the weight w_k of a subset, or 1 if it is empty and so has a zero gradient."""
        if self._sizes is None or not self._sizes[subset]:
            return 1.0
        if self._scales is None:
            return float(self._sizes[subset] / self._sizes.mean())
        # The scale is s_k = (number of subsets) / (number of samples), rounded to a float.
        # Recovering the integer number of samples gives a weight of exactly 1 where s_k = 1 / m_k.
        count = len(self._sizes)
        total_samples = np.rint(count / self._scales[subset])
        mean_size = total_samples / count
        return float(self._sizes[subset] / mean_size)


def optimizer_tensors(objective: Objective) -> NamedTensors:
    """The tensors of `LocalStep`."""
    tensors = NamedTensors.of(objective.parameter_shapes())
    if tensors.size == objective.dimension:
        return tensors
    return NamedTensors.of({"model": (objective.dimension,)})


def _steps_done(rounds: Vector, skipped: Vector, steps_per_round: int) -> int:
    """The number of steps that an optimizer has taken, according to its two counters."""
    return max(int(rounds[0]) * steps_per_round - int(skipped[0]), 0)


def map_rows[T](compute: Callable[[int], T], count: int, threads: int) -> list[T]:
    """Call `compute(row)` for each row below `count`, using at most `threads` threads."""
    if threads == 1 or count == 1:
        return [compute(row) for row in range(count)]

    pool = ThreadPoolExecutor(threads)
    try:
        return list(pool.map(compute, range(count)))
    finally:
        pool.shutdown(wait=False, cancel_futures=True)  # an interrupt need not wait for all steps
