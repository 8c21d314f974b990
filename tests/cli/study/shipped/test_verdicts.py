"""Findings, which merge the readings of a statement."""

import numpy as np

from comlad_cli.study.claims import Comparison
from comlad_cli.study.shipped.verdicts import (
    CheckedStatement,
    ReadingOutcome,
    Statement,
    findings_of,
)

STATEMENT = Statement("A beats B", criterion="by any margin", paper="LAD", place="Fig. 9")


def checked(*means: float, statement: Statement = STATEMENT) -> CheckedStatement:
    """A check with one comparison per mean, each with a standard error of 0.1."""
    comparisons = [Comparison("ratio", np.array([mean - 0.1, mean + 0.1])) for mean in means]
    return CheckedStatement(statement, *comparisons, evidence="First {0}, at most {largest}.")


def test_names_the_owner_and_the_criterion() -> None:
    assert checked(0.5).text == "A beats B (criterion: by any margin)"
    assert checked(0.5, statement=Statement("A beats B")).text == "Ours: A beats B"


def test_fills_in_the_evidence() -> None:
    (finding,) = findings_of([checked(0.3, 0.5)])

    assert finding.evidence == "First 0.30 ± 0.10, at most 0.50 ± 0.10."
    assert finding.outcomes == (ReadingOutcome("reproduced"),)


def test_does_not_hide_a_failed_run_behind_a_finite_maximum() -> None:
    (finding,) = findings_of([checked(0.3, np.nan)])

    assert finding.evidence == "First 0.30 ± 0.10, at most not finite."


def test_omits_a_negligible_error() -> None:
    exact = Comparison("ratio", np.array([0.48781, 0.48782]))

    (finding,) = findings_of([CheckedStatement(STATEMENT, exact, evidence="It is {0}.")])

    assert finding.evidence == "It is 0.488."


def test_keeps_the_verdict_and_the_numbers_of_each_reading() -> None:
    claims = [checked(0.3, 1.5).under_reading("x"), checked(0.3, 0.9).under_reading("y")]

    (finding,) = findings_of(claims)

    assert finding.evidence == "First 0.30 ± 0.10, at most 1.50 ± 0.10 [0.90 ± 0.10]."
    assert finding.outcomes == (
        ReadingOutcome("not reproduced", reading="x"),
        ReadingOutcome("reproduced", is_clear=False, reading="y"),
    )
    assert not finding.holds
