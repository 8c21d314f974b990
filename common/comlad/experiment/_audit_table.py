"""The [audit] table, and the experiments in which audits cannot work."""

from dataclasses import dataclass, replace

from comlad.config import require
from comlad.errors import ConfigError
from comlad.estimators import ByzVrMarina, Estimator, can_recover_fully

# The SHA-256 of a device's estimator state before a reply, and after it.
COMMITMENT_BYTES = 64
# Relative to the largest gradient: a shift of all coordinates by more costs accuracy.
MAX_TOLERANCE = 1e-2


@dataclass(frozen=True, slots=True)
class Audit:
    """The [audit] table: the server computes random replies again, and excludes who sent others.

    Args:
        per_round: The number of replies that are audited in a round; a fraction is the probability
            of one more (default: 1; 0.1 if a device must send its estimator state for it).
        alert: In so many rounds at the start and after each failed audit, at least one reply is
            audited (default: 20 if `per_round` is 0.1 by default, else 0).
        by_distance: The probability that a reply is drawn in proportion to its squared distance
            from the aggregate, and not uniformly.
        strikes: The number of wrong replies with which a device is out.
        unanswered: The number of audits without its estimator state with which a device is out.
        closing: In so many last rounds each device is audited once more on average, and all are in
            the very last. The run ends no sooner than so many rounds after a failed audit.
            0: neither.
        reassign: With fixed tasks, whether the other devices take turns at the subset of one that
            is out. All devices are then sent all data.
        revoke: Whether the server refuses the key of a caught device in later runs, too.
        keep_replies: Whether all replies are written to the disk, for comlad verify --rounds.
    """

    per_round: int | float | None = None
    alert: int | None = None
    by_distance: float = 0.5
    strikes: int = 1
    unanswered: int = 3
    closing: int = 10
    reassign: bool = True
    revoke: bool = True
    keep_replies: bool = False

    def __post_init__(self) -> None:
        count = self.per_round
        require(count is None or count > 0, "per_round", count, "must be above 0")
        require((self.alert or 0) >= 0, "alert", self.alert, "must be at least 0 rounds")
        right = "must be from 0 up and below 1: replies near the aggregate must be drawn, too"
        require(0 <= self.by_distance < 1, "by_distance", self.by_distance, right)
        require(self.strikes >= 1, "strikes", self.strikes, "must be at least 1")
        require(self.unanswered >= 1, "unanswered", self.unanswered, "must be at least 1")
        require(self.closing >= 0, "closing", self.closing, "must be at least 0 rounds")

    def check(self, participants: int) -> None:
        """Raise ConfigError if a round has fewer updates than are to be audited."""
        requirement = f"must be at most {participants}, the number of devices per round"
        require((self.per_round or 1) <= participants, "per_round", self.per_round, requirement)

    def expected_count(self, rounds: int, participants: int) -> float:
        """The mean number of audits in a run in which none fails, with `alert` and `closing`."""
        assert self.per_round is not None  # resolved
        alert = min(self.alert or 0, rounds)
        count = self.per_round * rounds + max(1 - self.per_round, 0) * alert
        for left in range(min(self.closing, rounds)):
            drawn = max(self.per_round, 1) if rounds - 1 - left < alert else self.per_round
            count += (participants - drawn) / (self.closing if left else 1)
        return count

    def resolved(self, estimator: Estimator, rounding: float) -> "Audit":
        """The table with its defaults; raises ConfigError if the `rounding_bound` is too wide."""
        if rounding > MAX_TOLERANCE:
            raise ConfigError(
                f"[audit]: honest gradients may differ by {rounding:.1e} of the largest, which "
                f"hides attacks: must be at most {MAX_TOLERANCE}; use a smaller batch_size"
            )
        is_rare = self.per_round is None and needs_commitments(estimator)
        per_round, alert = (0.1, 20) if is_rare else (self.per_round or 1, 0)
        return replace(self, per_round=per_round, alert=alert if self.alert is None else self.alert)


def needs_commitments(estimator: Estimator) -> bool:
    """Check for a part of a device's state that the server does not know, such as a momentum."""
    return not can_recover_fully(estimator) and type(estimator) is not ByzVrMarina
