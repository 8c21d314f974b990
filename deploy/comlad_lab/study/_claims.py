"""Claims about the results of a study, judged in the mean over its seeds.

The key `claims` of a study file names a Python file with a function `claims`:

    from comlad_lab.study import Claim, Comparison

    def claims(results):
        loss = results.each("loss")
        yield Claim("NNM lowers the loss", Comparison("NNM / none", loss["NNM"] / loss["none"]))
"""

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.config import error_context, loaded_function
from comlad.errors import ConfigError, describe_exception
from comlad_lab.study._grid import Results
from comlad_lab.text import with_error

# Claims with more comparisons show only those that decide.
_MAX_SHOWN = 3


@dataclass(frozen=True, slots=True, eq=False)
class Comparison:
    """A quantity that must be below a limit.

    Args:
        what: Names the quantity.
        values: Its value for each seed.
        limit: The limit.
        reason: An explanation, shown if it is not below.
    """

    what: str
    values: NDArray[np.float64]
    limit: float = 1.0
    reason: str = ""

    @property
    def mean(self) -> float:
        with np.errstate(invalid="ignore"):
            return float(np.mean(self.values))

    @property
    def error(self) -> float:
        """The standard error of the mean; NaN for one seed."""
        with np.errstate(invalid="ignore"):
            count = len(self.values)
            return float(np.std(self.values, ddof=1)) / math.sqrt(count) if count > 1 else math.nan

    @property
    def holds(self) -> bool:
        return self.mean < self.limit

    @property
    def distance(self) -> float:
        """Standard errors from the mean to the limit, negative if the mean is above it."""
        if math.isfinite(self.mean) and self.error:
            return (self.limit - self.mean) / self.error
        return math.inf if self.holds else -math.inf

    def __str__(self) -> str:
        limit = "" if self.limit == 1 else f", limit {self.limit:g}"
        count = int((np.asarray(self.values) < self.limit).sum())
        seeds = f"{count} of {len(self.values)} seeds{limit}"
        return f"{self.what}: {with_error(self.mean, self.error)} ({seeds})"


class Claim:
    """A claim that holds if all its comparisons hold in the mean over the seeds.

    Args:
        text: The claim, with its criterion if that is not obvious.
        comparisons: What decides.
    """

    def __init__(self, text: str, *comparisons: Comparison) -> None:
        self.text, self.comparisons = text, comparisons


@dataclass(frozen=True, slots=True)
class Verdict:
    """Whether a claim holds.

    Args:
        claim: The claim.
        earlier: Whether it held after fewer rounds, by their number.
    """

    claim: Claim
    earlier: dict[int, bool]

    @property
    def holds(self) -> bool:
        return all(comparison.holds for comparison in self.claim.comparisons)

    @property
    def is_clear(self) -> bool:
        """Whether more seeds would hardly change it: two standard errors from each limit."""
        distance = min(comparison.distance for comparison in self.claim.comparisons)
        return abs(distance) > 2

    @property
    def measured(self) -> str:
        """All comparisons if they are few, else those that decide."""
        shown, more = self.claim.comparisons, ""
        if len(shown) > _MAX_SHOWN:
            failing = [comparison for comparison in shown if not comparison.holds]
            closest = min(shown, key=lambda comparison: comparison.limit - comparison.mean)
            which = "those that fail" if failing else "the one closest to failing"
            more = f" ({which}, of {len(shown)} comparisons)"
            shown = tuple(failing or [closest])
        return "; ".join(map(str, shown)) + more

    @property
    def reasons(self) -> list[str]:
        """The explanations of what does not hold."""
        comparisons = self.claim.comparisons
        return list(dict.fromkeys(c.reason for c in comparisons if not c.holds and c.reason))

    def to_json(self) -> dict[str, Any]:
        """Its entry in `claims` of results.json."""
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


def judge(results: Results) -> list[Verdict]:
    """Judge the claims of the study; empty if it has none."""
    study = results.study
    if study.claims is None:
        return []
    function = loaded_function(study.claims)
    rounds = [number for number in study.claims_after if number < results.rounds]
    earlier = [_claims(function, results.until(number)) for number in rounds]
    return [
        Verdict(
            claim,
            {
                number: Verdict(claims[index], {}).holds
                for number, claims in zip(rounds, earlier, strict=True)
            },
        )
        for index, claim in enumerate(_claims(function, results))
    ]


def _claims(function: Callable[[Results], Iterable[Claim]], results: Results) -> Sequence[Claim]:
    try:
        with (
            error_context(f"{results.study.claims}:"),
            np.errstate(all="ignore"),  # a run that diverged has an infinite loss
        ):
            return list(function(results))
    except ConfigError:
        raise
    except Exception as error:
        raise ConfigError(f"{results.study.claims} failed: {describe_exception(error)}") from error
