"""The `[table]` and `[tune]` tables of a study file."""

from dataclasses import dataclass
from typing import Literal

from comlad.config.checks import require
from comlad.errors import ConfigError
from comlad.plugins.files import is_reference

# The units in which the progress of a run can be measured. "bytes" counts only the uplink, and
# "traffic" counts both directions and the setup.
Axis = Literal["rounds", "bytes", "traffic", "seconds"]
Best = Literal["largest", "smallest"]


@dataclass(frozen=True, slots=True)
class TableOptions:
    """A `[table]` of a study file. docs/guides/studies.md has examples.

    Args:
        value: The metric, total or "./FILE.py:FUNCTION" to show. A list gives one column per value
            (default: `StudyResults.default_metric`).
        title: The heading of the table.
        rows: The axis whose labels are the rows.
        columns: The axis whose labels are the columns.
        worst: Each cell shows the worst result over the labels of this axis.
        mean: Each cell shows the mean over the labels of this axis.
        at: Runs are compared after the same progress in this unit (default: each at its own end).
            With a target, this is the unit of the cells (default: bytes).
        target: If set, cells show the progress that a run needs to reach this value of the metric
            and keep it. "common" selects the worst value in the last tenth of any trained run.
        relative_to: The label of a baseline. `target` is then added to the baseline's final value.
        last: If positive, the metric is averaged over this final fraction of the rounds.
        best: Which value is best (default: "largest" for accuracy, F1, AUC, R² and savings).
        form: How the report shows the cells (default: as a table and a heat map).
        error: The statistic over the seeds that follows "±".
        percent: Whether to show percentages. With several values, this applies only to accuracies
            and to the attack success rate.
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
        if self.digits is not None:
            require(0 <= self.digits <= 15, "digits", self.digits, "must be between 0 and 15")
        require(0 <= self.last < 1, "last", self.last, "must be at least 0 and less than 1")
        if self.relative_to is not None:
            is_number = isinstance(self.target, float)
            require(is_number, "target", self.target, "must be a number if relative_to is set")

        if isinstance(self.value, tuple) and self.columns:
            message = "columns cannot be set if value is a list: each value gets its own column"
            raise ConfigError(message, key="columns", code="conflict")

        if self.last > 0 and (self.target is not None or self.at is not None):
            message = "last refers to the end of each run; remove the keys target and at"
            raise ConfigError(message, key="last", code="conflict")

        needs_curve = self.last > 0 or self.at is not None
        if needs_curve and any(is_reference(value) for value in self.values):
            message = "value cannot be a function if `at` or `last` is set; use a metric"
            raise ConfigError(message, key="value", code="conflict")

    @property
    def values(self) -> tuple[str, ...]:
        """The entries of `value`; empty if the table shows the default metric."""
        if isinstance(self.value, str):
            return (self.value,)
        return self.value or ()

    @property
    def axes(self) -> list[str]:
        """The axes of the study that the table names."""
        return [axis for axis in (self.rows, self.columns, self.worst, self.mean) if axis]


@dataclass(frozen=True, slots=True)
class Tuning:
    """The `[tune]` table, which reports each method with its best label on one axis.

    Args:
        axis: The axis to choose a label from, such as one of learning rates.
        by: The metric or "./FILE.py:FUNCTION" to optimize (default: the first table's value).
        best: Whether the largest or the smallest value is best.
        worst: The axes whose labels all share one choice, which is made for their worst case. By
            default, the axes that vary the attack and the first table's `worst` and `mean` axes
            share a choice.
        seeds: The seeds for tuning, or their number (default: as many as the study has). Unless
            they are listed, they differ from the study's seeds.
    """

    axis: str
    by: str | None = None
    best: Best | None = None
    worst: str | tuple[str, ...] | None = None
    seeds: int | tuple[int, ...] | None = None

    @property
    def worst_axes(self) -> list[str]:
        return [self.worst] if isinstance(self.worst, str) else list(self.worst or ())
