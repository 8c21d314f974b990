"""Learning rate schedules, and the blocks in which steps update the model."""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from math import cos, inf, pi
from typing import Self

from comlad.config import require

# Coordinates that a step updates at a time, so that temporaries stay in the processor's cache.
_BLOCK = 2**15


@dataclass(frozen=True, slots=True)
class ScheduledStep:
    """The learning rate γ_t in round t = 0, 1, …, with schedules; several are multiplied.

    Args:
        learning_rate: γ, for the gradient of the mean loss, ∇F/N, which the aggregate estimates.
        decay: 1/t decay: γ_t = γ / (1 + decay · t).
        milestones: Step decay: the rounds in which γ_t is multiplied by `factor`, for good.
        factor: The factor at each milestone.
        cosine: Cosine decay to zero, γ_t = γ (1 + cos(πt/T)) / 2, over T rounds; true: over all
            rounds of the run.
        warmup: Rounds in which γ_t rises linearly, from γ / warmup to γ.
    """

    learning_rate: float
    decay: float = 0.0
    milestones: tuple[int, ...] = ()
    factor: float = 0.1
    cosine: bool | int = False
    warmup: int = 0

    def __post_init__(self) -> None:
        rate, decay, first = self.learning_rate, self.decay, min(self.milestones, default=1)
        require(0 < rate < inf, "learning_rate", rate, "must be a positive number")
        require(0 <= decay < inf, "decay", decay, "must be a number from 0 up")
        require(first >= 1, "milestones", list(self.milestones), "must be rounds from 1 up")
        require(0 < self.factor < inf, "factor", self.factor, "must be a positive number")
        requirement = "must be true, false or a number of rounds from 1 up"
        require(self.cosine is False or self.cosine >= 1, "cosine", self.cosine, requirement)
        require(self.warmup >= 0, "warmup", self.warmup, "must be a number of rounds from 0 up")

    def resolved(self, rounds: int) -> Self:
        return replace(self, cosine=rounds) if self.cosine is True else self

    def rate(self, round: int) -> float:
        """γ_t."""
        rate = self.learning_rate / (1 + self.decay * round)
        for milestone in self.milestones:
            if round >= milestone:
                rate *= self.factor
        if self.cosine:
            rate *= (1 + cos(pi * min(round / self.cosine, 1))) / 2
        if round < self.warmup:
            rate *= (round + 1) / self.warmup
        return rate


def blocks(dimension: int) -> Iterator[slice]:
    """Slices of so many coordinates, one after the other."""
    for start in range(0, dimension, _BLOCK):
        yield slice(start, start + _BLOCK)
