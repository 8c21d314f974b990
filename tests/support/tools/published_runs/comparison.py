"""Compare a published row with the row of its rerun."""

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from comlad import RunResult
from comlad_cli.study.cells import TCP_BYTES

Row = Mapping[str, str]  # a row of a CSV file, by column

# Tables show at most four digits. A stable run agrees far better on a different CPU.
_METRIC_TOLERANCE = 1e-4
# Counts are exact, but some columns divide them by the number of rounds.
_COUNT_TOLERANCE = 1e-12
_COUNTS = {"rounds", "bytes", *RunResult().totals} - {"seconds", *TCP_BYTES}
# At the TCP layer, the number of HTTP/2 frames depends on timing.
_TCP_TOLERANCE = 0.1
# A smaller metric is rounding noise, such as the loss at an exact optimum.
_NEGLIGIBLE = 1e-12
# A control run gives only the order of magnitude of the effect of rounding.
_NOISE_FACTOR = 10
_MESSAGES = ("failure", "warning")  # their wording may change, so only their presence is compared
_MAX_SHOWN_CHARACTERS = 100


class Deviation(NamedTuple):
    """A column in which two rows disagree.

    Attributes:
        column: The name of the column.
        before: The cell of the first row.
        after: The cell of the second row.
        size: The difference relative to the larger value. It is infinite if the cells are not
            comparable numbers.
    """

    column: str
    before: str
    after: str
    size: float

    @property
    def is_count(self) -> bool:
        return self.column in _COUNTS

    def __str__(self) -> str:
        return f"{self.column}: {_shortened(self.before)} -> {_shortened(self.after)}"


def deviations(before: Row, after: Row) -> list[Deviation]:
    """The columns of `before` in which `after` is outside the tolerance.

    Model digests and measured times are not compared, because they depend on the machine.
    """
    ignored = {"model_sha256", "clock"}
    if before.get("clock") != "simulated":
        ignored.add("seconds")

    found = []
    for column, cell in before.items():
        if column in ignored:
            continue
        other_cell = after.get(column, "")
        if column in _MESSAGES:
            size = 0.0 if bool(cell) == bool(other_cell) else math.inf
        else:
            size = _cell_difference(cell, other_cell)
        if size > _tolerance(column):
            found.append(Deviation(column, cell, other_cell, size))
    return found


def is_within_noise(deviation: Deviation, noise: Sequence[Deviation]) -> bool:
    """Return True if rounding can explain a deviation.

    Args:
        deviation: A deviation of a rerun from the published row.
        noise: The deviations between two reruns that differ only in their rounding.
    """
    if math.isinf(deviation.size):  # such as a different verdict
        return any(other.column == deviation.column and math.isinf(other.size) for other in noise)
    # Only some sizes depend on the values, such as those of top-k's encoded indices.
    if deviation.is_count and not any(other.is_count for other in noise):
        return False

    sizes = [other.size for other in noise if math.isfinite(other.size)]
    return deviation.size <= _NOISE_FACTOR * max(sizes, default=0.0)


def _tolerance(column: str) -> float:
    if column in TCP_BYTES:
        return _TCP_TOLERANCE
    return _COUNT_TOLERANCE if column in _COUNTS else _METRIC_TOLERANCE


def _cell_difference(first: str, second: str) -> float:
    """The largest relative difference of two cells. A cell may hold a curve, such as "1 2 3"."""
    if first == second:
        return 0.0
    try:
        # An empty cell and NaN both mean that the run has no such value.
        pairs = zip(first.split() or ["nan"], second.split() or ["nan"], strict=True)
        return max(_relative_difference(float(one), float(other)) for one, other in pairs)
    except ValueError:  # text, or curves of different lengths
        return math.inf


def _relative_difference(first: float, second: float) -> float:
    if not (math.isfinite(first) and math.isfinite(second)):
        return 0.0 if str(first) == str(second) else math.inf
    scale = max(abs(first), abs(second))
    return abs(first - second) / scale if scale > _NEGLIGIBLE else 0.0


def _shortened(cell: str) -> str:
    if len(cell) > _MAX_SHOWN_CHARACTERS:
        return f"{cell[:_MAX_SHOWN_CHARACTERS]}…"
    return cell or "nothing"
