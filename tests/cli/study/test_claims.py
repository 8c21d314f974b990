"""Claims about the results of a study."""

import math
from pathlib import Path

import numpy as np
import pytest
from support.expected_errors import raises
from support.study_samples import made_up, result, study_of

from comlad.errors import ErrorCode
from comlad_cli.study.claims import Claim, Comparison, judge
from comlad_cli.study.grid import StudyResults
from comlad_cli.study.result_tables import claims_table
from comlad_cli.study.run_result import RunResult


def verdict(*values: list[float], **options: object) -> Claim:
    """A claim with a comparison "a / b" for each list of values."""
    comparisons = [Comparison("a / b", np.array(own), **options) for own in values]  # type: ignore[arg-type]
    return Claim("text", *comparisons)


def test_holds_if_the_mean_is_below_the_limit() -> None:
    assert verdict([0.5, 0.75, 1.5]).holds
    assert not verdict([0.5, 1.5, 1.5]).holds
    assert not verdict([0.5], limit=0.5).holds


def test_holds_only_if_all_its_comparisons_do() -> None:
    assert not verdict([0.5], [2.0]).holds


@pytest.mark.parametrize(
    ("values", "text"),
    [
        # The standard error of two values is half their difference. 0.625 and 0.125 round to even.
        ([0.5, 0.75], "a / b: 0.62 ± 0.12 (2 of 2 seeds)"),
        ([0.5, 1.5], "a / b: 1.00 ± 0.50 (1 of 2 seeds)"),
        ([0.5], "a / b: 0.5 (1 of 1 seeds)"),
        ([0.5, math.inf], "a / b: not finite (1 of 2 seeds)"),
        ([0.5, math.nan], "a / b: not finite (1 of 2 seeds, 1 without a value)"),
    ],
)
def test_says_what_was_measured(values: list[float], text: str) -> None:
    assert verdict(values).measured == text


def test_describes_only_those_of_many_comparisons_that_fail() -> None:
    found = verdict([0.5], [2.0], [0.25], [0.75])

    assert found.measured == "a / b: 2 (0 of 1 seeds) (1 failing of 4 comparisons)"


# A verdict is clear if the mean is more than two standard errors from the limit of 1.
@pytest.mark.parametrize(
    ("values", "holds", "is_clear"),
    [
        ([0.5, 0.5], True, True),  # no spread at all
        ([0.5, 0.6], True, True),
        ([0.5, 1.3], True, False),
        ([1.5, 1.6], False, True),
        ([0.9, 1.3], False, False),
        ([1.5, 1.5], False, True),
        ([math.inf, 0.5], False, True),
        ([math.nan, 0.5], False, True),
    ],
)
def test_says_whether_other_seeds_could_change_the_result(
    values: list[float], holds: bool, is_clear: bool
) -> None:
    found = verdict(values)

    assert (found.holds, found.is_clear) == (holds, is_clear)
    assert ("within error" in claims_table([found]).to_markdown()) is not is_clear


CLAIMS = """
from comlad_cli.study.claims import Claim, Comparison

def claims(results):
    loss = results.each("loss")
    yield Claim("The mean is better", Comparison("mean / median", loss["mean"] / loss["median"]))

def misspelt(results):
    yield results.each("loss")["media"]

def unmeasured(results):
    yield results.each("los")["mean"]

def elsewhere(results):
    yield results.where(rul="mean")

def selected(results):
    yield results.where(rule="meen")

def broken(results):
    yield 1 / 0
"""
RULES = '[axis.rule]\n"mean" = {}\n"median" = {}\n'


def results_of(directory: Path, mean: RunResult, claims: str = "own.py") -> StudyResults:
    """Results of a mean, and of a median whose loss stays 4."""
    (directory / "own.py").write_text(CLAIMS)
    study = study_of(directory, RULES, claims=claims, claims_after=[1, 2, 3])
    median = result(loss=[9, 4, 4, 4])
    return made_up(study, lambda rule, _: mean if rule == "mean" else median)


def test_judges_the_claims_of_a_file_after_fewer_rounds_too(tmp_path: Path) -> None:
    (found,) = judge(results_of(tmp_path, result(loss=[9, 5, 3, 2])))

    assert (found.text, found.holds) == ("The mean is better", True)
    # The mean's loss is 5, 3 and finally 2, while the median's loss stays at 4.
    assert found.earlier == {1: False, 2: True}
    table = claims_table([found]).to_markdown()
    assert "| claim | holds | measured | after 1 | after 2 |" in table
    assert "| The mean is better | yes | mean / median: 0.500 ± 0.000 (2 of 2 seeds) |" in table


def test_a_run_that_diverged_has_an_infinite_loss(tmp_path: Path) -> None:
    run = result(loss=[9, 3, math.nan])
    diverged = RunResult(
        run.rounds, run.metrics, run.uplink, run.seconds, failure="diverged", verdict="diverged"
    )

    (found,) = judge(results_of(tmp_path, diverged))

    assert not found.holds
    assert found.comparisons[0].values.tolist() == [math.inf, math.inf]
    assert found.earlier == {1: True, 2: False}  # it had not diverged after the first round


@pytest.mark.parametrize(
    ("function", "code", "fact"),
    [
        ("misspelt", "unknown-name", "'median'"),
        ("unmeasured", "unknown-name", "'los'"),
        ("elsewhere", "unknown-name", "'rule'"),
        ("selected", "unknown-name", "'mean'"),
        ("broken", "failed", "ZeroDivisionError"),
    ],
)
def test_names_what_is_wrong_in_a_function(
    function: str, code: ErrorCode, fact: str, tmp_path: Path
) -> None:
    results = results_of(tmp_path, result(loss=[9, 1]), f"own.py:{function}")

    with raises(code) as caught:
        judge(results)

    assert f"own.py:{function}" in str(caught.value)
    assert fact in str(caught.value)


def test_results_can_be_reduced_to_labels(tmp_path: Path) -> None:
    results = results_of(tmp_path, result(loss=[9, 1]))

    assert results.where(rule="median").each("loss") == {(): pytest.approx([4, 4])}
