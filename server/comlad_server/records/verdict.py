"""The verdict on a run, which alone sets the exit status.

The session's `judge_run` decides whether the run has failed. Advice can then grade the model, but
cannot change that decision.
"""

from typing import Literal, Self

from msgspec import Struct
from msgspec.structs import replace

from comlad.errors import ErrorCode, RoundError

GradeKind = Literal[
    "trained",  # the model is better than at the start
    "not-improved",  # neither better nor clearly worse, or at chance level
    "worse",  # clearly worse than at the start or at its peak; the summary warns
    "unchecked",  # the model has changed, but no metric shows its quality
]

VerdictKind = Literal[
    # Exit status 0.
    GradeKind,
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


class Grade(Struct, frozen=True):
    """The quality of a model that training has changed."""

    kind: GradeKind
    reason: str


class Verdict(Struct, frozen=True):
    """The outcome of a run, with its reason and exit status. Create it with `Verdict.of`."""

    kind: VerdictKind
    reason: str  # the evidence, and for a failure the fix
    exit_status: int  # 0 or 1

    @classmethod
    def of(cls, kind: VerdictKind, reason: str) -> Self:
        """The verdict with the exit status that belongs to its kind."""
        return cls(kind, reason, exit_status=int(kind in _ERROR_CODES))

    def with_grade(self, grade: Grade) -> Self:
        """Replace "unchecked" with a grade. All other verdicts are final."""
        if self.kind != "unchecked":
            return self
        return replace(self, kind=grade.kind, reason=grade.reason)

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
