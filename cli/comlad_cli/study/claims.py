"""Claims about the results of a study, evaluated on the mean over its seeds."""

import math
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.config.checks import error_context
from comlad.errors import ConfigError, describe_exception
from comlad.plugins.files import loaded_function
from comlad_cli.study.cells import Cell, with_error
from comlad_cli.study.grid import StudyResults
from comlad_cli.study.marks import marks_of
from comlad_cli.study.run_result import RunResult
from comlad_server.records.metrics import finite

# If a claim has more comparisons than this, only the failing ones or the closest one are shown.
_MAX_SHOWN_COMPARISONS = 3
# A mean that is more than this many standard errors from its limit is unlikely to be noise.
_CLEAR_MARGIN = 2


@dataclass(frozen=True, slots=True, eq=False)
class Comparison:
    """A named quantity whose mean over the seeds must be below a limit.

    Args:
        what: A description of the quantity, such as "loss of LAD / loss of CWTM".
        values: The quantity for each seed, of shape (seeds,).
        limit: The exclusive upper bound on the mean. The default suits ratios.
    """

    what: str
    values: NDArray[np.float64]
    limit: float = 1.0

    @property
    def mean(self) -> float:
        with np.errstate(invalid="ignore"):
            return float(np.mean(self.values))

    @property
    def standard_error(self) -> float:
        """The standard error of the mean; NaN for a single seed."""
        # Compute it with a table cell, so that claims and tables report the same number.
        return Cell(np.asarray(self.values)).error

    @property
    def holds(self) -> bool:
        return self.mean < self.limit

    @property
    def margin(self) -> float:
        """The limit minus the mean, in standard errors.

        The margin is infinite if the mean is not finite or if all seeds agree exactly. Otherwise it
        is NaN for a single seed.
        """
        if math.isfinite(self.mean) and self.standard_error != 0:
            return (self.limit - self.mean) / self.standard_error
        return math.inf if self.holds else -math.inf

    def __str__(self) -> str:
        """The mean and its error, followed by the number of seeds that are below the limit."""
        limit = "" if self.limit == 1 else f", limit {self.limit:g}"
        seeds_below_limit = int((np.asarray(self.values) < self.limit).sum())
        details = f"{seeds_below_limit} of {len(self.values)} seeds{limit}"
        if missing_count := int(np.isnan(self.values).sum()):
            details += f", {missing_count} without a value"
        return f"{self.what}: {with_error(self.mean, self.standard_error)} ({details})"


class Claim:
    """A statement about the results, which holds if all of its comparisons hold.

    Attributes:
        text: The statement, as the report prints it.
        summary: The statement without its conditions. A terminal shows each summary once, even if
            several claims check it under different conditions.
        comparisons: The comparisons that decide the claim.
        earlier: Maps a number of rounds to whether the claim held after that many rounds. The
            study's setting `claims_after` lists these numbers.
        uses_flawed_runs: Whether a comparison depends on a run that has failed or has a mark.
    """

    def __init__(self, text: str, *comparisons: Comparison) -> None:
        self.text = text
        self.summary = text
        self.comparisons = comparisons
        self.earlier: dict[int, bool] = {}
        self.uses_flawed_runs = False

    @property
    def holds(self) -> bool:
        return all(comparison.holds for comparison in self.comparisons)

    @property
    def is_clear(self) -> bool:
        """Whether the verdict is unlikely to be due to noise.

        A claim clearly holds if every margin is above two standard errors. It clearly fails if any
        margin is below minus two.
        """
        smallest_margin = min(comparison.margin for comparison in self.comparisons)
        return abs(smallest_margin) > _CLEAR_MARGIN

    @property
    def measured(self) -> str:
        """The comparisons as text.

        A long list is cut to the failing comparisons. If none fails, only the comparison with the
        smallest difference between limit and mean is shown.
        """
        count = len(self.comparisons)
        if count <= _MAX_SHOWN_COMPARISONS:
            return "; ".join(map(str, self.comparisons))

        failing = [str(comparison) for comparison in self.comparisons if not comparison.holds]
        if failing:
            return f"{'; '.join(failing)} ({len(failing)} failing of {count} comparisons)"

        closest = min(self.comparisons, key=lambda comparison: comparison.limit - comparison.mean)
        return f"{closest} (the closest of {count} comparisons)"

    def to_json(self) -> dict[str, Any]:
        comparisons = [
            {
                "what": comparison.what,
                "values": [finite(value) for value in comparison.values],
                "limit": comparison.limit,
            }
            for comparison in self.comparisons
        ]
        return {
            "claim": self.text,
            "holds": self.holds,
            "measured": self.measured,
            "is_clear": self.is_clear,
            "uses_flawed_runs": self.uses_flawed_runs,
            "earlier": {str(rounds): holds for rounds, holds in self.earlier.items()},
            "comparisons": comparisons,
        }


def judge(results: StudyResults) -> list[Claim]:
    """Evaluate the study's claims on the final results.

    The claims are also evaluated at the earlier rounds that the setting `claims_after` lists. The
    study's claims function must return the same claims in the same order each time.

    Raises:
        ConfigError: The study's claims function raised an exception.
    """
    reference = results.study.claims
    if reference is None:
        return []

    claims = _call_claims_function(reference, results)
    for rounds in results.study.claims_after:
        if rounds < results.rounds:
            earlier = _call_claims_function(reference, results.until(rounds))
            for index, claim in enumerate(claims):
                claim.earlier[rounds] = earlier[index].holds
    _note_flawed_runs(claims, reference, results)
    return claims


def _note_flawed_runs(claims: list[Claim], reference: str, results: StudyResults) -> None:
    """Set `uses_flawed_runs`.

    A diverged run can hide in a ratio, such as 1 / ∞. So the claims are evaluated again with NaN
    for each flawed run, which then appears in every value that depends on it.
    """

    def is_flawed(run: RunResult) -> bool:
        return run.failure is not None or bool(marks_of([run]))

    if not any(is_flawed(run) for _, _, run in results.all_runs()):
        return
    masked_runs = {
        labels: [
            replace(run, failure="masked", verdict="") if is_flawed(run) else run for run in runs
        ]
        for labels, runs in results.runs.items()
    }
    try:
        masked_claims = _call_claims_function(reference, replace(results, runs=masked_runs))
    except ConfigError:  # the function cannot do without these runs
        masked_claims = []

    masked_by_text = {claim.text: claim for claim in masked_claims}
    for claim in claims:
        masked = masked_by_text.get(claim.text)
        claim.uses_flawed_runs = masked is None or any(
            np.isnan(comparison.values).any() for comparison in masked.comparisons
        )


def _call_claims_function(reference: str, results: StudyResults) -> list[Claim]:
    try:
        with error_context(f"{reference}:"), np.errstate(all="ignore"):  # losses may be infinite
            return list(loaded_function(reference)(results))
    except ConfigError:
        raise
    except Exception as error:
        message = f"{reference} failed: {describe_exception(error)}"
        raise ConfigError(message, key="claims", code="failed") from error
