"""Byz-DM21 and Byz-VR-DM21."""

from dataclasses import dataclass
from typing import ClassVar

from comlad.config import Fraction
from comlad.estimators._base import ESTIMATE, ErrorFeedbackMomentum, Start
from comlad.estimators._protocol import LAST_MODEL, LocalGradient, StateSize, StateVectors, Vector

_FIRST, _SECOND = "momentum", "second_momentum"  # v_i, u_i


@dataclass(frozen=True, slots=True)
class ByzDm21(ErrorFeedbackMomentum):
    """EF21 of a double momentum of gradients (Byz-DM21).

    Li, Liu and Yi, AISTATS 2026, arXiv 2603.15144, who aggregate the g_i of EF21-SGD2M
    robustly (Fatkhullin et al., NeurIPS 2023, arXiv 2305.15155):

        v_i ← (1 − η) v_i + η s,  u_i ← (1 − η) u_i + η v_i,
        c_i = C(u_i − g_i),  g_i ← g_i + c_i at device and server.

    The paper's full text was not available: the recursion is that of its abstract, of
    EF21-SGD2M and of an independent implementation. The authors' released code has only
    the variant with variance reduction.

    Args:
        eta: η, the weight of the new vector in both momenta.
        start: "cold": v_i, u_i and g_i start at zero. "warm": they start at the first
            gradient, which is sent uncompressed.
    """

    eta: Fraction = 0.1
    start: Start = "cold"

    state_size: ClassVar[StateSize] = StateSize(server=1, device=3)

    def update(self, local: LocalGradient, state: StateVectors) -> tuple[Vector, StateVectors]:
        v = self._average(local.gradient, state, _FIRST, local.elapsed)
        u = self._average(v, state, _SECOND, local.elapsed)
        return u, {**state, _FIRST: v, _SECOND: u}

    def recover(self, server_state: StateVectors, model: Vector) -> StateVectors:
        return dict.fromkeys((ESTIMATE, _FIRST, _SECOND), server_state[ESTIMATE])


@dataclass(frozen=True, slots=True)
class ByzVrDm21(ErrorFeedbackMomentum):
    """Byz-DM21 with local variance reduction (Byz-VR-DM21).

    Li, Liu and Yi, AISTATS 2026, arXiv 2603.15144. The first momentum is that of STORM
    (Cutkosky and Orabona, NeurIPS 2019, arXiv 1905.10018), where s' is the gradient of the
    same minibatch at the previous model:

        v_i ← s + (1 − η)(v_i − s'),  u_i ← (1 − η) u_i + η v_i,
        c_i = C(u_i − g_i),  g_i ← g_i + c_i at device and server.

    It computes two gradients per round. After missed rounds a device takes s' at the model
    of its last accepted reply, to which its v_i belongs. A cold start has v_i = η s in the
    first round, as in the authors' released code.

    Args:
        eta: η, the weight of the new vector in both momenta.
        start: "cold": v_i, u_i and g_i start at zero. "warm": they start at the first
            gradient, which is sent uncompressed.
    """

    eta: Fraction = 0.1
    start: Start = "cold"

    state_size: ClassVar[StateSize] = StateSize(server=1, device=4)
    uses_last_model: ClassVar[bool] = True

    def update(self, local: LocalGradient, state: StateVectors) -> tuple[Vector, StateVectors]:
        if local.at_last_model is None:
            v = self._average(local.gradient, state, _FIRST, local.elapsed)
        else:
            decay = 1 - self._eta_after(local.elapsed)
            v = local.gradient + decay * (state[_FIRST] - local.at_last_model)
        u = self._average(v, state, _SECOND, local.elapsed)
        return u, {**state, _FIRST: v, _SECOND: u, LAST_MODEL: local.model}

    def recover(self, server_state: StateVectors, model: Vector) -> StateVectors:
        estimate = server_state[ESTIMATE]
        return dict.fromkeys((ESTIMATE, _FIRST, _SECOND), estimate) | {LAST_MODEL: model}
