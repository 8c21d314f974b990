"""Local steps: several steps on a device between two messages, as in FedAvg or DiLoCo."""

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeVar, cast

import numpy as np
from numpy.random import Generator
from numpy.typing import NDArray

from comlad.estimators import TRAINED_ROUNDS, StateVectors
from comlad.experiment import Local
from comlad.problems import FiniteSumObjective, Objective

T = TypeVar("T")
Vector = NDArray[Any]  # of the objective's type
Samples = Sequence[NDArray[np.intp]]


def with_local_steps(objective: Objective, local: Local) -> Objective:
    """The objective with pseudo-gradients of local steps in place of gradients."""
    if local.optimizer is not None:
        return OptimizerSteps(objective, local)
    return objective if local.steps == 1 else _LocalStepsObjective(objective, local)


def map_rows(compute: Callable[[int], T], count: int, threads: int) -> list[T]:
    """Call `compute(row)` for each row below `count`, in at most so many threads."""
    if threads == 1 or count == 1:
        return list(map(compute, range(count)))
    pool = ThreadPoolExecutor(threads)
    try:
        return list(pool.map(compute, range(count)))
    finally:
        pool.shutdown(wait=False, cancel_futures=True)  # an interrupt need not wait for all steps


class _LocalStepsObjective(Objective):
    """Pseudo-gradients of FedAvg (McMahan et al., AISTATS 2017, Algorithm 1).

    For each subset k a device makes K steps from x_0 = x_t: x_{j+1} = x_j − γ ∇f_k(x_j) / w_k.
    With w_k = s_k m_k, where s_k is the scale of f_k, 1/m_k or N/m, ∇f_k / w_k is the gradient of
    the mean loss of the subset's m_k samples, plus that of a regularizer, if f_k has one, divided
    by w_k.
    The pseudo-gradient is w_k (x_0 − x_K) / γ, which equals Σ_j ∇f_k(x_j). If the server steps with
    learning rate γ against the mean of these, it gets Σ_k (w_k / N) x_K: with N/m, that of FedAvg.

    Args:
        objective: The functions f_k; if they have no samples, w_k = 1.
        local: K and γ.
    """

    def __init__(self, objective: Objective, local: Local) -> None:
        self.dtype = objective.dtype
        self._objective, self._local = objective, local
        # Not isinstance with a Protocol, which is too slow for every round.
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
        return self._pseudo_gradients(model, subsets, None)

    def sampled_gradients(
        self, model: Vector, subsets: NDArray[np.intp], samples: Samples
    ) -> Vector:
        """Pseudo-gradients with a minibatch for each step: `samples` have shape (K, b)."""
        return self._pseudo_gradients(model, subsets, samples)

    def _pseudo_gradients(
        self, model: Vector, subsets: NDArray[np.intp], samples: Samples | None
    ) -> Vector:
        learning_rate = self._local.learning_rate
        assert learning_rate is not None  # `prepare` has set it
        totals = self._gradients(model, subsets, samples, 0)

        def add_other_steps(row: int) -> None:
            own = slice(row, row + 1)
            minibatches = None if samples is None else samples[own]
            rate = learning_rate / self._weight(subsets[row])
            local, gradient = model.copy(), totals[row].copy()
            with np.errstate(over="ignore", invalid="ignore"):  # applies to this thread only
                for step in range(1, self._local.steps):
                    gradient *= rate
                    local -= gradient
                    (gradient,) = self._gradients(local, subsets[own], minibatches, step)
                    totals[row] += gradient

        map_rows(add_other_steps, len(subsets), self._objective.threads)
        return totals

    def _gradients(
        self, model: Vector, subsets: NDArray[np.intp], samples: Samples | None, step: int
    ) -> Vector:
        if samples is None:
            return self._objective.gradients(model, subsets)
        minibatches = [positions[step] for positions in samples]
        sampled = cast("FiniteSumObjective", self._objective)
        return sampled.sampled_gradients(model, subsets, minibatches)

    def _weight(self, subset: int) -> float:
        """w_k; 1 for an empty subset, whose gradient is 0."""
        if self._sizes is None or not self._sizes[subset]:
            return 1.0
        if self._scales is None:
            return float(self._sizes[subset] / self._sizes.mean())
        # s_k is rounded: with the whole number N/s_k, means and equal sizes have exactly weight 1.
        count = len(self._sizes)
        return float(self._sizes[subset] / (np.rint(count / self._scales[subset]) / count))


class OptimizerSteps(_LocalStepsObjective):
    """The steps of [local] optimizer, with the gradients ∇f_k / w_k of the mean loss.

    Devices call `train`. The pseudo-gradients, for attacks, are x_0 − x_K of a new optimizer.
    """

    def train(
        self, model: Vector, subsets: NDArray[np.intp], samples: Samples | None, state: StateVectors
    ) -> StateVectors:
        """Make the steps of one device in a round; returns the optimizer's new state.

        Args:
            model: Shape (Q,); changed in place.
            subsets: The device's, shape (d,); each step has the mean of their gradients.
            samples: For each subset the minibatches, shape (K, b); None: all samples.
            state: The device's before the round; not changed, since its reply may not be accepted.
        """
        optimizer, steps = self._local.optimizer, self._local.steps
        assert optimizer is not None
        names = optimizer.moment_names
        moments = [np.array(state[name]) if state else np.zeros_like(model) for name in names]
        rounds = state[TRAINED_ROUNDS] if state else np.zeros(1, model.dtype)
        done = int(rounds[0].clip(0, 2**32)) * steps  # an audited device can claim any number
        weights = np.array([[self._weight(k) * len(subsets)] for k in subsets], model.dtype)
        with np.errstate(over="ignore", invalid="ignore"):  # applies to this thread only
            for step in range(steps):
                rows = self._gradients(model, subsets, samples, step)
                if (weights != 1).any():
                    rows /= weights
                gradient = rows[0] if len(rows) == 1 else rows.sum(axis=0)
                optimizer.step(model, gradient, moments, done + step)
                del rows, gradient  # freed before the next ones are made
        return {**dict(zip(names, moments, strict=True)), TRAINED_ROUNDS: rounds + 1}

    def _pseudo_gradients(
        self, model: Vector, subsets: NDArray[np.intp], samples: Samples | None
    ) -> Vector:
        models = np.tile(model, (len(subsets), 1))
        for row, own in enumerate(models):
            self.train(own, subsets[[row]], None if samples is None else [samples[row]], {})
            np.subtract(model, own, out=own)
        return models
