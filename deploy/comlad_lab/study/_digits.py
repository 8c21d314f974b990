"""Format all numbers in a table column with the same precision and unit."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

from comlad.runs import BYTE_UNITS
from comlad_lab.study._cells import ACCURACIES, Cells

# A column's smallest mean gets 3 to 5 significant digits, or 4 if there is only one seed.
_FEWEST, _MOST, _WITHOUT_ERROR = 3, 5, 4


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


def column_format(cells: Cells, column: str) -> NumberFormat:
    own = [row[column] for row in cells.table.values()]
    return value_format(cells, column, [(cell.mean, cells.error(cell)) for cell in own])


def value_format(cells: Cells, column: str, numbers: Sequence[tuple[float, float]]) -> NumberFormat:
    """A common format for (mean, error) pairs of the value that a column shows."""
    numbers = [(abs(mean), error) for mean, error in numbers if math.isfinite(mean) and mean]
    value = cells.value_of(column)
    if cells.is_bytes(column):
        smallest = min((mean for mean, _ in numbers), default=1.0)
        unit = [name for name, size in BYTE_UNITS.items() if size <= max(smallest, 1)][-1]
        decimals = 0 if unit == "B" else max(2 - _exponent(smallest / BYTE_UNITS[unit]), 0)
        found = NumberFormat(decimals, 1 / BYTE_UNITS[unit], f" {unit}")
    elif cells.is_percent(value):
        found = NumberFormat(1, scale=100)
    elif value in ACCURACIES and cells.target is None:
        found = NumberFormat(3)
    else:
        found = _fitted(numbers)
    return found if cells.options.digits is None else replace(found, decimals=cells.options.digits)


def _fitted(numbers: Sequence[tuple[float, float]]) -> NumberFormat:
    """A format with enough digits to show the first significant digit of each error."""
    if all(mean % 1 == 0 and mean < 1e9 and not error > 0 for mean, error in numbers):
        return NumberFormat(0)
    exponents = [_exponent(mean) for mean, _ in numbers]
    low, high = min(exponents), max(exponents)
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
