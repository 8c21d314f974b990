"""The Gaussian mechanism: a local update with a noisy, clipped gradient, and its exact (ε, δ).

    v = s_k (Σ_j ḡ_j + C σ ξ) + the regularizer's gradient,   ξ ~ N(0, I)

ḡ_j is the gradient of record j, clipped to norm C. All later stages see only v, so they are
post-processing and cannot weaken the guarantee.

A sum with sensitivity C and noise of standard deviation σ C has µ = 1/σ. Several such
releases have µ² = Σ 1/σ_t² (Dong, Roth and Su, arXiv 1905.02383, Corollary 3.3), even if each σ_t
is chosen adaptively and releases stop at a budget (Smith and Thakurta, 2210.17520).
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, TypeVar, cast

import numpy as np
from numpy.typing import NDArray

from comlad.estimators import LocalGradient, StateVectors, Vector
from comlad.method import DeviceMethod, LocalResult, LocalUpdate, TaskBatch
from comlad.problems import ClippingObjective, Objective
from comlad.rng import Purpose, device_generator, restart

MethodT = TypeVar("MethodT", bound=DeviceMethod)
# Computes the vectors v of the M devices of a batch: a new array of shape (M, Q).
Mechanism = Callable[[Objective, TaskBatch], NDArray[Any]]

# The range in which float64 is accurate enough for `_delta`.
MAX_EPSILON = 100.0
MIN_DELTA = 1e-15
_MAX_MU = 30.0
_MAX_EXPONENT = 600.0


@dataclass(frozen=True, eq=False, kw_only=True)
class NoisyGradients(LocalUpdate):
    """The local update of a private run. Each device has one subset and uses all its records."""

    mechanism: Mechanism

    def __call__(self, batch: TaskBatch, states: Sequence[StateVectors]) -> LocalResult:
        vectors = self.mechanism(self.objective, batch)
        gradients = [LocalGradient(batch.model, vector) for vector in vectors]
        empty_states: list[StateVectors] = [{}] * len(vectors)
        return gradients, empty_states


def with_noise(
    method: MethodT, mechanism: Mechanism, objective: Objective | None = None
) -> MethodT:
    """The method with noisy gradients as its local update, optionally on a different objective."""
    local = method.local
    noisy = NoisyGradients(
        objective=objective or local.objective,
        coding=local.coding,
        device_count=local.device_count,
        minibatches=local.minibatches,
        mechanism=mechanism,
    )
    return replace(method, local=noisy)


class SimulatedMechanism:
    """Draws noise from the devices' keys: runs are reproducible, but the server can subtract it."""

    def __init__(self, clip: float, sigma: float) -> None:
        self._clip = clip
        self._sigma = sigma
        self._generator = device_generator(bytes(16), Purpose.PRIVACY, 0)

    def __call__(self, objective: Objective, batch: TaskBatch) -> NDArray[Any]:
        noise = np.empty((len(batch.keys), len(batch.model)))
        for row, key in zip(noise, batch.keys, strict=True):
            rng = restart(self._generator, key, Purpose.PRIVACY, batch.round)
            rng.standard_normal(out=row)
        noise *= self._clip * self._sigma

        record_count = cast("ClippingObjective", objective).sizes.sum()
        clips = np.full(record_count, self._clip)
        subsets = batch.subsets[:, 0]
        return noisy_gradients(objective, batch.model, subsets, clips=clips, noise=noise)


@np.errstate(all="ignore")  # a non-finite gradient counts as 0
def noisy_gradients(
    objective: Objective,
    model: Vector,
    subsets: NDArray[np.intp],
    clips: NDArray[np.float64],
    noise: NDArray[np.float64],
) -> NDArray[Any]:
    """Compute v for each of M subsets, in the objective's type, shape (M, Q).

    Args:
        objective: A `ClippingObjective` with m records.
        model: The model at which the gradients are computed, shape (Q,).
        subsets: The subset of each device, shape (M,).
        clips: The clipping norm C for each record, or 0 for an empty record, shape (m,).
        noise: C σ ξ, shape (M, Q).
    """
    clipping = cast("ClippingObjective", objective)
    vectors = clipping.clipped_gradients(model, subsets, clips) + noise
    vectors *= clipping.scales[subsets, None]

    # Added after the noise: the server can make this term so large that the noise would be rounded
    # away, while the records would still decide the direction of rounding.
    regularizer_gradient = getattr(objective, "regularizer_gradient", None)
    if regularizer_gradient is not None:
        vectors += regularizer_gradient(model)
    return vectors.astype(objective.dtype, copy=False)


def mu_of(epsilon: float, delta: float) -> float:
    """The largest µ that is (ε, δ)-private, for ε ≤ `MAX_EPSILON` and δ ≥ `MIN_DELTA`."""
    low, _ = _bisect(lambda mu: _delta(mu, epsilon) <= delta, high=_MAX_MU)
    return low


def epsilon_of(mu: float, delta: float) -> float:
    """The smallest ε with which µ is (ε, δ)-private; infinite if it is above 600."""
    if mu == 0 or _delta(mu, 0) <= delta:
        return 0.0
    if _delta(mu, _MAX_EXPONENT) > delta:
        return math.inf
    _, high = _bisect(lambda epsilon: _delta(mu, epsilon) > delta, high=_MAX_EXPONENT)
    return high


def _delta(mu: float, epsilon: float) -> float:
    """Φ(−ε/µ + µ/2) − e^ε Φ(−ε/µ − µ/2): Balle and Wang, ICML 2018, Theorem 8."""
    # Φ(−x) = erfc(x/√2) / 2
    first_term = math.erfc((epsilon / mu - mu / 2) / math.sqrt(2))
    second_term = math.erfc((epsilon / mu + mu / 2) / math.sqrt(2))
    return (first_term - math.exp(epsilon) * second_term) / 2


def _bisect(holds: Callable[[float], bool], high: float) -> tuple[float, float]:
    """Bracket the point in [0, high] up to which a condition holds."""
    low = 0.0
    # Stop before full precision, because erfc rounds differently on different hosts.
    while high - low > 1e-10 * high:
        middle = (low + high) / 2
        if holds(middle):
            low = middle
        else:
            high = middle
    return low, high
