"""Say which runs have failed, and mark those whose numbers may misrepresent a method."""

import math
from collections.abc import Iterable, Sequence

import numpy as np

from comlad_lab.study._run_result import RunResult

LOST_ATTACK = "§"
IDLE_ATTACK = "‖"
MOSTLY_SKIPPED = "¶"
MISSING_REPLIES = "◊"
_MEANINGS = {
    LOST_ATTACK: "the attack's updates did not all arrive",
    IDLE_ATTACK: "the attack had not changed any update",
    MOSTLY_SKIPPED: "most rounds were skipped",
    MISSING_REPLIES: "replies of honest devices are missing",
}


def lost_attack_warning(run: RunResult) -> str | None:
    """The warning of a run whose attack did not arrive; None if it has no such warning."""
    texts = (notice.text for notice in run.notices if notice.code == "attack-did-not-arrive")
    return next(texts, None)


def marks_of(runs: Iterable[RunResult], at: str = "rounds", limit: float = math.inf) -> str:
    """The marks that apply to any finished run among these, such as "§"; may be empty.

    The runs are read after the progress `limit`, in the unit `at`; see `RunResult.value`.
    """
    finished = [run for run in runs if run.failure is None]
    marks = ""
    if any(map(lost_attack_warning, finished)):
        marks += LOST_ATTACK
    if any(_is_attack_idle(run, at, limit) for run in finished):
        marks += IDLE_ATTACK
    if any(2 * run.skipped > run.closed for run in finished):
        marks += MOSTLY_SKIPPED
    if any(run.absences for run in finished):
        marks += MISSING_REPLIES
    return marks


def _is_attack_idle(run: RunResult, at: str, limit: float) -> bool:
    """Return True if a run's attack has no effect, or if its schedule begins after `limit`."""
    if any(notice.code == "attack-changed-nothing" for notice in run.notices):
        return True
    if not run.attack_start:
        return False
    return bool(np.interp(limit, run.axis(at), run.rounds) <= run.attack_start)


def explain_marks(marks: str) -> list[str]:
    """One sentence for each distinct mark."""
    return [f"{mark}: {meaning}." for mark, meaning in _MEANINGS.items() if mark in marks]


def describe_failures(runs: Sequence[RunResult]) -> str:
    """Return "failed" if all runs have failed, "1 of 4 failed" if some have, and "" otherwise."""
    count = sum(run.failure is not None for run in runs)
    if count == 0:
        return ""
    return "failed" if count == len(runs) else f"{count} of {len(runs)} failed"
