"""Byz-EF21 and Byz-EF21-SGDM."""

from dataclasses import dataclass
from typing import ClassVar

from comlad.config import Fraction
from comlad.estimators._base import ESTIMATE, ErrorFeedbackEstimator, ErrorFeedbackMomentum, Start
from comlad.estimators._protocol import LocalGradient, StateSize, StateVectors, Vector

_MOMENTUM = "momentum"  # v_i


@dataclass(frozen=True, slots=True)
class Ef21(ErrorFeedbackEstimator):
    """Compress the difference between the gradient and the server's estimate (Byz-EF21).

    Rammal et al., AISTATS 2024, arXiv 2310.09804, who aggregate the g_i of EF21 robustly:

        c_i = C(s − g_i),  g_i ← g_i + c_i at device and server.

    The paper uses full gradients. With minibatches this is Byz-EF21-SGD, whose error does not
    fall below the gradient noise.

    Args:
        start: "cold": g_i starts at zero. "warm": the first gradient is sent uncompressed.
    """

    start: Start = "cold"


@dataclass(frozen=True, slots=True)
class Ef21Sgdm(ErrorFeedbackMomentum):
    """EF21 of a momentum of gradients (Byz-EF21-SGDM).

    Liu, Li, Yi and Johansson, IEEE TNNLS 2026, arXiv 2409.08640, who aggregate the g_i of
    EF21-SGDM robustly (Fatkhullin, Tyurin and Richtárik, NeurIPS 2023, arXiv 2305.15155):

        v_i ← (1 − η) v_i + η s,  c_i = C(v_i − g_i),  g_i ← g_i + c_i at device and server.

    Args:
        eta: η, the weight of the new gradient; 1 gives ef21.
        start: "cold": v_i and g_i start at zero. "warm": they start at the first gradient,
            which is sent uncompressed.
    """

    eta: Fraction = 0.1
    start: Start = "cold"

    state_size: ClassVar[StateSize] = StateSize(server=1, device=2)

    def update(self, local: LocalGradient, state: StateVectors) -> tuple[Vector, StateVectors]:
        v = self._average(local.gradient, state, _MOMENTUM, local.elapsed)
        return v, {**state, _MOMENTUM: v}

    def recover(self, server_state: StateVectors, model: Vector) -> StateVectors:
        return dict.fromkeys((ESTIMATE, _MOMENTUM), server_state[ESTIMATE])
