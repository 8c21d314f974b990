"""Byz-DASHA-PAGE."""

from dataclasses import dataclass, replace
from typing import ClassVar, Self

from comlad.config import Fraction, Validated
from comlad.estimators._base import ESTIMATE, ReplicatedEstimator, require_delta, require_fraction
from comlad.estimators._protocol import (
    LAST_MODEL,
    CompressionBounds,
    LocalGradient,
    StateSize,
    StateVectors,
    Vector,
)

_GRADIENT = "gradient"  # h_i
_TARGET = "target"  # h_i of the last message, unless an attack replaced it


@dataclass(frozen=True, slots=True)
class ByzDashaPage(ReplicatedEstimator, Validated):
    """Compressed differences of PAGE gradients with momentum (Byz-DASHA-PAGE).

    Rammal, Gruntkowska, Fedin, Gorbunov and Richtárik, AISTATS 2024, arXiv 2310.09804, after
    DASHA of Tyurin and Richtárik, ICLR 2023, arXiv 2202.01268. With probability p, and in the
    first round, a round is full: h_i' is the gradient of all samples. In any other round
    h_i' = h_i + s − s', where s' is the gradient of the same minibatch at the previous model.
    Then

        m_i = C(h_i' − h_i − a (g_i − h_i)),  g_i ← g_i + m_i at device and server,  h_i ← h_i'.

    No message is sent uncompressed. g_i and h_i start at zero. A device whose first accepted
    reply is in a round that is not full starts with the gradient of a minibatch.

    Args:
        probability: p (default: b/(m + b)).
        eta: a, the weight of the new correction g_i − h_i (default: 1/(2δ + 1)).
    """

    probability: Fraction | None = None
    eta: Fraction | None = None

    state_size: ClassVar[StateSize] = StateSize(server=1, device=4)
    uses_last_model: ClassVar[bool] = True

    @property
    def full_round_probability(self) -> float:
        assert self.probability is not None  # set by `resolved`
        return self.probability

    def resolved(self, bounds: CompressionBounds) -> Self:
        delta = require_delta(bounds, "byz-dasha-page")
        eta = 1 / (2 * delta + 1) if self.eta is None else self.eta
        probability = self.probability
        if probability is None:
            fraction = require_fraction(bounds)
            probability = fraction / (1 + fraction)
        return replace(self, probability=probability, eta=eta)

    def update(self, local: LocalGradient, state: StateVectors) -> tuple[Vector, StateVectors]:
        gradient = local.gradient
        if not local.full_round and local.at_last_model is not None:
            gradient = state[_GRADIENT] + gradient - local.at_last_model
        return gradient, {**state, _GRADIENT: gradient, LAST_MODEL: local.model}

    def residual(self, target: Vector, state: StateVectors) -> tuple[Vector, StateVectors]:
        assert self.eta is not None  # set by `resolved`
        last = state.get(_TARGET, 0.0)
        residual = target - last - self.eta * (state.get(ESTIMATE, 0.0) - last)
        return residual, {**state, _TARGET: target}

    def recover(self, server_state: StateVectors, model: Vector) -> StateVectors:
        estimate = server_state[ESTIMATE]
        return dict.fromkeys((ESTIMATE, _GRADIENT, _TARGET), estimate) | {LAST_MODEL: model}
