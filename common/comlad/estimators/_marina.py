"""Byz-VR-MARINA."""

from dataclasses import dataclass, replace
from typing import ClassVar, Self

import numpy as np

from comlad.config import Fraction, Validated
from comlad.estimators._base import BaseEstimator, require_delta, require_fraction
from comlad.estimators._protocol import (
    LAST_MODEL,
    CompressionBounds,
    LocalGradient,
    ServerContext,
    StateSize,
    StateVectors,
    Vector,
)


@dataclass(frozen=True, slots=True)
class ByzVrMarina(BaseEstimator, Validated):
    """Compressed gradient differences, with uncompressed gradients in some rounds (Byz-VR-MARINA).

    Gorbunov, Horváth, Richtárik and Gidel, ICLR 2023, arXiv 2206.00529. With probability p,
    and in the first round, a round is full: every device sends the gradient of all its
    samples, uncompressed. In any other round it sends C(s − s'), where s' is the gradient of
    the same minibatch at the previous model, and the server's estimate is
    g_{t−1} + C(s − s'), where g_{t−1} is the previous aggregate. A device that missed the
    last step sends C(0).

    Args:
        probability: p. The default, min(1/(1 + δ), b/m), lets full rounds at most double the
            communication and the computation.
    """

    probability: Fraction | None = None

    state_size: ClassVar[StateSize] = StateSize(server=0, device=1)
    uses_last_model: ClassVar[bool] = True
    uses_previous: ClassVar[bool] = True

    @property
    def full_round_probability(self) -> float:
        assert self.probability is not None  # set by `resolved`
        return self.probability

    def resolved(self, bounds: CompressionBounds) -> Self:
        delta = require_delta(bounds, "byz-vr-marina")
        if self.probability is not None:
            return self
        return replace(self, probability=min(1 / (1 + delta), require_fraction(bounds)))

    def sends_uncompressed(self, full_round: bool, first: bool) -> bool:
        return full_round

    def update(self, local: LocalGradient, state: StateVectors) -> tuple[Vector, StateVectors]:
        if local.full_round:
            target = local.gradient
        elif local.at_last_model is not None:
            target = local.gradient - local.at_last_model
        else:
            target = np.zeros_like(local.gradient)
        return target, {LAST_MODEL: local.model}

    def reconstruct(
        self, decoded: Vector, state: StateVectors, context: ServerContext
    ) -> tuple[Vector, StateVectors]:
        if context.full_round or context.previous is None:
            return decoded, state
        return context.previous + decoded, state
