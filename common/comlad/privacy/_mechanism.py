"""The Gaussian mechanism: the vector that takes the place of a device's gradient.

    v = s_k (Σ_j ḡ_j + C σ ξ) + the regularizer's gradient,   ξ ~ N(0, I)

ḡ_j is the gradient of record j, clipped to the length C. Estimator, compressor and rule get only v,
and what is computed from v tells no more than v.
"""

from collections.abc import Sequence
from typing import Any, Protocol, cast

import numpy as np
from numpy.typing import NDArray

from comlad.problems import ClippingObjective, Objective
from comlad.rng import Purpose, device_generator, restart


class Mechanism(Protocol):
    """The source of noisy gradients for the devices of a process."""

    def __call__(
        self,
        objective: Objective,
        model: NDArray[Any],
        subsets: NDArray[np.intp],
        keys: Sequence[bytes],
        round: int,
    ) -> NDArray[Any]:
        """Compute v for M devices with these subsets and random keys; a new array (M, Q)."""


class SimulatedMechanism:
    """Noise from the devices' keys: a run can be repeated, and the server can subtract it.

    Args:
        clip: C.
        sigma: σ.
    """

    def __init__(self, clip: float, sigma: float) -> None:
        self._clip, self._sigma = clip, sigma
        self._generator = device_generator(bytes(16), Purpose.PRIVACY, 0)

    def __call__(
        self,
        objective: Objective,
        model: NDArray[Any],
        subsets: NDArray[np.intp],
        keys: Sequence[bytes],
        round: int,
    ) -> NDArray[Any]:
        noise = np.empty((len(keys), len(model)))
        for row, key in zip(noise, keys, strict=True):
            restart(self._generator, key, Purpose.PRIVACY, round).standard_normal(out=row)
        noise *= self._clip * self._sigma
        clips = np.full(cast("ClippingObjective", objective).sizes.sum(), self._clip)
        return noisy_gradients(objective, model, subsets, clips, noise)


@np.errstate(all="ignore")  # a gradient that is not finite counts as 0
def noisy_gradients(
    objective: Objective,
    model: NDArray[Any],
    subsets: NDArray[np.intp],
    clips: NDArray[np.float64],
    noise: NDArray[np.float64],
) -> NDArray[Any]:
    """Compute v for each of M subsets, in the objective's type, shape (M, Q).

    Args:
        objective: A `ClippingObjective`.
        model: Shape (Q,).
        subsets: Shape (M,).
        clips: C for each record of the objective, and 0 for an empty one, shape (m,).
        noise: C σ ξ, shape (M, Q).
    """
    clipping = cast("ClippingObjective", objective)
    vectors = clipping.clipped_gradients(model, subsets, clips) + noise
    vectors *= clipping.scales[subsets, None]
    # After the noise: the server can make this term so large that the noise would be rounded away,
    # while the records would decide in which direction their own sum is rounded.
    if (regularizer := getattr(objective, "regularizer_gradient", None)) is not None:
        vectors += regularizer(model)
    return vectors.astype(objective.dtype, copy=False)
