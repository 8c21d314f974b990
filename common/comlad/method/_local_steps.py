"""Local steps: a device trains for K steps between two messages, as in FedAvg and DiLoCo."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import TypeVar, cast

import numpy as np
from numpy.random import Generator
from numpy.typing import NDArray

from comlad.config import require
from comlad.estimators import StateVectors, Vector
from comlad.method._tasks import Samples
from comlad.problems import FiniteSumObjective, Objective
from comlad.steps import Optimizer

T = TypeVar("T")

# The name, in a device's state, of the number of rounds that its optimizer has run; shape (1,).
TRAINED_ROUNDS = "trained_rounds"


@dataclass(frozen=True, slots=True)
class Local:
    """The [local] table: the training steps that a device takes in each round.

    Args:
        steps: K, the number of steps, each on a new minibatch. With 1 and no optimizer, a device
            sends the gradient at x_t. With more it sends the pseudo-gradient (x_t − x_K) / γ.
        learning_rate: γ of plain SGD steps, constant over the run (default: the learning rate of
            [step] sgd without its schedule, which makes a run with the mean equal to FedAvg).
        optimizer: Replaces plain SGD and keeps its moments between rounds. A device then sends the
            change of its model, x_t − x_K.
    """

    steps: int = 1
    learning_rate: float | None = None
    optimizer: Optimizer | None = None

    def __post_init__(self) -> None:
        require(1 <= self.steps < 2**31, "steps", self.steps, "must be from 1 to 2^31 − 1")
        if (rate := self.learning_rate) is not None:
            require(0 < rate < np.inf, "learning_rate", rate, "must be positive")
            is_plain, hint = self.optimizer is None, "set the optimizer's learning_rate instead"
            require(is_plain, "learning_rate", rate, "must not be set", hint, code="conflict")

    def load(self) -> None:
        """Import the optimizer's library now, so that the first round does not wait for it."""
        if self.optimizer is not None:
            self.optimizer.load()


