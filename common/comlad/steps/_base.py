"""Learning rate schedules, and the parameter checks and blocking that optimizers share."""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from math import cos, pi
from typing import Self

from comlad.config import NonNegativeFloat, NonNegativeInt, PositiveFloat, Validated, require

# The number of coordinates that a step updates at a time, so that temporaries stay in the cache.
_BLOCK = 2**15
ENDED_SCHEDULE = (
    "the learning rate is 0 once a cosine schedule ends; to train a finished run's model for "
    "longer, start a new run with cosine = true, --start-from RUN_DIRECTORY and a different --out"
)


@dataclass(frozen=True, slots=True)
class ScheduledStep(Validated):
    """A step with a learning rate γ_t in round t = 0, 1, …; the schedules can be combined.

    Args:
        learning_rate: γ. The aggregate estimates the gradient of the mean loss, ∇F/N.
        decay: Inverse-time decay of the learning rate: γ_t = γ / (1 + decay · t).
        milestones: Step decay: the rounds at which the learning rate is multiplied by `factor`.
        factor: The multiplier at each milestone.
        cosine: The number of rounds T of cosine decay, γ_t = γ (1 + cos(πt/T)) / 2; true means the
            whole run. It must not be less than `rounds`.
        warmup: The number of rounds in which γ_t rises linearly from γ / warmup to γ.
    """

    learning_rate: PositiveFloat
    decay: NonNegativeFloat = 0.0
    milestones: tuple[int, ...] = ()
    factor: PositiveFloat = 0.1
    cosine: bool | int = False
    warmup: NonNegativeInt = 0

    def __post_init__(self) -> None:
        Validated.__post_init__(self)
        first = min(self.milestones, default=1)
        require(first >= 1, "milestones", list(self.milestones), "must all be at least 1")
        requirement = "must be true, false or a positive number of rounds"
        require(self.cosine is False or self.cosine >= 1, "cosine", self.cosine, requirement)

    def resolved(self, rounds: int) -> Self:
        if self.cosine is True:
            return replace(self, cosine=rounds)
        requirement, hint = f"must be at least rounds ({rounds})", ENDED_SCHEDULE
        valid = not 0 < self.cosine < rounds
        require(valid, "cosine", self.cosine, requirement, hint, code="conflict")
        return self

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
    """Split `dimension` coordinates into consecutive cache-sized slices."""
    return (slice(start, start + _BLOCK) for start in range(0, dimension, _BLOCK))
