"""The cells of a results table: means over seeds, their errors, formats, and the best ones."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import product

import numpy as np
from numpy.typing import NDArray

from comlad.config import require
from comlad.runs import BYTE_UNITS, SITE_PREFIX
from comlad_lab.study._grid import StudyResults
from comlad_lab.study._options import Axis, TableOptions
from comlad_lab.study._run_result import RunResult, measure

# Significance level of the paired t-test between two cells.
_SIGNIFICANCE = 0.05
# With fewer seeds, the test cannot distinguish even accuracies of 0.5 and 0.8.
TESTED_SEEDS = 5
ACCURACIES = ("accuracy", "balanced_accuracy")
SCORES = (*ACCURACIES, "f1", "auc", "r2")  # the built-in metrics whose best value is 1
# A column's smallest mean gets 3 to 5 significant digits, or 4 if there is only one seed.
_FEWEST = 3
_MOST = 5
_WITHOUT_ERROR = 4


@dataclass(frozen=True, slots=True)
class Cell:
    """The result of one variant, or the worst or mean result of several variants."""

    values: NDArray[np.float64]  # one per seed; NaN if the run failed
    is_best: bool = False
    is_within_noise: bool = False  # not the best, but not significantly worse either
    worst: str = ""  # the label of the worst variant, if there are several
    failure: str | None = None

    @property
    def mean(self) -> float:
        return float(self.values.mean())

    @property
    def deviation(self) -> float:
        """The standard deviation over seeds; NaN for a single seed."""
        with np.errstate(over="ignore", invalid="ignore"):
            return float(self.values.std(ddof=1)) if len(self.values) > 1 else math.nan

    @property
    def error(self) -> float:
        """The standard error of the mean; NaN for a single seed."""
        return self.deviation / math.sqrt(len(self.values))


@dataclass(frozen=True, slots=True)
class NumberFormat:
    """The format of a mean and its error; both are multiplied by `scale` (100 for percent)."""

    decimals: int
    scale: float = 1.0
    unit: str = ""
    has_exponent: bool = False

    def __call__(self, mean: float, error: float = math.nan) -> str:
        """Format "mean ± error"; omit a non-finite error, and show a non-finite mean as a dash."""
        if not math.isfinite(mean):
            return "–"
        numbers = [self.scale * x for x in (mean, error) if math.isfinite(x)]
        exponent = _exponent(max(map(abs, numbers))) if self.has_exponent else 0
        text = " ± ".join(f"{x / 10.0**exponent:.{self.decimals}f}" for x in numbers)
        if self.has_exponent:
            text = f"({text})e{exponent}" if len(numbers) > 1 else f"{text}e{exponent}"
        return text + self.unit


def with_error(mean: float, error: float) -> str:
    """Format a mean to two significant digits of its error, such as "0.742 ± 0.022"."""
    if not (math.isfinite(mean) and math.isfinite(error)):
        return f"{mean:.4g}" if math.isfinite(mean) else "not finite"
    exponent = _exponent(max(abs(mean), error))
    has_exponent = not -4 < exponent < 5
    decimals = 1 - _exponent(error / 10.0**exponent if has_exponent else error) if error else 3
    return NumberFormat(min(max(decimals, 0), 9), has_exponent=has_exponent)(mean, error)


class Cells:
    """The cells of one `[table]` of a study."""

    def __init__(self, results: StudyResults, options: TableOptions) -> None:
        self.results = results
        self.options = options
        values = options.value or results.default_metric
        self.values = [values] if isinstance(values, str) else list(values)
        if len(self.values) > 1 and results.metrics and "accuracy" not in results.metrics:
            self.values = [value for value in self.values if value != "accuracy"]
        for value in self.values:
            results.check_value("[table] value", value)
        if options.target is not None:
            first = self.values[0]
            known = not results.metrics or first in results.metrics
            hint = "target applies only to metrics"
            require(known, "[table] value", first, "must be a metric", hint, code="conflict")
        self.at: Axis = options.at or ("rounds" if options.target is None else "bytes")
        # Runs are compared at the last round, byte count or time that all of them reach.
        in_rounds = self.at == "rounds"
        ends = (run.axis(self.at)[-1] - run.added_rounds * in_rounds for run in results.finished)
        self.limit = min(ends, default=0.0)
        self.target = self._common_target() if options.target == "common" else options.target
        self.rows, self.across = self._axes()
        axes = results.study.axes
        self.columns = self.values if self.across is None else list(axes[self.across])
        self.table = {
            row: {column: self._cell(row, column) for column in self.columns}
            for row in product(*(axes[axis] for axis in self.rows))
        }
        for column in self.columns:
            self._mark_best(column)

    def _common_target(self) -> float:
        """The best value that all runs reach, ignoring runs that never improve."""
        curves = (run.metrics.get(self.values[0], ()) for run in self.results.finished)
        # Site metrics have no value before the first round.
        values = [own for curve in curves if (own := [x for x in curve if not math.isnan(x)])]
        if self._prefers_large(self.values[0]):
            return min((max(own) for own in values if max(own) > own[0]), default=math.nan)
        return max((min(own) for own in values if min(own) < own[0]), default=math.nan)

    def _is_targeted(self, value: str) -> bool:
        """Return True if a value's cells show the cost of reaching the target."""
        is_metric = value in self.results.metrics or not self.results.metrics
        return self.target is not None and is_metric

    def value_of(self, column: str) -> str:
        return column if self.across is None else self.values[0]

    def error(self, cell: Cell) -> float:
        return cell.deviation if self.options.error == "standard deviation" else cell.error

    def format(self, column: str, numbers: Sequence[tuple[float, float]] = ()) -> NumberFormat:
        """A common precision and unit for (mean, error) pairs, by default those of the column."""
        own = (row[column] for row in self.table.values())
        numbers = numbers or [(cell.mean, self.error(cell)) for cell in own]
        numbers = [(abs(mean), error) for mean, error in numbers if math.isfinite(mean) and mean]
        is_targeted = self._is_targeted(value := self.value_of(column))
        if value == "uplink_bytes" or (self.at in ("bytes", "traffic") and is_targeted):
            smallest = min((mean for mean, _ in numbers), default=1.0)
            unit = [name for name, size in BYTE_UNITS.items() if size <= max(smallest, 1)][-1]
            decimals = 0 if unit == "B" else max(2 - _exponent(smallest / BYTE_UNITS[unit]), 0)
            found = NumberFormat(decimals, 1 / BYTE_UNITS[unit], f" {unit}")
        elif self.is_percent(value):
            found = NumberFormat(1, scale=100)
        elif value in ACCURACIES and self.target is None:
            found = NumberFormat(3)
        else:
            found = _fitted(numbers)
        digits = self.options.digits
        return found if digits is None else replace(found, decimals=digits)

    def is_percent(self, value: str) -> bool:
        is_fraction = len(self.values) == 1 or value.removeprefix(SITE_PREFIX) in ACCURACIES
        is_fraction |= value == "attack_success_rate"
        return self.options.percent and is_fraction and self.target is None

    def largest_is_best(self, column: str) -> bool:
        value = self.value_of(column)
        return not self._is_targeted(value) and self._prefers_large(value)

    def _prefers_large(self, value: str) -> bool:
        if self.options.best is not None:
            return self.options.best == "largest"
        return value.removeprefix(SITE_PREFIX) in (*SCORES, "saving")

    def _axes(self) -> tuple[list[str], str | None]:
        """The row axes and the column axis; the latter is None if each column shows a value."""
        options = self.options
        axes = [a for a in self.results.study.axes if a not in (options.worst, options.mean)]
        across = options.columns
        if across is None and len(self.values) == 1 and len(axes) > 1:
            others = [axis for axis in axes if axis != options.rows]
            across = others[0 if options.rows else 1]
        return [axis for axis in axes if axis != across], across

    def _cell(self, row: tuple[str, ...], column: str) -> Cell:
        """The mean per seed over the variants of a cell, for the worst label of `worst`."""
        results = self.results
        value = self.value_of(column)
        options = self.options
        wanted = dict(zip(self.rows, row, strict=True)) | {self.across or "": column}
        by_worst: dict[str, list[tuple[str, ...]]] = {}
        for variant in results.runs:
            labels = dict(zip(results.study.axes, variant, strict=True))
            if all(wanted.get(axis, label) == label for axis, label in labels.items()):
                by_worst.setdefault(labels.get(options.worst or "", ""), []).append(variant)
        cells = []
        for label, variants in by_worst.items():
            values = np.mean([self._measure_seeds(variant, value) for variant in variants], axis=0)
            failures = (run.failure for variant in variants for run in results.runs[variant])
            cells.append(Cell(values, worst=label, failure=next(filter(None, failures), None)))
        sign = -1 if self.largest_is_best(column) else 1
        # A failed variant counts as the worst.
        return max(cells, key=lambda cell: math.inf if math.isnan(cell.mean) else sign * cell.mean)

    def _measure_seeds(self, variant: tuple[str, ...], value: str) -> list[float]:
        runs = self.results.runs[variant]
        reference = self.options.relative_to
        if reference is None or value not in self.results.metrics:
            return [self.measure(run, value) for run in runs]
        # The target is relative to the last fifth of the run with the reference label.
        pairs = zip(variant, self.results.study.axes.values(), strict=True)
        bases = self.results.runs[tuple(reference if reference in axis else x for x, axis in pairs)]
        offsets = (measure(lambda run: run.values(value, 0.8).mean(), base) for base in bases)
        return [self.measure(run, value, x) for run, x in zip(runs, offsets, strict=True)]

    def measure(self, run: RunResult, value: str, target_offset: float = 0.0) -> float:
        """A value of one run, as the table shows it; NaN if the run failed."""
        options = self.options
        if run.failure is not None:
            return math.nan
        if value not in run.metrics:
            # Bytes and seconds accumulate over the rounds, so they are compared like a metric.
            grows = value in ("uplink_bytes", "seconds")
            return run.value(value, self.at, self.limit) if grows else measure(value, run)
        if self.target is not None:
            target = self.target + target_offset
            return run.reached(value, target, self.at, self._prefers_large(value))
        if options.last:
            return float(run.values(value, 1 - options.last).mean())
        return run.value(value, self.at, self.limit)

    def _mark_best(self, column: str) -> None:
        finished = [row for row in self.table.values() if math.isfinite(row[column].mean)]
        means = [row[column].mean for row in self.table.values()]
        if not finished or np.allclose(means, means[0], rtol=1e-9, atol=0):  # all are tied
            return
        choose = max if self.largest_is_best(column) else min
        best = choose((row[column] for row in finished), key=lambda cell: cell.mean)
        for row in finished:
            if math.isclose((cell := row[column]).mean, best.mean):
                row[column] = replace(cell, is_best=True)
            elif len(cell.values) >= TESTED_SEEDS and not differ(cell, best):
                row[column] = replace(cell, is_within_noise=True)


