"""FedAdam and FedYogi, the adaptive server optimizers of federated learning.

Reddi et al., "Adaptive Federated Optimization", ICLR 2021, arXiv 2003.00295, Algorithm 2. The
aggregate g_t is the paper's −Δ_t, and the learning rate γ_t is its η. Early arXiv versions square
the first moment instead of Δ_t; the authors have corrected that as a typo.
"""

from dataclasses import dataclass

import numpy as np

from comlad.algorithms.optimizers._interface import StepCapabilities, StepState, Vector
from comlad.algorithms.optimizers._server_optimizers import ScheduledStep
from comlad.arrays.blocks import blocks
from comlad.arrays.memory import recycled
from comlad.config.fields import MomentumFactor, PositiveFloat

# The names of the arrays in a step's state.
_MEAN = "mean"  # the first moment m
_SQUARES = "squares"  # the second moment v


@dataclass(frozen=True, slots=True)
class _AdaptiveStep(ScheduledStep):
    """The recursion that FedAdam and FedYogi share. They differ only in the second moment v.

    Args:
        beta1: β₁, the decay rate of the first moment.
        beta2: β₂, the decay rate of the second moment.
        tau: τ, the degree of adaptivity; a larger value makes the step more like momentum SGD.
            Devices that take plain SGD steps without [local] optimizer send −Δ_t / η_l, so divide
            the paper's τ by their learning rate η_l.
    """

    beta1: MomentumFactor = 0.9
    beta2: MomentumFactor = 0.99
    tau: PositiveFloat = 1e-3

    @property
    def capabilities(self) -> StepCapabilities:
        return StepCapabilities(preserves_zeros=not self.beta1, normalizes=True)

    def __call__(
        self, model: Vector, aggregate: Vector, round: int, state: StepState
    ) -> tuple[Vector, StepState]:
        rate = self.rate(round)
        last_mean = state.get(_MEAN, np.broadcast_to(0.0, model.shape))
        last_squares = state.get(_SQUARES, np.broadcast_to(self.tau**2, model.shape))

        mean = recycled(len(model), model.dtype)
        squares = recycled(len(model), model.dtype)
        new_model = recycled(len(model), model.dtype)
        for block in blocks(model.size):
            gradient = aggregate[block]
            mean[block] = self.beta1 * last_mean[block] + (1 - self.beta1) * gradient
            squares[block] = self._second_moment(last_squares[block], gradient * gradient)
            step = mean[block] / (np.sqrt(squares[block]) + self.tau)
            new_model[block] = model[block] - rate * step
        return new_model, {_MEAN: mean, _SQUARES: squares}

    def _second_moment(self, last: Vector, squared_gradient: Vector) -> Vector:
        raise NotImplementedError


@dataclass(frozen=True, slots=True)
class FedAdam(_AdaptiveStep):
    """FedAdam, as in Algorithm 2 of Reddi et al., ICLR 2021, arXiv 2003.00295.

    Each step computes

        m ← β₁ m + (1 − β₁) g_t,  v ← β₂ v + (1 − β₂) g_t²,  x_{t+1} = x_t − γ_t m / (√v + τ).

    m starts at zero, and v at τ². Unlike `adam`, this step has no bias correction.
    """

    def _second_moment(self, last: Vector, squared_gradient: Vector) -> Vector:
        return self.beta2 * last + (1 - self.beta2) * squared_gradient  # type: ignore[no-any-return]


@dataclass(frozen=True, slots=True)
class FedYogi(_AdaptiveStep):
    """FedYogi, as in Algorithm 2 of Reddi et al., ICLR 2021, arXiv 2003.00295.

    This is `fedadam` with an additive update of the second moment:

        v ← v − (1 − β₂) g_t² sign(v − g_t²).
    """

    def _second_moment(self, last: Vector, squared_gradient: Vector) -> Vector:
        direction: Vector = np.sign(last - squared_gradient)
        return last - (1 - self.beta2) * squared_gradient * direction  # type: ignore[no-any-return]
