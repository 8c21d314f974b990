"""The optimizers with which a device takes local steps between two rounds.

They update flat vectors of Q parameters in place. Their *moments* are the vectors that they keep
from step to step, such as Adam's two moving averages. The caller stores the moments.
"""

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from importlib import import_module
from math import sqrt
from typing import Any, ClassVar, NamedTuple, Self

import numpy as np

from comlad.algorithms.optimizers._interface import Vector
from comlad.arrays.blocks import blocks
from comlad.arrays.named_tensors import NamedTensors
from comlad.config.checks import require, require_packages
from comlad.config.fields import (
    MomentumFactor,
    NonNegativeFloat,
    NonNegativeInt,
    PositiveFloat,
    Validated,
)
from comlad.plugins.registry import Registry

# The hint in errors about a run that would continue after its local learning rate has decayed.
ENDED_DECAY = (
    "the local learning rate is almost 0 once its decay ends; to train a finished run's model for "
    "longer, start a new run with linear_decay = true, --start-from RUN_DIRECTORY and a different "
    "--out"
)


class LocalStep(NamedTuple):
    """The inputs of one step of a local optimizer, which modifies the vectors in place.

    Attributes:
        model: The parameters, shape (Q,).
        gradient: The gradient of the minibatch's mean loss, shape (Q,).
        moments: One vector of shape (Q,) for each of the optimizer's `moment_names`.
        done: The number of steps that the moments have seen.
        rate: The learning rate, after warmup and decay.
        tensors: The tensors of these vectors. A problem that names none has one, called "model".
    """

    model: Vector
    gradient: Vector
    moments: Sequence[Vector]
    done: int
    rate: float
    tensors: NamedTensors


@dataclass(frozen=True, slots=True)
class Optimizer(Validated, ABC):
    """A local optimizer, which the setting `local.optimizer` configures.

    A subclass defines `moment_names` and `update`. Only the moments last beyond a round.

    Args:
        learning_rate: γ, the learning rate. The loss is the mean over a minibatch.
        warmup: The number of initial steps in which the rate rises linearly from γ / warmup to γ.
        clip: The maximum gradient norm; 0 turns clipping off.
        weight_decay: λ, the weight decay, which applies to all parameters.
        linear_decay: The number of rounds over which the rate falls linearly to 0; true means the
            whole run. Rounds that a rollback has discarded do not count.
        stateless: Restart the moments in every round, which audits require. The
            warmup still happens only once. Use at least ten local steps.
    """

    MODULES: ClassVar[tuple[str, ...]] = ()  # the optional packages that devices import

    learning_rate: PositiveFloat
    warmup: NonNegativeInt = 0
    clip: NonNegativeFloat = 0.0
    weight_decay: NonNegativeFloat = 0.0
    linear_decay: bool | int = False
    stateless: bool = False

    def __post_init__(self) -> None:
        Validated.__post_init__(self)
        is_valid = self.linear_decay is False or 1 <= self.linear_decay < 2**32
        requirement = "must be true, false or a positive number of rounds"
        require(is_valid, "linear_decay", self.linear_decay, requirement)

    @classmethod
    def from_table(cls, table: Mapping[str, object]) -> Optimizer:
        """Build an optimizer from the table `local.optimizer`, whose `kind` defaults to "adamw".

        Raises:
            ConfigError: The kind or a parameter is unknown, or a value is invalid.
        """
        return OPTIMIZERS.read({"kind": "adamw", **table})

    def to_table(self) -> dict[str, Any]:
        """The table that `from_table` reads."""
        table = OPTIMIZERS.write(self)
        # Checkpoints omit these defaults, and a run can only resume with an identical table.
        for key in ("linear_decay", "stateless"):
            if table[key] is False:
                del table[key]
        return table

    def resolved(self, rounds: int) -> Self:
        """Return the optimizer with `linear_decay = true` replaced by the rounds of the run.

        Raises:
            ConfigError: The decay ends before the run does.
        """
        decay = self.linear_decay
        if decay is True:
            return replace(self, linear_decay=rounds or False)  # an evaluation has no rounds

        ends_early = 0 < decay < rounds
        requirement = f"must be at least rounds ({rounds})"
        require(not ends_early, "linear_decay", decay, requirement, ENDED_DECAY, code="conflict")
        return self

    @property
    def follows_rounds(self) -> bool:
        """True if the learning rate depends on the number of rounds that the model contains."""
        return bool(self.linear_decay or (self.stateless and self.warmup))

    def rate(self, done: int, position: int, steps_per_round: int) -> float:
        """Return the learning rate of a step. After the decay, its last rate continues to apply.

        Args:
            done: The number of steps that the moments have seen. The warmup follows it, and thus
                repeats after a device has lost its state.
            position: The number of steps before this one in the run's kept rounds. The decay
                follows it, and so does the warmup of a stateless optimizer.
            steps_per_round: K, the number of local steps.
        """
        warmed_steps = position if self.stateless else done
        rate = self.learning_rate * min((warmed_steps + 1) / max(self.warmup, 1), 1)
        if self.linear_decay:
            total_steps = self.linear_decay * steps_per_round
            rate *= max(total_steps - position, 1) / total_steps
        return rate

    def step(self, step: LocalStep) -> None:
        """Clip the gradient, and take one step."""
        gradient = step.gradient
        if self.clip:
            # Sum by blocks, because one long float32 sum loses precision.
            parts = (gradient[block] for block in blocks(len(gradient)))
            norm = sqrt(sum(float(part @ part) for part in parts))
            if norm > self.clip:
                gradient *= self.clip / norm

        self.update(step)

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
        """The names of the vectors that are kept between steps. They start at zero."""

    @abstractmethod
    def update(self, step: LocalStep) -> None:
        """Update the model and the moments in place. The gradient is already clipped."""


