"""The estimators of devices that make local steps with an optimizer.

Their "gradient" is x_t − y, where y is the device's model after its steps. Their state includes
that of the optimizer, so that both are rolled back, stored and audited together.
"""

from dataclasses import dataclass
from typing import ClassVar, Self

from comlad.config import require
from comlad.estimators._base import BaseEstimator, require_contractive, require_unbiased
from comlad.estimators._protocol import (
    CompressionBounds,
    LocalGradient,
    StateSize,
    StateVectors,
    Vector,
)

# In a device's state, the number of rounds that its optimizer has made; shape (1,).
TRAINED_ROUNDS = "trained_rounds"

_UNSENT = "unsent"  # e_i


@dataclass(frozen=True, slots=True)
class DiLoCo(BaseEstimator):
    """Send the change of the model in the local steps (DiLoCo).

    Douillard et al., arXiv 2311.08105, Algorithm 1. Needs [local] optimizer, whose moments stay
    on the device:

        y = the steps from x_t,  C(x_t − y) is sent.
    """

    state_size: ClassVar[StateSize] = StateSize(server=0, device=2)

    def resolved(self, bounds: CompressionBounds) -> Self:
        require_unbiased(bounds, "diloco never sends what it leaves out; use own-model")
        return self

    def first_model(self, model: Vector, state: StateVectors) -> Vector:
        """The model at which the local steps begin, a new array of shape (Q,)."""
        return model.copy()

    def update(self, local: LocalGradient, state: StateVectors) -> tuple[Vector, StateVectors]:
        return local.gradient, local.optimizer_state or {}


@dataclass(frozen=True, slots=True)
class _KeepsUnsent(DiLoCo):
    """A device keeps what the compressor has left out."""

    error: float = 1.0

    state_size: ClassVar[StateSize] = StateSize(server=0, device=3)

    def __post_init__(self) -> None:
        require(0 <= self.error <= 1, "error", self.error, "must be from 0 to 1")

    def resolved(self, bounds: CompressionBounds) -> Self:
        require_contractive(bounds)
        return self

    def commit(self, residual: Vector, decoded: Vector, state: StateVectors) -> StateVectors:
        return {**state, _UNSENT: residual - decoded}


@dataclass(frozen=True, slots=True)
class SparseLoCo(_KeepsUnsent):
    """Add a decaying compression error to the change of the model (SparseLoCo).

    Sarfi et al., arXiv 2508.15706. Needs [local] optimizer:

        y = the steps from x_t,  p = β e_i + x_t − y,  C(p) is sent,  e_i ← p − C(p).

    Args:
        error: β, the part of the error that is left after a round; 1 is the feedback of ef14.
    """

    error: float = 0.95

    def update(self, local: LocalGradient, state: StateVectors) -> tuple[Vector, StateVectors]:
        return self.error * state.get(_UNSENT, 0.0) + local.gradient, local.optimizer_state or {}


@dataclass(frozen=True, slots=True)
class OwnModel(_KeepsUnsent):
    """Keep what was not sent in the device's own model, x_t − e_i.

    Needs [local] optimizer:

        y = the steps from x_t − β e_i,  p = x_t − y,  C(p) is sent,  e_i ← p − C(p).

    With error feedback each round would begin at x_t, and add the same change again while a
    coordinate waits for its turn. Devices also keep their models in Streaming DiLoCo (Douillard et
    al., arXiv 2501.18512), where layers take turns.

    Args:
        error: β, the part of e_i that is left after a round. Below 1 it pulls the device's model
            towards the common one, so that its changes still fit that one when they are sent.
    """

    def first_model(self, model: Vector, state: StateVectors) -> Vector:
        return model - self.error * state.get(_UNSENT, 0.0)
