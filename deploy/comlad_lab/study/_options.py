"""The `[table]`, `[tune]` and `[search]` tables of a study file."""

from dataclasses import dataclass
from typing import Literal

from comlad.config import NonNegativeInt, PositiveInt, Validated, is_reference, require
from comlad.errors import ConfigError

Axis = Literal["rounds", "bytes", "traffic", "seconds"]
Best = Literal["largest", "smallest"]


@dataclass(frozen=True, slots=True)
class TableOptions:
    """A `[table]` of a study file; docs/guides/studies.md describes its keys."""

    value: str | tuple[str, ...] | None = None  # default: `StudyResults.default_metric`
    title: str = ""
    rows: str | None = None
    columns: str | None = None
    worst: str | None = None
    mean: str | None = None
    at: Axis | None = None
    target: float | Literal["common"] | None = None
    relative_to: str | None = None
    last: float = 0.0
    best: Best | None = None  # default: "largest" for accuracy, F1, AUC, R² and saving
    form: Literal["table", "heat map", "points"] | None = None  # default: a table and a heat map
    error: Literal["standard error", "standard deviation"] = "standard error"
    percent: bool = False  # with several values, only for accuracies and the attack success rate
    digits: int | None = None  # decimals (default: chosen from the errors)

    def __post_init__(self) -> None:
        if self.digits is not None:
            require(0 <= self.digits <= 15, "digits", self.digits, "must be between 0 and 15")
        require(0 <= self.last < 1, "last", self.last, "must be at least 0 and less than 1")
        if self.relative_to is not None:
            is_number = isinstance(self.target, float)
            require(is_number, "target", self.target, "must be a number if relative_to is set")

        if isinstance(self.value, tuple) and self.columns:
            message = "columns cannot be set if value is a list: each value gets its own column"
            raise ConfigError(message, key="columns", code="conflict")

        compares_at_last_round = self.target is None and self.at in (None, "rounds")
        if self.last > 0 and not compares_at_last_round:
            message = 'last cannot be combined with target, and requires at = "rounds"'
            raise ConfigError(message, key="last", code="conflict")

        values = self.value if isinstance(self.value, tuple) else [self.value]
        needs_curve = self.last > 0 or self.at is not None
        if needs_curve and any(is_reference(value) for value in values):
            message = "value cannot be a function if `at` or `last` is set; use a metric"
            raise ConfigError(message, key="value", code="conflict")

    @property
    def axes(self) -> list[str]:
        """The axes of the study that the table names."""
        return [axis for axis in (self.rows, self.columns, self.worst, self.mean) if axis]


@dataclass(frozen=True, slots=True)
class Tuning:
    """The `[tune]` table: report each method with its best label on one axis."""

    axis: str
    by: str | None = None  # a metric or "./FILE.py:FUNCTION" (default: the first table's value)
    best: Best | None = None
    # Axes whose labels share one choice (default: attacks, and the first table's worst or mean).
    worst: str | tuple[str, ...] | None = None
    seeds: int | tuple[int, ...] | None = None  # default: as many new seeds as the study has

    @property
    def worst_axes(self) -> list[str]:
        return [self.worst] if isinstance(self.worst, str) else list(self.worst or ())


@dataclass(frozen=True, slots=True)
class Search(Validated):
    """The `[search]` table: report each method under the strongest attack that a search finds."""

    budget: NonNegativeInt = 24  # attacks per method, in addition to those with default parameters
    seeds: PositiveInt = 3  # separate seeds on which the strongest attacks are compared
    by: str | None = None  # the value that attacks try to make worse, as in `Tuning`
    best: Best | None = None
