"""The verdict on a run, which alone sets the exit status. `judge_run` in the session makes it."""

from enum import Enum, auto
from typing import Literal, Self

from msgspec import Struct

from comlad.errors import ErrorCode, RoundError

VerdictKind = Literal[
    # Exit status 0.
    "trained",  # the model is better than at the start
    "not-improved",  # neither better nor clearly worse, or at chance level
    "worse",  # clearly worse than at the start or at its peak; the summary warns
    "unchecked",  # the model has changed, but no metric shows its quality
    "evaluated",  # the run has no rounds by design
    # Exit status 1.
    "untrained",  # no training has changed the model
    "skipped",  # too many rounds were skipped
    "diverged",  # the model or its metrics are not finite
    "stopped",  # ended early; can be resumed
    "failed",  # ended early; cannot be resumed
]

_ERROR_CODES: dict[VerdictKind, ErrorCode] = {
    "untrained": "untrained",
    "skipped": "too-few-replies",
    "diverged": "diverged",
    "stopped": "stopped",
    "failed": "failed",
}


class Symptom(Enum):
    """The way in which a model is bad, on which the advice depends."""

    DIVERGING = auto()  # its loss is not finite, or has grown by orders of magnitude
    UNSTABLE = auto()  # it has become worse, or its loss has risen on the way
    GUESSING = auto()  # it is at chance level, although its loss is steady
    MEMORIZING = auto()  # it is at chance level, although it fits its training samples
    LOST_CLASSES = auto()  # it misses some classes, although its loss is steady
    IMBALANCED = auto()  # it neglects the rare classes


class Verdict(Struct, frozen=True):
    """The outcome of a run, with its reason and exit status. Create it with `Verdict.of`."""

    kind: VerdictKind
    reason: str  # the evidence, and for a failure the fix
    exit_status: int  # 0 or 1

    @classmethod
    def of(cls, kind: VerdictKind, reason: str) -> Self:
        """The verdict with the exit status that belongs to its kind."""
        return cls(kind, reason, exit_status=int(kind in _ERROR_CODES))

    def __str__(self) -> str:
        repeats_kind = self.reason.startswith(self.kind)  # as in "stopped by SIGTERM"
        return self.reason if repeats_kind else f"{self.kind}: {self.reason}"

    @property
    def is_about_the_model(self) -> bool:
        """False if an error or a signal has ended the run before its model could be judged."""
        return self.kind not in ("stopped", "failed")

    def error(self) -> RoundError | None:
        """The error with which a program ends; None if the exit status is 0."""
        if self.exit_status == 0:
            return None
        return RoundError(str(self), code=_ERROR_CODES[self.kind])
