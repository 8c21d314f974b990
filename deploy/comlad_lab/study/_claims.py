"""Claims about the results of a study, evaluated on the mean over its seeds."""

import math
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.config import error_context, loaded_function
from comlad.errors import ConfigError, describe_exception
from comlad.runs import finite
from comlad_lab.study._cells import Cell, with_error
from comlad_lab.study._grid import StudyResults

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
        self.text = text
        self.comparisons = comparisons
        self.earlier: dict[int, bool] = {}  # whether it held after each of `claims_after` rounds

    @property
    def holds(self) -> bool:
        return all(comparison.holds for comparison in self.comparisons)

    @property
    def is_clear(self) -> bool:
        """True if the result is more than two standard errors from the limit."""
        return abs(min(comparison.distance for comparison in self.comparisons)) > 2

    @property
    def measured(self) -> str:
        if (count := len(self.comparisons)) <= _MAX_SHOWN:
            return "; ".join(map(str, self.comparisons))
        if failing := [str(each) for each in self.comparisons if not each.holds]:
            return f"{'; '.join(failing)} ({len(failing)} failing of {count} comparisons)"
        closest = min(self.comparisons, key=lambda each: each.limit - each.mean)
        return f"{closest} (the closest of {count} comparisons)"

    @property
    def reasons(self) -> list[str]:
        return list(dict.fromkeys(c.reason for c in self.comparisons if not c.holds and c.reason))

    def to_json(self) -> dict[str, Any]:
        return {
            "claim": self.text,
            "holds": self.holds,
            "measured": self.measured,
            "is_clear": self.is_clear,
            "reasons": self.reasons,
            "earlier": {str(rounds): held for rounds, held in self.earlier.items()},
            "comparisons": [
                {"what": each.what, "values": [*map(finite, each.values)], "limit": each.limit}
                for each in self.comparisons
            ],
        }


def judge(results: StudyResults) -> list[Claim]:
    if (function := results.study.claims) is None:
        return []
    claims = _claims(function, results)
    for rounds in (rounds for rounds in results.study.claims_after if rounds < results.rounds):
        earlier = _claims(function, results.until(rounds))
        for index, claim in enumerate(claims):
            claim.earlier[rounds] = earlier[index].holds
    return claims


def _claims(function: str, results: StudyResults) -> list[Claim]:
    try:
        with error_context(f"{function}:"), np.errstate(all="ignore"):  # losses may be infinite
            return list(loaded_function(function)(results))
    except ConfigError:
        raise
    except Exception as error:
        message = f"{function} failed: {describe_exception(error)}"
        raise ConfigError(message, key="claims", code="failed") from error
