"""Variance reduction with unbiased compressors: DIANA, Byz-VR-MARINA and Byz-DASHA-PAGE."""

from dataclasses import dataclass, replace
from typing import ClassVar, Self

import numpy as np

from comlad.config import Fraction, Validated
from comlad.estimators._protocol import (
    ESTIMATE,
    LAST_MODEL,
    CompressionBounds,
    Estimator,
    LocalGradient,
    ReplicatedEstimator,
    ServerContext,
    StateSize,
    StateVectors,
    Vector,
)

_SHIFT = "shift"  # h_i
_GRADIENT = "gradient"  # h_i
_TARGET = "target"  # h_i of the last message, unless an attack replaced it


@dataclass(frozen=True, slots=True)
class Diana(Estimator, Validated):
    """Compress the difference between the gradient and a learned shift (DIANA).

    Mishchenko, Gorbunov, Takáč and Richtárik, arXiv 1901.09269. With robust aggregation of
    the ĝ_i it is BR-DIANA, a baseline of the Byz-VR-MARINA paper (arXiv 2206.00529):

        Δ_i = C(s − h_i),  ĝ_i = h_i + Δ_i,  h_i ← h_i + α Δ_i at device and server.

    h_i starts at zero.

    Args:
        rate: α (default: 1/(1 + δ)).
    """

    rate: Fraction | None = None

    state_size: ClassVar[StateSize] = StateSize(server=1, device=1)
    replicated: ClassVar[tuple[str, ...]] = (_SHIFT,)

    def resolved(self, bounds: CompressionBounds) -> Self:
        delta = bounds.require_delta("diana")
        return self if self.rate is not None else replace(self, rate=1 / (1 + delta))

    def residual(self, target: Vector, state: StateVectors) -> tuple[Vector, StateVectors]:
        return target - state.get(_SHIFT, 0.0), state

    def commit(self, residual: Vector, decoded: Vector, state: StateVectors) -> StateVectors:
        return {_SHIFT: self._next_shift(decoded, state)}

    def reconstruct(
        self, decoded: Vector, state: StateVectors, context: ServerContext
    ) -> tuple[Vector, StateVectors]:
        return state.get(_SHIFT, 0.0) + decoded, {_SHIFT: self._next_shift(decoded, state)}

    def recover(self, server_state: StateVectors, model: Vector) -> StateVectors:
        return {_SHIFT: server_state[_SHIFT]}

    def _next_shift(self, decoded: Vector, state: StateVectors) -> Vector:
        assert self.rate is not None  # set by `resolved`
        return state.get(_SHIFT, 0.0) + self.rate * decoded


@dataclass(frozen=True, slots=True)
class ByzVrMarina(Estimator, Validated):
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
        delta = bounds.require_delta("byz-vr-marina")
        if self.probability is not None:
            return self
        return replace(self, probability=min(1 / (1 + delta), bounds.require_fraction()))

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
    _recovered = ESTIMATE, _GRADIENT, _TARGET

    @property
    def full_round_probability(self) -> float:
        assert self.probability is not None  # set by `resolved`
        return self.probability

    def resolved(self, bounds: CompressionBounds) -> Self:
        delta = bounds.require_delta("byz-dasha-page")
        eta = 1 / (2 * delta + 1) if self.eta is None else self.eta
        probability = self.probability
        if probability is None:
            fraction = bounds.require_fraction()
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