def differ(a: Cell, b: Cell) -> bool:
    """Return True if a paired t-test over the seeds finds a significant difference."""
    differences = a.values - b.values
    scale = max(np.abs(a.values).max(), np.abs(b.values).max())
    if np.ptp(differences) <= 1e-9 * scale:  # the t-test is undefined without variance
        return not math.isclose(a.mean, b.mean)
    from scipy.stats import ttest_1samp  # the import takes half a second

    return bool(ttest_1samp(differences, 0).pvalue < _SIGNIFICANCE)


def _fitted(numbers: Sequence[tuple[float, float]]) -> NumberFormat:
    """A format with enough digits to show the first significant digit of each error."""
    if all(mean % 1 == 0 and mean < 1e9 and not error > 0 for mean, error in numbers):
        return NumberFormat(0)
    exponents = [_exponent(mean) for mean, _ in numbers]
    low = min(exponents)
    high = max(exponents)
    has_exponent = low < -3 or high > 4 or high - low > 3
    needed = [
        1 + (_exponent(mean) if has_exponent else low) - _exponent(error)
        for mean, error in numbers
        if 1e-9 * mean < error < math.inf
    ]
    digits = min(max(_FEWEST, *needed), _MOST) if needed else _WITHOUT_ERROR
    decimals = digits - 1 if has_exponent else max(digits - 1 - low, 0)
    return NumberFormat(decimals, has_exponent=has_exponent)


def _exponent(number: float) -> int:
    return max(math.floor(math.log10(number)), -300) if number else 0
