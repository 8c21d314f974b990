"""Claims about the results of a study, evaluated on the mean over its seeds.

The `claims` key of a study file names a Python file that defines a function `claims`:

    from comlad_lab.study import Claim, Comparison

    def claims(results):
        loss = results.each("loss")
        yield Claim("NNM lowers the loss", Comparison("NNM / none", loss["NNM"] / loss["none"]))
"""

import math
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.config import error_context, loaded_function
from comlad.errors import ConfigError, describe_exception
from comlad_lab.study._cells import Cell
from comlad_lab.study._grid import StudyResults
from comlad_lab.text import with_error

# For a claim with more comparisons, only the decisive ones are shown.
_MAX_SHOWN = 3


@dataclass(frozen=True, slots=True, eq=False)
class Comparison:
    """A named quantity whose mean over the seeds must be below a limit."""

    what: str
    values: NDArray[np.float64]  # one per seed
    limit: float = 1.0
    reason: str = ""  # an explanation to show if the comparison fails

    @property
    def mean(self) -> float:
        with np.errstate(invalid="ignore"):
            return float(np.mean(self.values))

    @property
    def error(self) -> float:
        return Cell(np.asarray(self.values)).error

    @property
    def holds(self) -> bool:
        return self.mean < self.limit

    @property
    def distance(self) -> float:
        """The margin to the limit in standard errors; negative if the mean exceeds the limit."""
        if math.isfinite(self.mean) and self.error:
            return (self.limit - self.mean) / self.error
        return math.inf if self.holds else -math.inf

    def __str__(self) -> str:
        limit = "" if self.limit == 1 else f", limit {self.limit:g}"
        count = int((np.asarray(self.values) < self.limit).sum())
        seeds = f"{count} of {len(self.values)} seeds{limit}"
        return f"{self.what}: {with_error(self.mean, self.error)} ({seeds})"


class Claim:
    """A statement about the results; it holds if all of its comparisons hold."""

    def __init__(self, text: str, *comparisons: Comparison) -> None:
        self.text, self.comparisons = text, comparisons


@dataclass(frozen=True, slots=True)
class ClaimResult:
    """An evaluated claim; `earlier` maps a number of rounds to whether the claim held then."""

    claim: Claim
    earlier: dict[int, bool]

    @property
    def holds(self) -> bool:
        return all(comparison.holds for comparison in self.claim.comparisons)

    @property
    def is_clear(self) -> bool:
        """True if the result is more than two standard errors from the limit."""
        distance = min(comparison.distance for comparison in self.claim.comparisons)
        return abs(distance) > 2

    @property
    def measured(self) -> str:
        """The comparisons as text; only the decisive ones if there are many."""
        shown, more = self.claim.comparisons, ""
        if len(shown) > _MAX_SHOWN:
            failing = [comparison for comparison in shown if not comparison.holds]
            closest = min(shown, key=lambda comparison: comparison.limit - comparison.mean)
            which = f"{len(failing)} failing" if failing else "the closest"
            more = f" ({which} of {len(shown)} comparisons)"
            shown = tuple(failing or [closest])
        return "; ".join(map(str, shown)) + more

    @property
    def reasons(self) -> list[str]:
        comparisons = self.claim.comparisons
        return list(dict.fromkeys(c.reason for c in comparisons if not c.holds and c.reason))

    def to_json(self) -> dict[str, Any]:
        return {
            "claim": self.claim.text,
            "holds": self.holds,
            "measured": self.measured,
            "is_clear": self.is_clear,
            "reasons": self.reasons,
            "earlier": {str(rounds): held for rounds, held in self.earlier.items()},
            "comparisons": [
                {
                    "what": comparison.what,
                    "values": [v if math.isfinite(v) else None for v in comparison.values],
                    "limit": comparison.limit,
                }
                for comparison in self.claim.comparisons
            ],
        }


def judge(results: StudyResults) -> list[ClaimResult]:
    """Evaluate the claims of the study, if it has any."""
    if (function := results.study.claims) is None:
        return []
    earlier = {
        rounds: [ClaimResult(claim, {}).holds for claim in _claims(function, results.until(rounds))]
        for rounds in results.study.claims_after
        if rounds < results.rounds
    }
    return [
        ClaimResult(claim, {rounds: held[index] for rounds, held in earlier.items()})
        for index, claim in enumerate(_claims(function, results))
    ]


def _claims(function: str, results: StudyResults) -> list[Claim]:
    try:
        with error_context(f"{function}:"), np.errstate(all="ignore"):  # losses may be infinite
            return list(loaded_function(function)(results))
    except ConfigError:
        raise
    except Exception as error:
        message = f"{function} failed: {describe_exception(error)}"
        raise ConfigError(message, key="claims", code="failed") from error
