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
_MIN_DIGITS = 3
_MAX_DIGITS = 5
_DIGITS_WITHOUT_ERROR = 4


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
        if len(self.values) <= 1:
            return math.nan
        with np.errstate(over="ignore", invalid="ignore"):
            return float(self.values.std(ddof=1))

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

        numbers = [self.scale * mean]
        if math.isfinite(error):
            numbers.append(self.scale * error)

        exponent = 0
        if self.has_exponent:
            exponent = _exponent(max(abs(number) for number in numbers))
        text = " ± ".join(f"{number / 10.0**exponent:.{self.decimals}f}" for number in numbers)

        if self.has_exponent:
            text = f"({text})e{exponent}" if len(numbers) > 1 else f"{text}e{exponent}"
        return text + self.unit


def with_error(mean: float, error: float) -> str:
    """Format a mean to two significant digits of its error, such as "0.742 ± 0.022"."""
    if not math.isfinite(mean):
        return "not finite"
    if not math.isfinite(error):
        return f"{mean:.4g}"

    exponent = _exponent(max(abs(mean), error))
    has_exponent = exponent <= -4 or exponent >= 5
    if error == 0:
        decimals = 3
    elif has_exponent:
        decimals = 1 - _exponent(error / 10.0**exponent)
    else:
        decimals = 1 - _exponent(error)

    number_format = NumberFormat(min(max(decimals, 0), 9), has_exponent=has_exponent)
    return number_format(mean, error)


