"""Estimators without error feedback: the gradient itself, or its momentum on either side."""

from dataclasses import dataclass
from typing import ClassVar, Self

from comlad.config import Decay, Validated
from comlad.estimators._protocol import (
    CompressionBounds,
    Estimator,
    LocalGradient,
    ServerContext,
    Start,
    StateSize,
    StateVectors,
    Vector,
    compressor_conflict,
)

_MOMENTUM = "momentum"  # m_i
_NEEDS_ERROR_FEEDBACK = (
    'so it needs error feedback; set [estimator] kind = "ef21", or accept the bias with '
    "[estimator] biased = true"
)


@dataclass(frozen=True, slots=True)
class Plain(Estimator):
    """Compress the coded gradient itself, without state (LAD, Algorithms 1 and 2).

    Com-LAD's theory requires an unbiased compressor (Definition 2), because nothing that the
    compressor drops is sent later. DiLoCo uses this estimator with a local optimizer.

    Args:
        biased: Accept a biased compressor anyway, for example to use naive top-k SGD as a
            baseline for error feedback.
    """

    biased: bool = False

    def resolved(self, bounds: CompressionBounds) -> Self:
        if not self.biased:
            bounds.require_unbiased(_NEEDS_ERROR_FEEDBACK)
        return self


@dataclass(frozen=True, slots=True)
class WorkerMomentum(Estimator, Validated):
    """Compress a moving average of the device's gradients (worker momentum).

    Karimireddy, He and Jaggi, ICML 2021, arXiv 2012.10333; Farhadkhani et al., ICML 2022,
    arXiv 2205.12173. Momentum reduces the noise in honest updates, which makes attacks easier to
    filter out. Device i updates its momentum m_i with its gradient s:

        m_i ← β m_i + (1 − β) s,  C(m_i) is sent.

    m_i starts at the device's first gradient, as in the code of Karimireddy et al. If the device
    loses its state, m_i restarts from the next gradient.

    Args:
        momentum: β, the weight of earlier gradients.
        biased: Accept a biased compressor anyway. Use ef21-sgdm for error feedback.
        start: "warm": m_i starts at the first gradient. "cold": m_i starts at 0, as in ByzFL.
    """

    momentum: Decay = 0.9
    biased: bool = False
    start: Start = "warm"

    state_size: ClassVar[StateSize] = StateSize(server=0, device=1)

    def resolved(self, bounds: CompressionBounds) -> Self:
        if not self.biased:
            bounds.require_unbiased(_NEEDS_ERROR_FEEDBACK)
        return self

    def update(self, local: LocalGradient, state: StateVectors) -> tuple[Vector, StateVectors]:
        momentum = local.gradient
        if _MOMENTUM in state or self.start == "cold":
            momentum = _average(self.momentum**local.elapsed, state.get(_MOMENTUM, 0.0), momentum)
        return momentum, {_MOMENTUM: momentum}


@dataclass(frozen=True, slots=True)
class RoSdhb(Estimator, Validated):
    """Sparsify gradients with a shared mask, and keep the momenta on the server (RoSDHB).

    Gupta et al., AISTATS 2026, arXiv 2508.17129. Here s is the gradient of device i:

        C(s) is sent,  m_i ← β m_i + (1 − β) C(s) at the server, and the m_i are aggregated.

    m_i starts at zero. The compressor is random sparsification with `index = "common"`, so all
    devices send the same coordinates in a round.

    Args:
        momentum: β, the weight of earlier gradients.
    """

    momentum: Decay = 0.9

    state_size: ClassVar[StateSize] = StateSize(server=1, device=0)

    def resolved(self, bounds: CompressionBounds) -> Self:
        advice = 'use random-sparsification with index = "common"'
        bounds.require_unbiased(f"and rosdhb has no error feedback; {advice}")
        if not bounds.same_coordinates:
            message = f"rosdhb requires all devices to send the same coordinates; {advice}"
            raise compressor_conflict(message)
        return self

    def reconstruct(
        self, decoded: Vector, state: StateVectors, context: ServerContext
    ) -> tuple[Vector, StateVectors]:
        momentum = _average(self.momentum, state.get(_MOMENTUM, 0.0), decoded)
        return momentum, {_MOMENTUM: momentum}


def _average(beta: float, momentum: Vector | float, new: Vector) -> Vector:
    """β m + (1 − β) v, in one new array."""
    average = new - momentum
    average *= 1 - beta
    average += momentum
    return average
