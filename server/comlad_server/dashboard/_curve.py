"""The numbers of a run over its rounds, thinned so that a plot still shows every peak."""

import math
from collections.abc import Collection, Iterator, Mapping

Row = Mapping[str, float]  # as `Totals.row` gives them


class Curve:
    """Numbers after evaluated rounds; after all rounds if the server evaluates no model.

    If there are too many, only those rounds are kept in which a metric has its lowest or highest
    value among 2, 4, 8, … rounds, besides the first and the last round.

    Args:
        limit: The largest number of rounds in `columns`.
    """

    def __init__(self, limit: int = 1000) -> None:
        self._limit = limit
        self._metrics: tuple[str, ...] = ()
        self._clear()

    def _clear(self) -> None:
        self._ends: list[Row] = []
        self._width = 1  # the number of rounds in a range
        # By the number of the range, and by metric and sign: the row with the extreme value.
        self._ranges: dict[int, dict[tuple[str, int], Row]] = {}

    def add(self, row: Row, metrics: Collection[str]) -> None:
        """Add the numbers after the next round.

        Args:
            row: The numbers.
            metrics: The names of those that come from an evaluation of the model.
        """
        if metrics and not self._metrics:
            self._clear()  # these rounds were before the first evaluation
        if metrics or not self._metrics:
            self._metrics = tuple(metrics)
            self._ends = [*self._ends[:1], row]
            self._add(row)
            while self._most_rows() > self._limit:
                self._widen()

    def columns(self) -> dict[str, list[float | None]]:
        """The numbers by name, in the order of the rounds; None where there is none."""
        kept = {row["rounds"]: row for row in (*self._ends, *self._rows())}
        rows = [kept[rounds] for rounds in sorted(kept)]
        names = dict.fromkeys(name for row in rows for name in row)
        return {name: [_finite(row.get(name)) for row in rows] for name in names}

    def _most_rows(self) -> int:
        if self._width == 1:
            return len(self._ranges)
        # The lowest, the highest and a NaN of each metric; the first and the last round.
        in_range = min(self._width, 3 * max(len(self._metrics), 1))
        return len(self._ranges) * in_range + 2

    def _rows(self) -> Iterator[Row]:
        for extremes in self._ranges.values():
            yield from extremes.values()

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
        rows = [*self._rows()]
        self._width, self._ranges = 2 * self._width, {}
        for row in rows:
            self._add(row)


def _finite(value: float | None) -> float | None:
    return None if value is None or math.isnan(value) else value
