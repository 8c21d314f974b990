"""The Gaussian mechanism: a local update with a noisy, clipped gradient, and its exact (ε, δ).

In each round, the device with data subset k computes

    v = s_k (Σ_j ḡ_j + C σ ξ) + the regularizer's gradient,   ξ ~ N(0, I).

ḡ_j is the gradient of record j, clipped to norm C, and σ is the noise multiplier. s_k is the public
factor by which the objective scales the summed loss of subset k. The vectors have dimension Q. All
later stages see only v, so they are post-processing and cannot weaken the guarantee.

The accounting uses Gaussian differential privacy, whose single parameter µ grows with the privacy
loss. A sum with sensitivity C and noise of standard deviation σ C has µ = 1/σ. Several such
releases have µ² = Σ 1/σ_t² (Dong, Roth and Su, arXiv 1905.02383, Corollary 3.3). This holds even if
each σ_t is chosen adaptively and the releases stop at a budget (Smith and Thakurta, arXiv
2210.17520).
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, TypeVar, cast

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.estimators import LocalGradient, StateVectors, Vector
from comlad.problems import ClippingObjective, Objective
from comlad.rng import Purpose, device_generator, reset_generator
from comlad.rounds.stages import DeviceMethod, LocalResult, LocalUpdate, TaskBatch

MethodT = TypeVar("MethodT", bound=DeviceMethod)
# Computes the vectors v of the M devices of a batch: a new array of shape (M, Q).
Mechanism = Callable[[Objective, TaskBatch], NDArray[Any]]

# The limits on a configured guarantee, within which float64 is accurate enough for `_delta_of`.
MAX_EPSILON = 100.0
MIN_DELTA = 1e-15
# The upper end of the search for µ. It is above the µ of every guarantee within those limits.
_MAX_MU = 30.0
# A larger ε is reported as infinite, because e^ε would come close to overflowing.
_MAX_REPORTED_EPSILON = 600.0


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
    """Return a copy of a training method whose devices compute noisy, clipped gradients.

    Args:
        method: The method whose local update is replaced.
        mechanism: Computes the noisy gradients.
        objective: The objective of the new local update (default: the method's current one).
    """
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
    """A Gaussian mechanism for simulations, which derives its noise from the devices' random keys.

    Runs are reproducible, but they are not private: the server knows the keys, so it can subtract
    the noise.

    Args:
        clip: C, the norm to which the gradient of each record is clipped.
        sigma: σ, the noise multiplier.
    """

    def __init__(self, clip: float, sigma: float) -> None:
        self._clip = clip
        self._sigma = sigma
        # The key is a placeholder: the generator is reset for each device and round.
        self._generator = device_generator(bytes(16), Purpose.PRIVACY, 0)

    def __call__(self, objective: Objective, batch: TaskBatch) -> NDArray[Any]:
        noise = np.empty((len(batch.keys), len(batch.model)))
        for row, key in zip(noise, batch.keys, strict=True):
            rng = reset_generator(self._generator, key, Purpose.PRIVACY, batch.round)
            rng.standard_normal(out=row)
        noise *= self._clip * self._sigma

        record_count = cast("ClippingObjective", objective).sizes.sum()
        clips = np.full(record_count, self._clip)
        # In a private run, each device has exactly one subset.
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
    """Compute the noisy gradient v of each of M subsets, shape (M, Q), in the objective's dtype.

    Args:
        objective: A `ClippingObjective` with m records.
        model: The model at which the gradients are computed, shape (Q,).
        subsets: The subset of each device, shape (M,).
        clips: The clipping norm C of each record, shape (m,). A record with 0 is left out.
        noise: The noise C σ ξ of each subset, shape (M, Q).
    """
    clipping = cast("ClippingObjective", objective)
    vectors = clipping.clipped_gradients(model, subsets, clips) + noise
    vectors *= clipping.scales[subsets, None]

    # Add the regularizer's gradient only after the noise. A malicious server can choose a model
    # that makes this term huge. If it were added first, the noise would be rounded away, while the
    # records would still decide the direction of rounding.
    regularizer_gradient = getattr(objective, "regularizer_gradient", None)
    if regularizer_gradient is not None:
        vectors += regularizer_gradient(model)
    return vectors.astype(objective.dtype, copy=False)


def mu_of(epsilon: float, delta: float) -> float:
    """Return the largest µ at which the Gaussian mechanism is (ε, δ)-differentially private.

    ε must be at most `MAX_EPSILON`, and δ must be at least `MIN_DELTA`.
    """
    low, _ = _bisect(lambda mu: _delta_of(mu, epsilon) <= delta, high=_MAX_MU)
    return low


def epsilon_of(mu: float, delta: float) -> float:
    """Return the smallest ε at which a mechanism with this µ is (ε, δ)-differentially private.

    The result is infinite if that ε is above 600.
    """
    if mu == 0 or _delta_of(mu, 0) <= delta:
        return 0.0
    if _delta_of(mu, _MAX_REPORTED_EPSILON) > delta:
        return math.inf
    _, high = _bisect(lambda epsilon: _delta_of(mu, epsilon) > delta, high=_MAX_REPORTED_EPSILON)
    return high


def _delta_of(mu: float, epsilon: float) -> float:
    """Return the smallest δ at which a mechanism with this µ is (ε, δ)-differentially private.

    It is Φ(−ε/µ + µ/2) − e^ε Φ(−ε/µ − µ/2), where Φ is the standard normal CDF (Balle and Wang,
    ICML 2018, Theorem 8).
    """
    # Φ(−x) = erfc(x/√2) / 2
    first_term = math.erfc((epsilon / mu - mu / 2) / math.sqrt(2))
    second_term = math.erfc((epsilon / mu + mu / 2) / math.sqrt(2))
    return (first_term - math.exp(epsilon) * second_term) / 2


def _bisect(holds: Callable[[float], bool], high: float) -> tuple[float, float]:
    """Find the point in [0, high] at which a condition changes from true to false.

    Returns:
        A lower and an upper bound on that point, which agree to about 10 digits.
    """
    low = 0.0
    # Stop before full precision, because erfc rounds differently on different hosts.
    while high - low > 1e-10 * high:
        middle = (low + high) / 2
        if holds(middle):
            low = middle
        else:
            high = middle
    return low, high
