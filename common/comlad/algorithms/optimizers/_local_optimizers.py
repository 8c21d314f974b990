"""The optimizers with which a device takes local steps between two rounds.

They update flat vectors of Q parameters in place. Their *moments* are the vectors that they keep
from step to step, such as Adam's two moving averages. The caller stores the moments.
"""

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from importlib import import_module
from math import sqrt
from typing import Any, ClassVar

from comlad.algorithms.optimizers._interface import Vector
from comlad.arrays.blocks import blocks
from comlad.config import (
    MomentumFactor,
    NonNegativeFloat,
    NonNegativeInt,
    PositiveFloat,
    Validated,
    install_advice,
    read_fields,
    unknown_name_error,
    write_fields,
)
from comlad.errors import ConfigError


@dataclass(frozen=True, slots=True)
class Optimizer(Validated, ABC):
    """A local optimizer, which the setting `local.optimizer` configures.

    Args:
        learning_rate: γ, the learning rate. The loss is the mean over a minibatch.
        warmup: The number of initial steps in which the rate rises linearly from γ / warmup to γ.
        clip: The maximum gradient norm; 0 turns clipping off.
        weight_decay: λ, the weight decay, which applies to all parameters.
    """

    MODULES: ClassVar[tuple[str, ...]] = ()  # the optional packages that devices import

    learning_rate: PositiveFloat
    warmup: NonNegativeInt = 0
    clip: NonNegativeFloat = 0.0
    weight_decay: NonNegativeFloat = 0.0

    @classmethod
    def from_table(cls, table: Mapping[str, object]) -> "Optimizer":
        """Build an optimizer from the table `local.optimizer`, whose `kind` defaults to "adamw".

        Raises:
            ConfigError: The kind or a parameter is unknown, or a value is invalid.
        """
        parameters = dict(table)
        kind = str(parameters.pop("kind", "adamw"))
        if kind not in _KINDS:
            raise unknown_name_error("kind", kind, _KINDS)
        return read_fields(_KINDS[kind], parameters, also=["kind"], name="local.optimizer")

    def to_table(self) -> dict[str, Any]:
        """The table that `from_table` reads."""
        kind_by_class = {cls: kind for kind, cls in _KINDS.items()}
        return {"kind": kind_by_class[type(self)], **write_fields(self)}

    def step(self, model: Vector, gradient: Vector, moments: Sequence[Vector], done: int) -> None:
        """Take one step. The model, the gradient and the moments are modified in place.

        Args:
            model: The parameters, shape (Q,).
            gradient: The gradient of the minibatch, shape (Q,).
            moments: One vector of shape (Q,) for each of the `moment_names`, initially zero.
            done: The number of steps taken so far.
        """
        if self.clip:
            # Sum by blocks, because one long float32 sum loses precision.
            parts = (gradient[block] for block in blocks(len(gradient)))
            norm = sqrt(sum(float(part @ part) for part in parts))
            if norm > self.clip:
                gradient *= self.clip / norm

        warmup_factor = min((done + 1) / max(self.warmup, 1), 1)
        self._update(model, gradient, moments, done=done, rate=self.learning_rate * warmup_factor)

    def load(self) -> None:
        """Import the library that the optimizer needs; by default, there is none.

        Call this method before limiting the number of threads, so that the limit covers the
        library.

        Raises:
            ConfigError: The library is not installed.
        """
        return

    @property
    @abstractmethod
    def moment_names(self) -> tuple[str, ...]:
        """The names of the vectors that are kept between steps."""

    @abstractmethod
    def _update(
        self, model: Vector, gradient: Vector, moments: Sequence[Vector], done: int, rate: float
    ) -> None:
        """Update the model and the moments in place, with the clipped gradient and this rate."""


@dataclass(frozen=True, slots=True)
class LocalAdamW(Optimizer):
    """PyTorch's AdamW, with its defaults (Loshchilov and Hutter, ICLR 2019, arXiv 1711.05101).

    Args:
        beta1: β₁, the decay rate of the first moment.
        beta2: β₂, the decay rate of the second moment.
        epsilon: ε, for numerical stability.
    """

    weight_decay: NonNegativeFloat = 0.01
    beta1: MomentumFactor = 0.9
    beta2: MomentumFactor = 0.999
    epsilon: PositiveFloat = 1e-8

    MODULES = ("torch",)
    moment_names = ("first_moment", "second_moment")

    def load(self) -> None:
        try:
            import_module("torch")
        except ModuleNotFoundError as error:
            advice = install_advice("torch")
            message = f'the local optimizer "adamw" requires PyTorch; {advice}'
            raise ConfigError(message, key="local.optimizer", code="not-installed") from error

    def _update(
        self, model: Vector, gradient: Vector, moments: Sequence[Vector], done: int, rate: float
    ) -> None:
        import torch

        # Use the functional form, because the class `AdamW` would import PyTorch's compiler.
        from torch.optim.adamw import adamw

        first_moment, second_moment = moments
        adamw(
            params=[torch.from_numpy(model)],
            grads=[torch.from_numpy(gradient)],
            exp_avgs=[torch.from_numpy(first_moment)],
            exp_avg_sqs=[torch.from_numpy(second_moment)],
            max_exp_avg_sqs=[],
            state_steps=[torch.tensor(float(done))],
            fused=True,  # one pass without temporaries; the result is independent of thread count
            amsgrad=False,
            beta1=self.beta1,
            beta2=self.beta2,
            lr=rate,
            weight_decay=self.weight_decay,
            eps=self.epsilon,
            maximize=False,
        )


@dataclass(frozen=True, slots=True)
class LocalSgd(Optimizer):
    """A numpy version of `torch.optim.SGD`, for devices without PyTorch.

    Args:
        momentum: µ, the momentum factor. With the gradient g, a step updates the velocity m and the
            model x by m ← µ m + g + λ x, followed by x ← x − γ m.
    """

    momentum: MomentumFactor = 0.0

    @property
    def moment_names(self) -> tuple[str, ...]:
        return ("first_moment",) if self.momentum else ()

    def _update(
        self, model: Vector, gradient: Vector, moments: Sequence[Vector], done: int, rate: float
    ) -> None:
        for block in blocks(len(model)):
            step = gradient[block] + self.weight_decay * model[block]
            if moments:
                velocity = moments[0]
                step = self.momentum * velocity[block] + step
                velocity[block] = step
            model[block] -= rate * step


_KINDS: dict[str, type[Optimizer]] = {"adamw": LocalAdamW, "sgd": LocalSgd}
