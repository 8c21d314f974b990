"""The honest mean, shifted in a mixture of directions."""

from dataclasses import dataclass

import numpy as np
from numpy.random import Generator, Philox

from comlad.aggregation import Aggregation
from comlad.attacks._honest_vectors import unit
from comlad.attacks._optimal import aggregator_effect
from comlad.attacks._protocol import Vector, View
from comlad.config import FiniteFloat, NonNegativeInt, PositiveFloat, Validated
from comlad.errors import ConfigError

_FACTORS = (0.5, 0.75, 1.0, 1.3, 1.7, 10.0)  # the multiples of `size` that `adapt` tries


@dataclass(frozen=True, slots=True)
class Shift(Validated):
    """The honest mean, shifted in a mixture of directions: M + size · r · p/‖p‖.

    This family of attacks is comlad's own. A study's `search` finds its strongest member. M
    and σ are the mean and standard deviation of the honest vectors c_j, and r² is the mean of
    ‖c_j − M‖². With size 1, the vector is as far from M as a typical honest one. p is a weighted
    sum of six unit directions.

    Attacker knowledge: the vectors of all honest devices; with `adapt`, also the aggregator.

    Args:
        size: The distance from M, in units of r.
        mean: The weight of −M, as in `ipm`.
        deviation: The weight of −σ, as in `alie`.
        own: The weight of the device's negated honest vector, as in `sign-flip`.
        model: The weight of the model x_t, which makes each step shrink the model.
        shortest: The weight of c_j − M for the c_j with the smallest norm.
        noise: The weight of σ times Gaussian noise that is fixed, so that its effect accumulates.
        signs: If true, replace p with sign(p) σ, which targets coordinate-wise aggregators.
        adapt: If true, try six multiples of `size` from 0.5 to 10 in every round, and send the one
            that moves the aggregate farthest along p.
        aggregator: The aggregator for `adapt` (default in an experiment file: [aggregator]).
        tolerate: The number of Byzantine devices that the aggregator expects (default: the number
            in the run).
    """

    size: PositiveFloat = 1.0
    mean: FiniteFloat = 1.0
    deviation: FiniteFloat = 0.0
    own: FiniteFloat = 0.0
    model: FiniteFloat = 0.0
    shortest: FiniteFloat = 0.0
    noise: FiniteFloat = 0.0
    signs: bool = False
    adapt: bool = False
    aggregator: Aggregation | None = None
    tolerate: NonNegativeInt | None = None

    DIRECTIONS = ("mean", "deviation", "own", "model", "shortest", "noise")
    uses_honest_vectors = True

    def __post_init__(self) -> None:
        Validated.__post_init__(self)
        if not any(getattr(self, name) for name in self.DIRECTIONS):
            raise ConfigError(f"one of {', '.join(self.DIRECTIONS)} must be nonzero", key="mean")
        if self.adapt and self.aggregator is None:
            raise ConfigError("adapt requires `aggregator`", key="adapt", code="conflict")

    def __call__(self, view: View) -> Vector:
        if self.own:  # each Byzantine device then sends a different vector
            return self._vector(view)
        return view.honest_vectors.cached(self, lambda: self._vector(view))

    def _vector(self, view: View) -> Vector:
        honest, p = view.honest_vectors, self._direction(view)
        shift = self.size * float(np.sqrt(honest.squared_distances.mean())) * unit(p)
        if not self.adapt:
            return honest.mean + shift
        assert self.aggregator is not None
        f = (view.participants or view.device_count) - len(honest.vectors)
        effect = aggregator_effect(view, self.aggregator, f, self.tolerate)
        vectors = (honest.mean + factor * shift for factor in _FACTORS)
        return max(vectors, key=lambda vector: float(effect(vector) @ p))

    def _direction(self, view: View) -> Vector:
        honest = view.honest_vectors
        p = -self.mean * unit(honest.mean)
        if self.deviation:
            p -= self.deviation * unit(honest.deviation)
        if self.own:
            p -= self.own * unit(view.honest)
        if self.model:
            p += self.model * unit(np.resize(view.model, len(p)))  # complex codes are wider
        if self.shortest:
            p += self.shortest * unit(honest[int(honest.norms.argmin())] - honest.mean)
        if self.noise:
            p += self.noise * unit(honest.deviation * Generator(Philox(0)).normal(size=len(p)))
        return np.sign(p) * honest.deviation if self.signs else p
