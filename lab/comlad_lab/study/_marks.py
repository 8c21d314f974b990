"""Say which runs have failed, and mark those whose numbers may flatter a method."""

from collections.abc import Iterable, Sequence

from comlad_lab.study._run_result import RunResult

LOST_ATTACK = "§"
MOSTLY_SKIPPED = "¶"
_MEANINGS = {
    LOST_ATTACK: "the attack's updates did not all arrive",
    MOSTLY_SKIPPED: "most rounds were skipped",
}


def lost_attack_warning(run: RunResult) -> str | None:
    """The warning of a run whose attack did not arrive; None if it has no such warning."""
    texts = (notice.text for notice in run.notices if notice.code == "attack-did-not-arrive")
    return next(texts, None)


def marks_of(runs: Iterable[RunResult]) -> str:
    """The marks that apply to any finished run among these, such as "§"; may be empty."""
    finished = [run for run in runs if run.failure is None]
    marks = ""
    if any(map(lost_attack_warning, finished)):
        marks += LOST_ATTACK
    if any(2 * run.skipped > run.closed for run in finished):
        marks += MOSTLY_SKIPPED
    return marks


def explain_marks(marks: str) -> list[str]:
    """One sentence for each distinct mark."""
    return [f"{mark}: {meaning}." for mark, meaning in _MEANINGS.items() if mark in marks]


def describe_failures(runs: Sequence[RunResult]) -> str:
    """Return "failed" if all runs have failed, "1 of 4 failed" if some have, and "" otherwise."""
    count = sum(run.failure is not None for run in runs)
    if count == 0:
        return ""
    return "failed" if count == len(runs) else f"{count} of {len(runs)} failed"
