"""Downsample the metrics of a run so that a plot still shows every peak."""

import math
from collections.abc import Collection, Mapping

Row = Mapping[str, float]  # from `Totals.row`


class Curve:
    """The rows of the evaluated rounds, or of all rounds if the server does not evaluate.

    Beyond `limit` rows, rounds are grouped into ranges of 2, 4, 8, ... Only the first row, the last
    row, and each metric's minimum and maximum in each range are kept.
    """

    def __init__(self, limit: int = 1000) -> None:
        self._limit = limit
        self._metrics: tuple[str, ...] = ()
        self._clear()

    def _clear(self) -> None:
        self._ends: list[Row] = []
        self._width = 1  # the number of rounds in a range
        # The row with the extreme value, by range index and then by metric and sign.
        self._ranges: dict[int, dict[tuple[str, int], Row]] = {}

    def add(self, row: Row, metrics: Collection[str]) -> None:
        """Add the next round; `metrics` names the values that come from an evaluation."""
        if metrics and not self._metrics:
            self._clear()  # drop the rounds before the first evaluation
        if metrics or not self._metrics:
            self._metrics = tuple(metrics)
            self._ends = [*self._ends[:1], row]
            self._add(row)
            while self._most_rows() > self._limit:
                self._widen()

    def columns(self) -> dict[str, list[float | None]]:
        """The values by name, in round order; None marks a missing value."""
        kept = {row["rounds"]: row for row in (*self._ends, *self._rows())}
        rows = [kept[rounds] for rounds in sorted(kept)]
        names = dict.fromkeys(name for row in rows for name in row)
        return {name: [_finite(row.get(name)) for row in rows] for name in names}

    def _most_rows(self) -> int:
        if self._width == 1:
            return len(self._ranges)
        # The minimum, the maximum and a NaN for each metric, plus the first and last round.
        in_range = min(self._width, 3 * max(len(self._metrics), 1))
        return len(self._ranges) * in_range + 2

    def _rows(self) -> list[Row]:
        return [row for extremes in self._ranges.values() for row in extremes.values()]

    def _add(self, row: Row) -> None:
        extremes = self._ranges.setdefault(int(row["rounds"]) // self._width, {})
        for name in self._metrics or ("update_norm",):
            value = row.get(name, math.nan)
            if math.isnan(value):
                extremes[name, 0] = row
                continue
            for sign in (-1, 1):
                if (name, sign) not in extremes or sign * value > sign * extremes[name, sign][name]:
                    extremes[name, sign] = row

    def _widen(self) -> None:
        rows = self._rows()
        self._width, self._ranges = 2 * self._width, {}
        for row in rows:
            self._add(row)


def _finite(value: float | None) -> float | None:
    return None if value is None or math.isnan(value) else value
