"""The claims of a paper, and the verdicts that the overview of `comlad reproduce` lists.

A `Statement` is a claim in words. A study checks it with a `CheckedStatement`, and a calculation
checks it directly. Both end as a `PaperFinding`, which is one row of the overview.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Literal

import numpy as np

from comlad_cli.study.cells import with_error
from comlad_cli.study.claims import Claim, Comparison

Paper = Literal["LAD", "Byz-DM21"]
PaperVerdict = Literal["reproduced", "not reproduced", "untestable"]

# The evidence omits a standard error below this fraction of its mean.
_NEGLIGIBLE_ERROR = 0.003
# The digits of a smaller mean are rounding errors.
_ROUNDING = 1e-15


@dataclass(frozen=True, slots=True)
class Statement:
    """A claim of a paper, or an observation of ours.

    Args:
        text: The claim, in our words.
        criterion: The condition under which we accept it.
        paper: The paper that makes the claim; None for an observation of ours.
        place: The place of the claim in that paper, such as "Sec. VII-A".
        step: The name of the step size, if the claim is checked with several.
    """

    text: str
    criterion: str = ""
    paper: Paper | None = None
    place: str = ""
    step: str = ""

    def __str__(self) -> str:
        owner = "" if self.paper else "Ours: "
        step = f", with the {self.step}" if self.step else ""
        criterion = f" (criterion: {self.criterion})" if self.criterion else ""
        return f"{owner}{self.text}{step}{criterion}"


@dataclass(frozen=True, slots=True)
class ReadingOutcome:
    """The verdict on a statement under one reading of the paper's settings.

    Args:
        verdict: The verdict.
        is_clear: False if other seeds could change the verdict.
        reading: The name of the reading; empty if the settings have only one.
    """

    verdict: PaperVerdict
    is_clear: bool = True
    reading: str = ""


@dataclass(frozen=True, slots=True)
class PaperFinding:
    """A statement with one outcome per reading, and one sentence of evidence."""

    statement: Statement
    outcomes: tuple[ReadingOutcome, ...]
    evidence: str

    @property
    def holds(self) -> bool:
        """Whether the statement holds under every reading."""
        return all(outcome.verdict == "reproduced" for outcome in self.outcomes)


def calculated(statement: Statement, holds: bool, evidence: str) -> PaperFinding:
    """Return the finding of an exact calculation."""
    return PaperFinding(statement, (ReadingOutcome(_verdict(holds)),), evidence)


def untestable(statement: Statement, reason: str) -> PaperFinding:
    """Return the finding for a claim that no experiment of ours can decide."""
    return PaperFinding(statement, (ReadingOutcome("untestable"),), reason)


class CheckedStatement(Claim):
    """A statement that a study checks on the mean over its seeds.

    Args:
        statement: The statement.
        comparisons: The comparisons that decide it.
        evidence: One sentence that must be true whatever the verdict is. `{0}` stands for the
            value of the first comparison, `{1}` for the second, and `{largest}` for the largest.
        reading: The reading of the paper's settings that the runs used, if there are several.
    """

    def __init__(
        self, statement: Statement, *comparisons: Comparison, evidence: str, reading: str = ""
    ) -> None:
        text = f"{statement} [{reading}]" if reading else str(statement)
        super().__init__(text, *comparisons)
        self.summary = str(statement)
        self.statement = statement
        self.evidence = evidence
        self.reading = reading

    def under_reading(self, reading: str) -> CheckedStatement:
        """The same check, marked as using this reading."""
        return CheckedStatement(
            self.statement, *self.comparisons, evidence=self.evidence, reading=reading
        )

    @property
    def outcome(self) -> ReadingOutcome:
        return ReadingOutcome(_verdict(self.holds), is_clear=self.is_clear, reading=self.reading)

    @property
    def largest(self) -> Comparison:
        """The comparison with the largest mean. The NaN of a failed run counts as largest."""
        means = [comparison.mean for comparison in self.comparisons]
        return self.comparisons[int(np.argmax(means))]


Checks = Iterator[CheckedStatement]


def findings_of(claims: Iterable[Claim]) -> list[PaperFinding]:
    """Merge the readings of each statement into one finding, in the order of the claims."""
    by_statement: dict[Statement, list[CheckedStatement]] = {}
    for claim in claims:
        assert isinstance(claim, CheckedStatement)
        by_statement.setdefault(claim.statement, []).append(claim)
    return [_merge_readings(readings) for readings in by_statement.values()]


def _merge_readings(readings: Sequence[CheckedStatement]) -> PaperFinding:
    comparisons_by_position = zip(*(claim.comparisons for claim in readings), strict=True)
    numbers = [_format(comparisons) for comparisons in comparisons_by_position]
    largest = _format([claim.largest for claim in readings])

    first = readings[0]
    return PaperFinding(
        statement=first.statement,
        outcomes=tuple(claim.outcome for claim in readings),
        evidence=first.evidence.format(*numbers, largest=largest),
    )


def _format(by_reading: Sequence[Comparison]) -> str:
    """The value under the first reading, followed by any different values in square brackets."""
    first, *others = dict.fromkeys(map(_format_mean, by_reading))
    return " ".join([first, *(f"[{text}]" for text in others)])


def _format_mean(comparison: Comparison) -> str:
    if 0 < abs(comparison.mean) < _ROUNDING:
        return "less than 10⁻¹⁵"
    is_precise = comparison.standard_error <= _NEGLIGIBLE_ERROR * abs(comparison.mean)
    if is_precise:
        return f"{comparison.mean:.3g}"
    return with_error(comparison.mean, comparison.standard_error)


def _verdict(holds: bool) -> PaperVerdict:
    return "reproduced" if holds else "not reproduced"