class Cells:
    """The cells of one `[table]` of a study.

    Attributes:
        values: The metrics, totals or functions that the table shows.
        at: The unit in which the progress of a run is measured.
        limit: The point, in the unit `at`, at which the runs are compared.
        target: The metric value whose cost the cells show; None if they show the metric itself.
        rows: The axes whose labels identify a row.
        across: The axis whose labels are the columns; None if each column shows a value.
        table: The cells, by the labels of their row and by their column.
    """

    def __init__(self, results: StudyResults, options: TableOptions) -> None:
        self.results = results
        self.options = options
        self.values = self._shown_values()

        default_at: Axis = "rounds" if options.target is None else "bytes"
        self.at = options.at or default_at
        self.limit = self._common_end()
        self.target = self._common_target() if options.target == "common" else options.target

        axes = results.study.axes
        self.rows, self.across = self._axes()
        self.columns = self.values if self.across is None else list(axes[self.across])

        self.table: dict[tuple[str, ...], dict[str, Cell]] = {}
        for row in product(*(axes[axis] for axis in self.rows)):
            self.table[row] = {column: self._cell(row, column) for column in self.columns}
        for column in self.columns:
            self._mark_best(column)

    def value_of(self, column: str) -> str:
        """The metric, total or function that a column shows."""
        return column if self.across is None else self.values[0]

    def error(self, cell: Cell) -> float:
        """The standard error or the standard deviation, whichever the table shows."""
        return cell.deviation if self.options.error == "standard deviation" else cell.error

    def format(self, column: str, numbers: Sequence[tuple[float, float]] = ()) -> NumberFormat:
        """A common precision and unit for (mean, error) pairs, by default those of the column."""
        if not numbers:
            cells = [row[column] for row in self.table.values()]
            numbers = [(cell.mean, self.error(cell)) for cell in cells]
        magnitudes = [
            (abs(mean), error) for mean, error in numbers if math.isfinite(mean) and mean != 0
        ]

        value = self.value_of(column)
        shows_bytes_to_target = self.at in ("bytes", "traffic") and self._is_targeted(value)
        if value == "uplink_bytes" or shows_bytes_to_target:
            number_format = _byte_format(min((mean for mean, _ in magnitudes), default=1.0))
        elif self.is_percent(value):
            number_format = NumberFormat(decimals=1, scale=100)
        elif value in ACCURACIES and self.target is None:
            number_format = NumberFormat(decimals=3)
        else:
            number_format = _fitted_format(magnitudes)

        if self.options.digits is None:
            return number_format
        return replace(number_format, decimals=self.options.digits)

    def is_percent(self, value: str) -> bool:
        """Return True if the table shows a value in percent."""
        if not self.options.percent or self.target is not None:
            return False
        is_rate = value.removeprefix(SITE_PREFIX) in ACCURACIES or value == "attack_success_rate"
        return is_rate or len(self.values) == 1

    def largest_is_best(self, column: str) -> bool:
        value = self.value_of(column)
        return not self._is_targeted(value) and self._prefers_large(value)

    def measure(self, run: RunResult, value: str, target_offset: float = 0.0) -> float:
        """A value of one run, as the table shows it; NaN if the run failed."""
        if run.failure is not None:
            return math.nan

        if value not in run.metrics:
            # Bytes and seconds accumulate over the rounds, so they are compared like a metric.
            if value in ("uplink_bytes", "seconds"):
                return run.value(value, self.at, self.limit)
            return measure(value, run)

        if self.target is not None:
            target = self.target + target_offset
            return run.reached(value, target, self.at, largest=self._prefers_large(value))
        if self.options.last:
            return float(run.values(value, start=1 - self.options.last).mean())
        return run.value(value, self.at, self.limit)

    def _shown_values(self) -> list[str]:
        """The values of the table; raises ConfigError if the runs do not provide one of them."""
        metrics = self.results.metrics
        wanted = self.options.value or self.results.default_metric
        values = [wanted] if isinstance(wanted, str) else list(wanted)

        lacks_accuracy = bool(metrics) and "accuracy" not in metrics
        if len(values) > 1 and lacks_accuracy:  # in a list, accuracy is optional
            values = [value for value in values if value != "accuracy"]

        for value in values:
            self.results.check_value("[table] value", value)
        if self.options.target is not None:
            is_metric = self._is_metric(values[0])
            hint = "target applies only to metrics"
            require(
                is_metric, "[table] value", values[0], "must be a metric", hint, code="conflict"
            )
        return values

    def _common_end(self) -> float:
        """The last round, byte count or time that all runs reach."""
        ends = []
        for run in self.results.finished:
            end = run.axis(self.at)[-1]
            if self.at == "rounds":
                end -= run.added_rounds
            ends.append(end)
        return min(ends, default=0.0)

    def _common_target(self) -> float:
        """The best value that all runs reach, ignoring runs that never improve."""
        metric = self.values[0]
        curves = []
        for run in self.results.finished:
            # Site metrics have no value before the first round.
            curve = [value for value in run.metrics.get(metric, ()) if not math.isnan(value)]
            if curve:
                curves.append(curve)

        if self._prefers_large(metric):
            maxima = [max(curve) for curve in curves if max(curve) > curve[0]]
            return min(maxima, default=math.nan)
        minima = [min(curve) for curve in curves if min(curve) < curve[0]]
        return max(minima, default=math.nan)

    def _is_metric(self, value: str) -> bool:
        """Return True for a metric of the runs, or if no run has reported metrics."""
        return value in self.results.metrics or not self.results.metrics

    def _is_targeted(self, value: str) -> bool:
        """Return True if a value's cells show the cost of reaching the target."""
        return self.target is not None and self._is_metric(value)

    def _prefers_large(self, value: str) -> bool:
        if self.options.best is not None:
            return self.options.best == "largest"
        return value.removeprefix(SITE_PREFIX) in (*SCORES, "saving")

    def _axes(self) -> tuple[list[str], str | None]:
        """The row axes and the column axis; the latter is None if each column shows a value."""
        options = self.options
        reduced = (options.worst, options.mean)
        axes = [axis for axis in self.results.study.axes if axis not in reduced]

        across = options.columns
        if across is None and len(self.values) == 1 and len(axes) > 1:
            if options.rows:
                across = next(axis for axis in axes if axis != options.rows)
            else:
                across = axes[1]
        return [axis for axis in axes if axis != across], across

    def _cell(self, row: tuple[str, ...], column: str) -> Cell:
        """The mean per seed over the variants of a cell, for the worst label of `worst`."""
        value = self.value_of(column)
        candidates = []
        for label, variants in self._variants_by_worst_label(row, column).items():
            values = np.mean([self._measure_seeds(variant, value) for variant in variants], axis=0)
            runs = [run for variant in variants for run in self.results.runs[variant]]
            failure = next((run.failure for run in runs if run.failure), None)
            candidates.append(Cell(values, worst=label, failure=failure))

        def badness(cell: Cell) -> float:
            if math.isnan(cell.mean):  # a failed variant counts as the worst
                return math.inf
            return -cell.mean if self.largest_is_best(column) else cell.mean

        return max(candidates, key=badness)

    def _variants_by_worst_label(
        self, row: tuple[str, ...], column: str
    ) -> dict[str, list[tuple[str, ...]]]:
        """The variants of a cell, by their label on the `worst` axis ("" without that axis)."""
        wanted = dict(zip(self.rows, row, strict=True))
        if self.across is not None:
            wanted[self.across] = column

        groups: dict[str, list[tuple[str, ...]]] = {}
        for variant in self.results.runs:
            labels = dict(zip(self.results.study.axes, variant, strict=True))
            if all(labels[axis] == label for axis, label in wanted.items()):
                worst_label = labels[self.options.worst] if self.options.worst else ""
                groups.setdefault(worst_label, []).append(variant)
        return groups

    def _measure_seeds(self, variant: tuple[str, ...], value: str) -> list[float]:
        runs = self.results.runs[variant]
        reference = self.options.relative_to
        if reference is None or value not in self.results.metrics:
            return [self.measure(run, value) for run in runs]

        # The target is relative to the last fifth of the run with the reference label.
        baseline = tuple(
            reference if reference in axis_labels else label
            for label, axis_labels in zip(variant, self.results.study.axes.values(), strict=True)
        )

        def final_mean(run: RunResult) -> float:
            return float(run.values(value, start=0.8).mean())

        return [
            self.measure(run, value, target_offset=measure(final_mean, baseline_run))
            for run, baseline_run in zip(runs, self.results.runs[baseline], strict=True)
        ]

    def _mark_best(self, column: str) -> None:
        """Mark the best cells of a column, and those that are not significantly worse."""
        finished = [row for row in self.table.values() if math.isfinite(row[column].mean)]
        means = [row[column].mean for row in self.table.values()]
        if not finished or np.allclose(means, means[0], rtol=1e-9, atol=0):  # all are tied
            return

        choose = max if self.largest_is_best(column) else min
        best = choose((row[column] for row in finished), key=lambda cell: cell.mean)
        for row in finished:
            cell = row[column]
            if math.isclose(cell.mean, best.mean):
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


