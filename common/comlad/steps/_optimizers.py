"""The optimizers of a device's local steps. They update flat vectors in place."""

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from importlib import import_module
from math import inf, sqrt
from typing import Any

from numpy.typing import NDArray

from comlad.config import NEEDS_PYTORCH, read_fields, require, unknown, write_fields
from comlad.errors import ConfigError
from comlad.steps._base import blocks

Vector = NDArray[Any]  # of the objective's type


@dataclass(frozen=True, slots=True)
class Optimizer(ABC):
    """The table [local] optimizer.

    Args:
        learning_rate: γ, for the gradient of the mean loss of a minibatch.
        warmup: A device's first steps, in which the rate rises linearly from γ / warmup to γ.
        clip: The norm to which longer gradients are scaled down; 0: no clipping.
        weight_decay: λ, for all parameters.
    """

    learning_rate: float
    warmup: int = 0
    clip: float = 0.0
    weight_decay: float = 0.0

    def __post_init__(self) -> None:
        rate, decay = self.learning_rate, self.weight_decay
        require(0 < rate < inf, "learning_rate", rate, "must be a positive number")
        require(self.warmup >= 0, "warmup", self.warmup, "must be a number of steps from 0 up")
        require(0 <= self.clip < inf, "clip", self.clip, "must be a positive norm, or 0 for none")
        require(0 <= decay < inf, "weight_decay", decay, "must be from 0 up")

    @classmethod
    def from_table(cls, table: Mapping[str, object]) -> "Optimizer":
        parameters = dict(table)
        if (kind := str(parameters.pop("kind", "adamw"))) not in _KINDS:
            raise unknown("kind", kind, _KINDS)
        return read_fields(_KINDS[kind], parameters, ["kind"])

    def to_table(self) -> dict[str, Any]:
        (kind,) = (kind for kind, known in _KINDS.items() if type(self) is known)
        return {"kind": kind, **write_fields(self)}

    def step(self, model: Vector, gradient: Vector, moments: Sequence[Vector], done: int) -> None:
        """Make a step; changes all vectors, which have shape (Q,).

        Args:
            model: The device's.
            gradient: The gradient at this model.
            moments: Those of `moment_names`; zeros before the first step.
            done: The number of earlier steps with these moments.
        """
        if self.clip:
            # By blocks: one long sum in float32 loses digits.
            parts = (gradient[block] for block in blocks(len(gradient)))
            if (norm := sqrt(sum(float(part @ part) for part in parts))) > self.clip:
                gradient *= self.clip / norm
        rate = self.learning_rate * min((done + 1) / max(self.warmup, 1), 1)
        self._update(model, gradient, moments, done, rate)

    def load(self) -> None:
        """Import the library of `step`, before threads are limited; may raise ConfigError."""
        return

    @property
    @abstractmethod
    def moment_names(self) -> tuple[str, ...]:
        """The names of the vectors that are kept between steps."""

    @abstractmethod
    def _update(
        self, model: Vector, gradient: Vector, moments: Sequence[Vector], done: int, rate: float
    ) -> None: ...


@dataclass(frozen=True, slots=True)
class LocalAdamW(Optimizer):
    """PyTorch's AdamW, with its defaults (Loshchilov and Hutter, ICLR 2019, arXiv 1711.05101).

    Args:
        beta1: β₁, the decay of the mean of the gradients.
        beta2: β₂, the decay of the mean of their squares.
        epsilon: ε, added to the root of the latter.
    """

    weight_decay: float = 0.01
    beta1: float = 0.9
    beta2: float = 0.999
    epsilon: float = 1e-8

    def __post_init__(self) -> None:
        Optimizer.__post_init__(self)
        for key, beta in (("beta1", self.beta1), ("beta2", self.beta2)):
            require(0 <= beta < 1, key, beta, "must be from 0 up and below 1")
        require(0 < self.epsilon < inf, "epsilon", self.epsilon, "must be a positive number")

    def load(self) -> None:
        try:
            import_module("torch")
        except ModuleNotFoundError as error:
            raise ConfigError(f"[local] optimizer kind = 'adamw' {NEEDS_PYTORCH}") from error

    @property
    def moment_names(self) -> tuple[str, ...]:
        return "first_moment", "second_moment"

    def _update(
        self, model: Vector, gradient: Vector, moments: Sequence[Vector], done: int, rate: float
    ) -> None:
        import torch
        from torch.optim.adamw import adamw  # the class would import PyTorch's compiler

        adamw(
            *([torch.from_numpy(vector)] for vector in (model, gradient, *moments)),
            max_exp_avg_sqs=[],
            state_steps=[torch.tensor(float(done))],
            fused=True,  # one pass without temporaries; the same bits with any number of threads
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
    """The steps of `torch.optim.SGD`, for devices without PyTorch.

    Args:
        momentum: µ in m ← µ m + g + λ x,  x ← x − γ m.
    """

    momentum: float = 0.0

    def __post_init__(self) -> None:
        Optimizer.__post_init__(self)
        require(0 <= self.momentum < 1, "momentum", self.momentum, "must be from 0 up and below 1")

    @property
    def moment_names(self) -> tuple[str, ...]:
        return ("first_moment",) if self.momentum else ()

    def _update(
        self, model: Vector, gradient: Vector, moments: Sequence[Vector], done: int, rate: float
    ) -> None:
        for block in blocks(len(model)):
            step = gradient[block] + self.weight_decay * model[block]
            if moments:
                step = moments[0][block] = self.momentum * moments[0][block] + step
            model[block] -= rate * step


_KINDS: dict[str, type[Optimizer]] = {"adamw": LocalAdamW, "sgd": LocalSgd}
