"""Classic error feedback: a device keeps what its compressor dropped."""

from dataclasses import dataclass
from typing import ClassVar, Literal, Self

from comlad.config import Probability, Validated
from comlad.estimators._base import BaseEstimator, require_contractive
from comlad.estimators._protocol import (
    CompressionBounds,
    Estimator,
    StateSize,
    StateVectors,
    Vector,
)

_ERROR = "error"  # e_i


@dataclass(frozen=True, slots=True)
class Ef14(BaseEstimator, Validated):
    """Add the compression error of the last message to the next update (EF14).

    Seide et al., Interspeech 2014; Karimireddy et al., ICML 2019, arXiv 1901.09847:

        p = s + β e_i,  C(p) is sent,  e_i ← p − C(p).

    The papers compress γ s + e_i. With a constant learning rate γ and C(γ v) = γ C(v), that is the
    same method with e_i in units of γ. The aggregator sees the compressed vectors. With a local
    optimizer and β < 1 this is SparseLoCo (Sarfi et al., arXiv 2508.15706).

    With into = "model" the error stays in the device's own model instead:

        y = the local steps from x_t − β e_i,  p = x_t − y,  C(p) is sent,  e_i ← p − C(p).

    A coordinate that waits several rounds to be sent then does not accumulate the same change in
    each of them. Devices also keep their own models in Streaming DiLoCo (Douillard et al., arXiv
    2501.18512).

    Args:
        decay: β, the fraction of the error that is carried over to the next round.
        into: Where the error is added: to the "update", or to the "model" from which a local
            optimizer starts.
    """

    decay: Probability = 1.0
    into: Literal["update", "model"] = "update"

    state_size: ClassVar[StateSize] = StateSize(server=0, device=1)

    def resolved(self, bounds: CompressionBounds) -> Self:
        require_contractive(bounds)
        return self

    def residual(self, target: Vector, state: StateVectors) -> tuple[Vector, StateVectors]:
        return (target if self.into == "model" else target + self.carried_over(state)), state

    def commit(self, residual: Vector, decoded: Vector, state: StateVectors) -> StateVectors:
        return {_ERROR: residual - decoded}

    def carried_over(self, state: StateVectors) -> Vector | float:
        """β e_i."""
        error = state.get(_ERROR, 0.0)
        return error if self.decay == 1 else self.decay * error


def keeps_own_model(estimator: Estimator) -> bool:
    """Return True if a device's local steps start from its own model instead of from x_t."""
    return isinstance(estimator, Ef14) and estimator.into == "model"


def start_model(estimator: Estimator, model: Vector, state: StateVectors) -> Vector:
    """The model from which a device's local optimizer starts; a new array of shape (Q,)."""
    if isinstance(estimator, Ef14) and estimator.into == "model":
        return model - estimator.carried_over(state)
    return model.copy()
