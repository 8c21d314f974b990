"""ALIE and IPM with the factor that does the most damage to the server's aggregator."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

import numpy as np
from numpy.random import Generator, Philox
from numpy.typing import NDArray

from comlad.aggregation import Aggregation, Context
from comlad.attacks._honest_vectors import HonestVectors
from comlad.attacks._protocol import View
from comlad.config import NonNegativeInt, PositiveInt, Validated, error_context, require

# The constants of ByzFL's line search.
_FIRST_STEP, _CONTRACTION = 10.0, 0.8


@dataclass(frozen=True, slots=True)
class _OptimalAttack(Validated, ABC):
    """A line search for the factor τ that moves the aggregate farthest from the honest mean.

    Args:
        aggregator: The aggregator to attack, as a table (default in an experiment file:
            [aggregator]).
        f: The number of Byzantine devices (default in an experiment file: the number in the run).
        tolerate: The number of Byzantine devices that the aggregator expects (default: f, or in an
            experiment file [devices] tolerate).
        evaluations: The number of values of τ to try.
    """

    aggregator: Aggregation
    f: NonNegativeInt
    tolerate: NonNegativeInt | None = None
    evaluations: PositiveInt = 20

    uses_honest_vectors = True

    @abstractmethod
    def vector(self, honest: HonestVectors, tau: float) -> NDArray[np.float64]:
        """The message for a factor, shape (width,)."""

    def check(self, devices: int) -> None:
        require(2 * self.f < devices, "f", self.f, f"must be under half of the {devices} devices")
        with error_context("aggregator"):
            self.aggregator.check_run(devices, self._tolerated)

    def no_effect(self, devices: int, rounds: int) -> str | None:
        if self.f == 0:
            return "f = 0 searches without any Byzantine vector; use at least 1"
        if self.evaluations == 1:
            return "evaluations = 1 tries only the factor 0; use at least 2"
        return None

    def __call__(self, view: View) -> NDArray[np.float64]:
        return view.honest_vectors.cached(self, lambda: self._worst(view))

    @property
    def _tolerated(self) -> int:
        return self.f if self.tolerate is None else self.tolerate

    def _worst(self, view: View) -> NDArray[np.float64]:
        honest = view.honest_vectors
        effect = aggregator_effect(view, self.aggregator, self.f, self._tolerated)

        def error(tau: float) -> float:
            difference = effect(self.vector(honest, tau))
            return float(difference @ difference)

        return self.vector(honest, maximize(error, self.evaluations))


@dataclass(frozen=True, slots=True)
class OptimalALittleIsEnough(_OptimalAttack):
    """Optimal ALIE: M + τ σ with the τ that does the most damage to the server's aggregator.

    Opt-ALIE from the ByzFL library, following Allouah et al., AISTATS 2023. M and σ are the mean
    and standard deviation of the honest vectors. A line search over τ ≥ 0 maximizes the distance
    between M and the aggregate of the honest vectors and f copies of M + τ σ. The search ignores
    compression and any state of the aggregator.

    Attacker knowledge: the vectors of all honest devices, the aggregator and its f.

    Args:
        direction: "plus" for M + τ σ, "minus" for M − τ σ.
    """

    direction: Literal["minus", "plus"] = "plus"

    def vector(self, honest: HonestVectors, tau: float) -> NDArray[np.float64]:
        return honest.mean + (tau if self.direction == "plus" else -tau) * honest.deviation


@dataclass(frozen=True, slots=True)
class OptimalInnerProductManipulation(_OptimalAttack):
    """Optimal IPM: −τ M with the τ that does the most damage to the server's aggregator.

    Opt-IPM from the ByzFL library, following Allouah et al., AISTATS 2023. It runs the search of
    `opt-alie` with −τ M in place of M + τ σ.

    Attacker knowledge: the vectors of all honest devices, the aggregator and its f.
    """

    def vector(self, honest: HonestVectors, tau: float) -> NDArray[np.float64]:
        return -tau * honest.mean


def aggregator_effect(
    view: View, aggregator: Aggregation, f: int, tolerate: int
) -> Callable[[NDArray[np.float64]], NDArray[np.float64]]:
    """Return a function that maps the attackers' common vector to aggregate − M."""
    honest = view.honest_vectors
    count, width = honest.vectors.shape
    rows = np.empty((count + f, width))
    rows[:count] = honest.vectors

    def effect(vector: NDArray[np.float64]) -> NDArray[np.float64]:
        rows[count:] = vector
        rng, devices = Generator(Philox(view.round)), tuple(range(len(rows)))
        return aggregator(rows, Context(f=tolerate, generator=rng, devices=devices)) - honest.mean

    return effect


def maximize(function: Callable[[float], float], evaluations: int) -> float:
    """Approximate the argmax of a function on [0, ∞) with ByzFL's line search.

    The search starts at 0 and takes steps of 10, 20, 40, … while the value increases. After that it
    keeps probing one step beyond the best point, shrinking the step by 0.8 each time.
    """
    best, step, growing = 0.0, _FIRST_STEP, True
    value = function(best)
    for _ in range(evaluations - 1):
        tried = function(best + step)
        if better := tried > value:
            best, value = best + step, tried
        growing = growing and better
        step *= 2 if growing else _CONTRACTION
    return best
