"""Byz-DIANA."""

from dataclasses import dataclass, replace
from typing import ClassVar, Self

from comlad.config import Fraction, Validated
from comlad.estimators._base import BaseEstimator, require_delta
from comlad.estimators._protocol import (
    CompressionBounds,
    ServerContext,
    StateSize,
    StateVectors,
    Vector,
)

_SHIFT = "shift"  # h_i


@dataclass(frozen=True, slots=True)
class Diana(BaseEstimator, Validated):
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
        delta = require_delta(bounds, "diana")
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
