"""Local optimizers as a user writes them."""

from dataclasses import dataclass, field

from comlad.algorithms.optimizers import LocalStep, Optimizer


@dataclass(frozen=True)
class HeavyBall(Optimizer):
    momentum: float = 0.5

    moment_names = ("velocity",)

    def update(self, step: LocalStep) -> None:
        (velocity,) = step.moments
        velocity[:] = self.momentum * velocity + step.gradient
        step.model[:] -= step.rate * velocity


@dataclass(frozen=True)
class RateMeter(Optimizer):
    """Its update is the sum of the round's rates, and the calls that this object has seen."""

    calls: list[int] = field(default_factory=list, init=False)

    moment_names = ()

    def update(self, step: LocalStep) -> None:
        self.calls.append(step.done)
        step.model[0] -= step.rate
        step.model[1] -= len(self.calls)


@dataclass(frozen=True)
class WithoutUpdate(Optimizer):
    moment_names = ()


@dataclass(frozen=True)
class WithoutBase:
    learning_rate: float
