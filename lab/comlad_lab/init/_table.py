"""Propose the features, the model and the learning rate for a table.

The table is never changed. Every decision goes into the experiment, where the user can edit it.
"""

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import isfinite
from pathlib import Path
from statistics import median_low

import numpy as np

from comlad.errors import ConfigError, Notice, join_names
from comlad.problems.datasets import (
    INDEX_HEADERS,
    MISSING_VALUES,
    Encoding,
    InputFeature,
    Samples,
    Scales,
    Table,
    class_warnings,
    data_error,
    is_number,
    normalized_label,
    open_table,
    read_samples,
)
from comlad.system.paths import shell_command

_LABEL_NAMES = ("label", "target", "class", "y")
# Matches "id", "customer_id" and "PassengerId", but not "paid" or "PAID".
_ID_NAME = re.compile(r"(?i:(?:^|[\W_])id)$|[a-z](?:Id|ID)$")
_MAX_CATEGORIES = 50
# A column of numbers may have this many different texts, such as "unknown".
_MAX_PLACEHOLDERS = 3
# An integer label with more distinct values than this is a quantity.
_MAX_INTEGER_CLASSES = 20
# With fewer rows, distinct or sorted values could be a coincidence.
_MIN_ROWS_FOR_IDS = 20

# The number of times that each value occurs in a column, in the order of the first occurrences.
Cells = Counter[str]


@dataclass(frozen=True, slots=True)
class ColumnPlan:
    """The use of one column.

    Attributes:
        name: The name of the column.
        features: Its entries in [problem] columns; empty if it is left out.
        note: A phrase such as "is one-hot encoded"; empty if the column is used as it is.
    """

    name: str
    features: Sequence[str] = ()
    note: str = ""


@dataclass(frozen=True, slots=True)
class TablePlan:
    """The settings for a table. `classes` is the number of classes, or None in a regression."""

    label: str
    classes: int | None
    columns: Sequence[ColumnPlan]
    learning_rate: float
    warnings: Sequence[Notice] = ()

    @property
    def kind(self) -> str:
        return "ridge-regression" if self.classes is None else "softmax-regression"

    @property
    def task(self) -> str:
        return "a number" if self.classes is None else f"{self.classes} classes"

    @property
    def lists_columns(self) -> bool:
        return any(column.note for column in self.columns)


def plan_table(path: Path, label: str | None) -> TablePlan:
    """Inspect a table; raises ConfigError if no experiment could train on it."""
    source = str(path)
    if not path.is_file():
        raise data_error(source, "the file does not exist", "unreadable")
    table = open_table(source)
    label = _label_column(table, label)

    cells_by_column = _count_cells(table)
    columns = [
        _plan_column(name, cells) for name, cells in cells_by_column.items() if name != label
    ]
    features = [feature for column in columns for feature in column.features]
    if not features:
        reasons = "".join(f"\n  - {column.name!r} {column.note}" for column in columns)
        problem = "the model needs a column of numbers or categories, but none is left"
        raise data_error(source, f"{problem}:{reasons}", "missing")

    samples = read_samples(source, label, columns=features)
    classes = _count_classes(source, label, samples)
    names = np.unique(samples.labels).astype(str).tolist() if classes else []
    encoding = Encoding(label, shape=(len(features),), classes=tuple(names))
    return TablePlan(
        label=label,
        classes=classes,
        columns=columns,
        learning_rate=_learning_rate(samples, is_regression=classes is None),
        warnings=class_warnings(encoding),
    )


def _label_column(table: Table, label: str | None) -> str:
    """The column that the user has named, or else the only one with a conventional name."""
    if label is None:
        candidates = [name for name in table.header if name.lower() in _LABEL_NAMES]
        problem = "it is not clear which column to predict"
    else:
        candidates = [label] if label in table.header else []
        problem = f"no column is named {label!r}"
    if len(candidates) == 1:
        return candidates[0]

    if all(is_number(name) for name in table.header[:-1]):
        problem += "; if the first line is a sample, add a line of column names above it"
    example = shell_command("comlad", "init", table.source, "--label", table.header[-1])
    choices = join_names([name for name in table.header if name], max_count=100)
    message = f"{table.source}: {problem}; choose from {choices}, as in:\n  {example}"
    raise ConfigError(message, key="--label", code="missing")


def _count_cells(table: Table) -> Mapping[str, Cells]:
    cells_by_column = {name: Cells() for name in table.header}
    for block in table.blocks():
        for name, cells in cells_by_column.items():
            cells.update(block.texts(name))
    return cells_by_column


