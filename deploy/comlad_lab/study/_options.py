"""The `[table]`, `[tune]` and `[search]` tables of a study file."""

from dataclasses import dataclass
from typing import Literal

from comlad.config import NonNegativeInt, PositiveInt, Validated, is_reference, require
from comlad.errors import ConfigError

Axis = Literal["rounds", "bytes", "traffic", "seconds"]
Best = Literal["largest", "smallest"]


@dataclass(frozen=True, slots=True)
class TableOptions:
    """A `[table]` of a study file; docs/guides/studies.md describes its keys.

    Args:
        value: By default the accuracy or the loss, and a second table for attack_success_rate.
        best: By default "largest" for accuracy, R² and saving.
        form: By default a table, plus a heat map if there is a column axis.
        percent: With several values, this applies only to accuracies and the attack success rate.
        digits: The number of decimals (default: chosen from the errors).
    """

    value: str | tuple[str, ...] | None = None
    title: str = ""
    rows: str | None = None
    columns: str | None = None
    worst: str | None = None
    mean: str | None = None
    at: Axis | None = None
    target: float | Literal["common"] | None = None
    relative_to: str | None = None
    last: float = 0.0
    best: Best | None = None
    form: Literal["table", "heat map", "points"] | None = None
    error: Literal["standard error", "standard deviation"] = "standard error"
    percent: bool = False
    digits: int | None = None

    def __post_init__(self) -> None:
        require(0 <= (self.digits or 0) <= 15, "digits", self.digits, "must be between 0 and 15")
        require(0 <= self.last < 1, "last", self.last, "must be at least 0 and less than 1")
        is_valid = self.relative_to is None or isinstance(self.target, float)
        require(is_valid, "target", self.target, "must be a number if relative_to is set")
        if isinstance(self.value, tuple) and self.columns:
            message = "columns cannot be set if value is a list: each value gets its own column"
            raise ConfigError(message, key="columns", code="conflict")
        if self.last > 0 and (self.target is not None or self.at not in (None, "rounds")):
            message = 'last cannot be combined with target, and requires at = "rounds"'
            raise ConfigError(message, key="last", code="conflict")
        values = self.value if isinstance(self.value, tuple) else [self.value]
        if (self.last > 0 or self.at is not None) and any(map(is_reference, values)):
            message = "value cannot be a function if `at` or `last` is set; use a metric"
            raise ConfigError(message, key="value", code="conflict")

    @property
    def axes(self) -> list[str]:
        return [axis for axis in (self.rows, self.columns, self.worst, self.mean) if axis]


@dataclass(frozen=True, slots=True)
class Tuning:
    """The `[tune]` table: report each method with its best label on one axis.

    Args:
        by: The objective: a final metric, or a function of a run as "./FILE.py:FUNCTION"
            (default: the first value of the first table).
        worst: Axes whose labels share one choice, scored by the worst label (default: the attack
            axes, and the first table's `worst` or `mean` axis).
        seeds: The tuning seeds or their number (default: as many new seeds as the study has).
    """

    axis: str
    by: str | None = None
    best: Best | None = None
    worst: str | tuple[str, ...] | None = None
    seeds: int | tuple[int, ...] | None = None

    @property
    def worst_axes(self) -> list[str]:
        return [self.worst] if isinstance(self.worst, str) else list(self.worst or ())


@dataclass(frozen=True, slots=True)
class Search(Validated):
    """The `[search]` table: report each method under the strongest attack that a search finds.

    Args:
        budget: Attacks to try per method, in addition to every attack with default parameters.
        seeds: The number of separate seeds on which the strongest attacks are compared.
        by: The value that attacks try to make worse, as in `Tuning`.
    """

    budget: NonNegativeInt = 24
    seeds: PositiveInt = 3
    by: str | None = None
    best: Best | None = None
