"""The keys of [table], `tune` and `search` in a study file."""

from dataclasses import dataclass
from typing import Literal

from comlad.config import is_reference, require

Axis = Literal["rounds", "bytes", "seconds"]


@dataclass(frozen=True, slots=True)
class TableOptions:
    """A [table] of a study file.

    Args:
        value: What the cells show: "accuracy", "loss" or another column of results.csv, or a
            function of a run, "./FILE.py:FUNCTION". A list gives a column to each, but to
            the accuracy only if there is one (default: the accuracy or, if there is none, the
            loss).
        title: Its title (default: what the cells are).
        rows: The axis down (default: the first).
        columns: The axis across (default: the second).
        worst: An axis of which each cell shows the worst value, as papers do for attacks.
        mean: An axis of which each cell shows the mean.
        at: What all runs have in common where they are compared: "rounds", "bytes" of the uplink,
            or "seconds".
        target: Show the bytes (or rounds or seconds, as `at` says) until this value is reached;
            "common": the best value that all runs reach.
        last: The last part of the rounds over which the value is averaged, such as 0.2.
        best: Whether the "largest" or the "smallest" value is the best, which also tells from
            where a target is reached (default: the largest accuracy, the smallest value of any
            other kind).
        form: "table" or "heat map" (default: both if there is an axis across); "points": the table
            and a figure of the means with their errors, in place of the curves.
        error: The number after ±: the "standard error" of the mean, or the "standard deviation"
            of the seeds.
        percent: Whether the value is shown in percent; of several values only the accuracy.
        digits: Digits after the point (default: three of an accuracy, one of percent, else as
            many as the errors of a column need).
    """

    value: str | tuple[str, ...] | None = None
    title: str = ""
    rows: str | None = None
    columns: str | None = None
    worst: str | None = None
    mean: str | None = None
    at: Axis | None = None
    target: float | Literal["common"] | None = None
    last: float = 0.0
    best: Literal["largest", "smallest"] | None = None
    form: Literal["table", "heat map", "points"] | None = None
    error: Literal["standard error", "standard deviation"] = "standard error"
    percent: bool = False
    digits: int | None = None

    def __post_init__(self) -> None:
        require(0 <= (self.digits or 0) <= 15, "digits", self.digits, "must be from 0 to 15")
        require(0 <= self.last < 1, "last", self.last, "must be from 0 to less than 1")
        requirement = "must be left out with `last` or a target"
        is_list = isinstance(self.value, tuple)
        across = "must be left out if value is a list"
        require(not (is_list and self.columns), "columns", self.columns, across)
        both = self.last > 0 and (self.target is not None or self.at not in (None, "rounds"))
        require(not both, "at", self.at, requirement)
        if self.last > 0 or self.at is not None:
            values = self.value if isinstance(self.value, tuple) else [self.value]
            requirement = "must be a metric with `at` or `last`; a function gets the whole run"
            for value in values:
                require(not is_reference(value), "value", value, requirement)

    @property
    def axes(self) -> list[str]:
        """The axes that it names."""
        return [axis for axis in (self.rows, self.columns, self.worst, self.mean) if axis]


@dataclass(frozen=True, slots=True)
class Tuning:
    """The key `tune` of a study file: each method is shown with its best value on one axis.

    Args:
        axis: The axis with the values to choose from, such as learning rates.
        by: The value that decides: a metric at the end of a run, or a function of a run,
            "./FILE.py:FUNCTION" (default: the first value of the first table, as it is shown).
        best: Whether its "largest" or its "smallest" value is chosen (default: as in a table).
        worst: The axes whose labels share one choice, which is judged by the worst of them; []: a
            choice for each variant (default: the axes that vary the attack, since a server does
            not know it, and the `worst` or `mean` axis of the first table).
        seeds: The seeds for the choice, or their number (default: as many as the study has,
            others than its own).
    """

    axis: str
    by: str | None = None
    best: Literal["largest", "smallest"] | None = None
    worst: str | tuple[str, ...] | None = None
    seeds: int | tuple[int, ...] | None = None

    @property
    def worst_axes(self) -> list[str]:
        """The axes that `worst` names."""
        return [self.worst] if isinstance(self.worst, str) else list(self.worst or ())


@dataclass(frozen=True, slots=True)
class Search:
    """The key `search` of a study file: each method is shown under the strongest attack found.

    Args:
        budget: The number of attacks tried on each method, besides all with default parameters.
        seeds: The number of seeds on which the strongest are compared, others than the study's.
        by: The value that attacks make worse: a metric at the end of a run, or a function of a run,
            "./FILE.py:FUNCTION" (default: the first value of the first table, with its `last`).
        best: Whether its "largest" or its "smallest" value is the best for the server (default: as
            in a table).
    """

    budget: int = 24
    seeds: int = 3
    by: str | None = None
    best: Literal["largest", "smallest"] | None = None

    def __post_init__(self) -> None:
        require(self.budget >= 0, "budget", self.budget, "must be at least 0 attacks")
        require(self.seeds >= 1, "seeds", self.seeds, "must be at least 1")
