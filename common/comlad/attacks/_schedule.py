"""Attack schedules: the rounds in which Byzantine devices attack."""

from dataclasses import dataclass

from comlad.config import NonNegativeInt, PositiveInt, Probability, Validated, require
from comlad.rng import Purpose, device_generator


@dataclass(frozen=True, slots=True)
class Schedule(Validated):
    """The table [attack] schedule. A device attacks only if all conditions hold.

    Args:
        first: The first round with an attack.
        last: The last round with an attack (default: no limit).
        rounds: The only rounds with an attack (default: all).
        turns: Device i attacks only in the rounds t with t ≡ i (mod `turns`).
        probability: The probability that a device attacks in a round.
    """

    first: NonNegativeInt = 0
    last: int | None = None
    rounds: tuple[int, ...] | None = None
    turns: PositiveInt = 1
    probability: Probability = 1.0

    def __post_init__(self) -> None:
        Validated.__post_init__(self)
        is_ordered = self.last is None or self.last >= self.first
        require(is_ordered, "last", self.last, f"must be at least first = {self.first}")
        are_rounds = self.rounds is None or min(self.rounds, default=-1) >= 0
        require(are_rounds, "rounds", self.rounds, "must be one or more rounds, counted from 0")

    def is_active(self, round: int, device: int, key: bytes) -> bool:
        """Return True if a device with the random key `key` attacks in a round."""
        if not self._includes(round) or (round - device) % self.turns:
            return False
        p = self.probability
        return p == 1 or device_generator(key, Purpose.SCHEDULE, round).random() < p

    def is_empty(self, rounds: int) -> bool:
        """Return True if the schedule includes none of the first `rounds` rounds."""
        return not any(t < rounds and self._includes(t) for t in self.rounds or [self.first])

    def _includes(self, round: int) -> bool:
        is_listed = self.rounds is None or round in self.rounds
        return is_listed and self.first <= round and (self.last is None or round <= self.last)