def _byte_format(smallest: float) -> NumberFormat:
    """A format in the largest unit that fits the smallest byte count, with three digits."""
    fitting_units = [name for name, size in BYTE_UNITS.items() if size <= max(smallest, 1)]
    unit = fitting_units[-1]
    size = BYTE_UNITS[unit]
    decimals = 0 if unit == "B" else max(2 - _exponent(smallest / size), 0)
    return NumberFormat(decimals, scale=1 / size, unit=f" {unit}")


def _fitted_format(numbers: Sequence[tuple[float, float]]) -> NumberFormat:
    """A format with enough digits to show the first significant digit of each error."""
    are_integers = all(mean % 1 == 0 and mean < 1e9 for mean, _ in numbers)
    has_errors = any(error > 0 for _, error in numbers)
    if are_integers and not has_errors:
        return NumberFormat(decimals=0)

    exponents = [_exponent(mean) for mean, _ in numbers]
    low, high = min(exponents), max(exponents)
    has_exponent = low < -3 or high > 4 or high - low > 3

    needed = []
    for mean, error in numbers:
        if 1e-9 * mean < error < math.inf:  # smaller errors are rounding noise
            leading_exponent = _exponent(mean) if has_exponent else low
            needed.append(1 + leading_exponent - _exponent(error))
    digits = min(max(_MIN_DIGITS, *needed), _MAX_DIGITS) if needed else _DIGITS_WITHOUT_ERROR

    decimals = digits - 1 if has_exponent else max(digits - 1 - low, 0)
    return NumberFormat(decimals, has_exponent=has_exponent)


def _exponent(number: float) -> int:
    """The decimal exponent of a non-negative number; 0 for zero."""
    if number == 0:
        return 0
    return max(math.floor(math.log10(number)), -300)  # smaller powers of ten could underflow