@dataclass(frozen=True, slots=True)
class LocalAdamW(Optimizer):
    """PyTorch's AdamW, with its defaults (Loshchilov and Hutter, ICLR 2019, arXiv 1711.05101).

    With `stateless`, the second moment of each tensor starts at the mean square of its first
    gradient in the round, with the weight of one step.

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
        require_packages('the local optimizer "adamw"', "torch", key="local.optimizer")
        import_module("torch")

    def update(self, step: LocalStep) -> None:
        import torch

        # Use the functional form, because the class `AdamW` would import PyTorch's compiler.
        from torch.optim.adamw import adamw

        if self.stateless and step.done == 0:
            self._start_second_moment(step)

        first_moment, second_moment = step.moments
        adamw(
            params=[torch.from_numpy(step.model)],
            grads=[torch.from_numpy(step.gradient)],
            exp_avgs=[torch.from_numpy(first_moment)],
            exp_avg_sqs=[torch.from_numpy(second_moment)],
            max_exp_avg_sqs=[],
            state_steps=[torch.tensor(float(step.done))],
            fused=True,  # one pass without temporaries; the result is independent of thread count
            amsgrad=False,
            beta1=self.beta1,
            beta2=self.beta2,
            lr=step.rate,
            weight_decay=self.weight_decay,
            eps=self.epsilon,
            maximize=False,
        )

    def _start_second_moment(self, step: LocalStep) -> None:
        # From zero, Adam takes a full step even on a tiny gradient, such as that of a rare token.
        _, second_moment = step.moments
        for tensor in step.tensors.values():
            gradient = step.gradient[tensor.slice]
            squared_norm = np.einsum("i,i", gradient, gradient, dtype=np.float64)
            second_moment[tensor.slice] = (1 - self.beta2) * squared_norm / tensor.size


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

    def update(self, step: LocalStep) -> None:
        model = step.model
        for block in blocks(len(model)):
            direction = step.gradient[block] + self.weight_decay * model[block]
            if step.moments:
                velocity = step.moments[0]
                direction = self.momentum * velocity[block] + direction
                velocity[block] = direction
            model[block] -= step.rate * direction


OPTIMIZERS: Registry[Optimizer] = Registry(
    "optimizers", Optimizer, {"adamw": LocalAdamW, "sgd": LocalSgd}, table="local.optimizer"
)
