"""Stochastic gradient descent."""

from dataclasses import dataclass

import numpy as np

from comlad.config import require
from comlad.errors import ConfigError
from comlad.process.memory import recycled
from comlad.steps._base import ScheduledStep, blocks, check_weight_decay
from comlad.steps._protocol import StepState, Vector

_MOMENTUM = "momentum"  # m


@dataclass(frozen=True, slots=True)
class Sgd(ScheduledStep):
    """Gradient descent: x_{t+1} = x_t − γ_t g_t (LAD, eq. 7), optionally with momentum.

    Momentum and weight decay work as in `torch.optim.SGD`:

        g ← g_t + λ x_t,  m ← µ m + g,  x_{t+1} = x_t − γ_t m.

    With Nesterov momentum, x_{t+1} = x_t − γ_t (g + µ m). m starts at zero.

    Args:
        momentum: µ, the weight of the previous m.
        nesterov: If true, use Nesterov momentum.
        weight_decay: λ.
    """

    momentum: float = 0.0
    nesterov: bool = False
    weight_decay: float = 0.0

    def __post_init__(self) -> None:
        ScheduledStep.__post_init__(self)
        require(0 <= self.momentum < 1, "momentum", self.momentum, "must be in [0, 1)")
        if self.nesterov and not self.momentum:
            raise ConfigError("nesterov requires momentum > 0", key="nesterov", code="conflict")
        check_weight_decay(self.weight_decay)

    @property
    def is_plain(self) -> bool:
        """True if the model changes only where the aggregate is not zero."""
        return not self.momentum and not self.weight_decay

    def __call__(
        self,
        model: Vector,
        aggregate: Vector,
        round: int,
        state: StepState,
        out: Vector | None = None,
    ) -> tuple[Vector, StepState]:
        """Take a step. If `out` is given, it receives x_{t+1}; it may be the aggregate."""
        rate, momentum = self.rate(round), self.momentum
        if self.is_plain and out is None:
            step = rate * aggregate
            return np.subtract(model, step, out=step), {}
        new_model = recycled(len(model), model.dtype) if out is None else out
        new_state = {_MOMENTUM: recycled(len(model), model.dtype)} if momentum else {}
        for block in blocks(model.size):
            step = aggregate[block]
            if self.weight_decay:
                step = step + self.weight_decay * model[block]
            if momentum:
                last = state[_MOMENTUM][block] if _MOMENTUM in state else 0.0
                m = np.multiply(momentum, last, out=new_state[_MOMENTUM][block])
                m += step
                step = step + momentum * m if self.nesterov else m
            np.subtract(model[block], rate * step, out=new_model[block])
        return new_model, new_state