def _plan_column(name: str, cells: Cells) -> ColumnPlan:
    present = Cells({cell: count for cell, count in cells.items() if cell not in MISSING_VALUES})
    if name in INDEX_HEADERS:
        return _left_out(name, "it is the index of the rows")
    if not present:
        return _left_out(name, "it is empty")

    as_number = InputFeature(name)
    numbers = {}
    for cell in present:
        number = as_number.value(cell)
        if number is not None and isfinite(number):
            numbers[cell] = number

    if _ID_NAME.search(name):
        return _plan_categories(name, present, otherwise="it looks like an ID")
    texts = [cell for cell in present if cell not in numbers]
    if texts and not _are_placeholders(texts, distinct_numbers=len(numbers)):
        reason = f"it has {len(present):,} different values, such as {texts[0][:30]!r}"
        return _plan_categories(name, present, otherwise=f"{reason}; to use it, make it numeric")
    if len(present) == cells.total() and _are_row_numbers(list(numbers.values())):
        return _left_out(name, "it looks like an ID")

    values = [numbers[cell] for cell in present.elements() if cell in numbers]
    return _plan_numbers(name, values, placeholders=texts, rows=cells.total())


def _are_placeholders(texts: Sequence[str], distinct_numbers: int) -> bool:
    are_words = all(not is_number(text) and "\n" not in text for text in texts)  # unlike "inf"
    are_few = len(texts) <= _MAX_PLACEHOLDERS
    is_numeric_column = distinct_numbers > _MAX_PLACEHOLDERS
    return are_words and are_few and is_numeric_column


def _plan_numbers(
    name: str, numbers: Sequence[float], *, placeholders: Sequence[str], rows: int
) -> ColumnPlan:
    if len(numbers) == rows:
        return ColumnPlan(name, [name])
    features = [InputFeature(name, fill=median_low(numbers))]
    features += [InputFeature(name, category=text) for text in placeholders]
    note = f"has no number in {rows - len(numbers):,} of {rows:,} rows, which get the median"
    return ColumnPlan(name, [feature.name for feature in features], note)


def _plan_categories(name: str, cells: Cells, *, otherwise: str) -> ColumnPlan:
    """One-hot encode a column, or leave it out if its values hardly repeat."""
    categories = sorted({normalized_label(cell) for cell in cells})
    is_prose = any("\n" in category for category in categories)
    if is_prose or len(categories) > min(_MAX_CATEGORIES, cells.total() / 2):
        return _left_out(name, otherwise)
    features = [InputFeature(name, category=category).name for category in categories]
    return ColumnPlan(name, features, "is one-hot encoded")


def _left_out(name: str, reason: str) -> ColumnPlan:
    return ColumnPlan(name, note=f"is left out, because {reason}")


def _are_row_numbers(numbers: list[float]) -> bool:
    """Return True if distinct numbers are integers that are sorted, or that have no gaps."""
    if len(numbers) < _MIN_ROWS_FOR_IDS or not all(number.is_integer() for number in numbers):
        return False
    ascending = sorted(numbers)
    has_no_gaps = ascending[-1] - ascending[0] == len(numbers) - 1
    return has_no_gaps or numbers in (ascending, ascending[::-1])


def _count_classes(source: str, label: str, samples: Samples) -> int | None:
    """The number of classes, or None if the labels are quantities."""
    distinct = np.unique(samples.labels)
    if len(distinct) == 1:
        problem = f"column {label!r} has only one value; choose a different --label"
        raise data_error(source, problem)

    labels_repeat = len(distinct) <= len(samples.labels) / 2
    is_text = distinct.dtype.kind == "U"
    if not is_text:
        if not labels_repeat or len(distinct) > _MAX_INTEGER_CLASSES:
            return None
        has_fractions = (distinct % 1).any()
        return None if has_fractions else len(distinct)
    if not labels_repeat:
        problem = f"column {label!r} has {len(distinct):,} different values, and some are text"
        raise data_error(source, f"{problem}; make them all numbers, or choose a different --label")
    return len(distinct)


def _learning_rate(samples: Samples, *, is_regression: bool) -> float:
    """A rate that is well below the stability limit of gradient descent, 2 / curvature."""
    features = Scales.of(samples.features).standardized(samples.features)
    largest_variance = float(np.linalg.norm(features, ord=2)) ** 2 / len(features)
    curvature = max(largest_variance, 1)  # the constant feature of the bias has the value 1
    if not is_regression:
        curvature /= 2  # the cross-entropy has at most half the curvature of the squared error
    return float(f"{0.5 / curvature:.1g}")