class LocalTraining(Objective):
    """Runs local steps. As an objective, its "gradient" of a subset is the update after K steps.

    Each step uses ∇f_k / w_k, the gradient of the mean loss on subset k. Here w_k = s_k m_k, where
    m_k is the subset's number of samples and s_k is the scale of f_k; without samples, w_k = 1.

    With plain SGD the update is w_k (x_0 − x_K) / γ = Σ_j ∇f_k(x_j). A server step of γ against the
    mean of these updates gives FedAvg (McMahan et al., AISTATS 2017, Algorithm 1). With an
    optimizer the update is x_0 − x_K, starting from zero moments.
    """

    def __init__(self, objective: Objective, local: Local) -> None:
        self.dtype = objective.dtype
        self._objective, self._local = objective, local
        self._sizes: NDArray[np.intp] | None = getattr(objective, "sizes", None)
        self._scales: NDArray[np.float64] | None = getattr(objective, "scales", None)

    @property
    def dimension(self) -> int:
        return self._objective.dimension

    def initial(self, rng: Generator) -> NDArray[np.float64]:
        return self._objective.initial(rng)

    def loss(self, model: Vector) -> float:
        return self._objective.loss(model)

    def gradients(self, model: Vector, subsets: NDArray[np.intp]) -> Vector:
        return self.sampled_gradients(model, subsets, None)

    def sampled_gradients(
        self, model: Vector, subsets: NDArray[np.intp], samples: Samples | None
    ) -> Vector:
        """The update of each subset, shape (len(subsets), Q); `samples` have shape (K, b)."""
        own = [None if samples is None else samples[i : i + 1] for i in range(len(subsets))]
        if self._local.optimizer is not None:
            models = np.tile(model, (len(subsets), 1))
            for row, trained in enumerate(models):
                self.optimize(trained, subsets[[row]], own[row], {})
            changes: Vector = np.subtract(model, models, out=models)
            return changes
        learning_rate = self._local.learning_rate
        assert learning_rate is not None  # set by `prepare`
        totals = self._gradients(model, subsets, samples, 0)  # all first steps in one call

        def sum_gradients(row: int) -> None:
            local, rate = model.copy(), learning_rate / self._weight(subsets[row])
            with np.errstate(over="ignore", invalid="ignore"):
                local -= rate * totals[row]

            def sgd_step(gradients: Vector, _: int) -> None:
                totals[row] += gradients[0]
                gradients *= rate
                np.subtract(local, gradients[0], out=local)

            self._train(local, subsets[[row]], own[row], sgd_step, first_step=1)

        map_rows(sum_gradients, len(subsets), self._objective.threads)
        return totals

    def optimize(
        self, model: Vector, subsets: NDArray[np.intp], samples: Samples | None, state: StateVectors
    ) -> StateVectors:
        """Take one device's optimizer steps in a round, and return the optimizer's new state.

        Args:
            model: The start model, shape (Q,); updated in place.
            subsets: The device's subsets, shape (d,). Each step uses the mean of their gradients.
            samples: The minibatches of each subset, shape (K, b); None for all samples.
            state: The device's state. It is not modified, because the reply may be rejected.
        """
        optimizer, is_new = self._local.optimizer, TRAINED_ROUNDS not in state
        assert optimizer is not None
        names = optimizer.moment_names
        moments = [np.zeros_like(model) if is_new else np.array(state[name]) for name in names]
        rounds = np.zeros(1, model.dtype) if is_new else state[TRAINED_ROUNDS]
        done = int(rounds[0].clip(0, 2**32)) * self._local.steps  # an audited device can forge it
        weights = np.array([[self._weight(k) * len(subsets)] for k in subsets], model.dtype)

        def optimizer_step(gradients: Vector, step: int) -> None:
            if (weights != 1).any():
                gradients /= weights
            gradient = gradients[0] if len(gradients) == 1 else gradients.sum(axis=0)
            optimizer.step(model, gradient, moments, done + step)

        self._train(model, subsets, samples, optimizer_step)
        return {**dict(zip(names, moments, strict=True)), TRAINED_ROUNDS: rounds + 1}

    def _train(
        self,
        model: Vector,
        subsets: NDArray[np.intp],
        samples: Samples | None,
        take_step: Callable[[Vector, int], None],
        first_step: int = 0,
    ) -> None:
        """The training loop. `take_step` updates `model` in place, given the subsets' gradients."""
        with np.errstate(over="ignore", invalid="ignore"):  # each thread has its own setting
            for step in range(first_step, self._local.steps):
                take_step(self._gradients(model, subsets, samples, step), step)

    def _gradients(
        self, model: Vector, subsets: NDArray[np.intp], samples: Samples | None, step: int
    ) -> Vector:
        if samples is None:
            return self._objective.gradients(model, subsets)
        sampled = cast("FiniteSumObjective", self._objective)
        return sampled.sampled_gradients(model, subsets, [each[step] for each in samples])

    def _weight(self, subset: int) -> float:
        """w_k; 1 for an empty subset, whose gradient is 0."""
        if self._sizes is None or not self._sizes[subset]:
            return 1.0
        if self._scales is None:
            return float(self._sizes[subset] / self._sizes.mean())
        # s_k is rounded. Recovering the integer N/s_k gives mean losses a weight of exactly 1.
        count = len(self._sizes)
        return float(self._sizes[subset] / (np.rint(count / self._scales[subset]) / count))


def map_rows(compute: Callable[[int], T], count: int, threads: int) -> list[T]:
    """Call `compute(row)` for each row below `count`, using at most `threads` threads."""
    if threads == 1 or count == 1:
        return list(map(compute, range(count)))
    pool = ThreadPoolExecutor(threads)
    try:
        return list(pool.map(compute, range(count)))
    finally:
        pool.shutdown(wait=False, cancel_futures=True)  # an interrupt need not wait for all steps
