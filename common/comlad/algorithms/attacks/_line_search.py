"""The search for an attack's most damaging size.

Against a rule that filters vectors, the damage grows about in proportion to the size, and drops
when the rule rejects the attackers. There can be several such peaks, and rejected attackers still
cause some error, so hill climbing fails. The search instead scans a grid, and then repeatedly
splits the interval that could hide the highest peak.

A size of 1 should be about the spread of the honest vectors.
"""

import math
from collections.abc import Callable, Sequence
from itertools import pairwise

# Intervals are measured and split on the scale log(size + _OFFSET), which includes the size 0.
_OFFSET = 0.1
# A split point is at most this multiple of its interval's start, because far peaks are rare.
_MAX_STRIDE = 10.0
# The damage is assumed to grow by at most this factor within an interval.
_MAX_GROWTH = 2.0
# A peak is assumed to exceed its interval's ends by at most this multiple of their difference.
# Almost equal ends mean that the rule rejects or clips the attackers throughout the interval.
_MAX_RELIEF = 100.0
# An interval of this relative width is not worth splitting.
_RESOLUTION = 0.01
# `refine` neither seeks nor accepts a relative gain below this one.
_TOLERANCE = 0.05
_MAX_REFINEMENTS = 8


def maximize(damage: Callable[[float], float], grid: Sequence[float], evaluations: int) -> float:
    """Return the most damaging size that `evaluations` calls of `damage` find.

    The grid lists at least two sizes, the most important first. Ties go to the smaller size.
    """
    search = _Search(damage, grid[:evaluations])
    for _ in range(evaluations - len(grid)):
        search.split(search.most_promising())
    return search.best()


def refine(damage: Callable[[float], float], grid: Sequence[float]) -> float:
    """Return the grid's most damaging size, unless a few more calls find a clearly better one."""
    search = _Search(damage, grid)
    coarse = search.best()
    search.evaluate(0.0)
    for _ in range(_MAX_REFINEMENTS):
        interval = search.most_promising()
        if not _clearly_exceeds(search.potential(interval), search.damages[search.best()]):
            break
        search.split(interval)

    fine = search.best()
    return fine if _clearly_exceeds(search.damages[fine], search.damages[coarse]) else coarse


def _clearly_exceeds(damage: float, reference: float) -> bool:
    return damage > reference and not math.isclose(damage, reference, rel_tol=_TOLERANCE)


def _width(interval: tuple[float, float]) -> float:
    low, high = (size + _OFFSET for size in interval)
    return math.log(min(high / low, _MAX_GROWTH))


class _Search:
    """The damage of each size that has been tried; −∞ if it was not finite."""

    def __init__(self, damage: Callable[[float], float], grid: Sequence[float]) -> None:
        self._damage = damage
        self.damages: dict[float, float] = {}
        for size in grid:
            self.evaluate(size)

    def evaluate(self, size: float) -> None:
        damage = self._damage(size)
        self.damages[size] = damage if math.isfinite(damage) else -math.inf

    def best(self) -> float:
        return max(sorted(self.damages), key=self.damages.__getitem__)

    def most_promising(self) -> tuple[float, float]:
        """The interval with the highest potential; among equals, the widest one."""
        intervals = pairwise(sorted(self.damages))
        return max(intervals, key=lambda interval: (self.potential(interval), _width(interval)))

    def potential(self, interval: tuple[float, float]) -> float:
        """An optimistic estimate of a peak between neighboring sizes; −∞ if none is expected."""
        start, end = (self.damages[size] for size in interval)
        width = _width(interval)
        if width < _RESOLUTION or math.isclose(start, end) or not math.isfinite(start):
            return -math.inf
        return max(start, end) + min(width * abs(start), _MAX_RELIEF * abs(end - start))

    def split(self, interval: tuple[float, float]) -> None:
        low, high = (size + _OFFSET for size in interval)
        middle = min(math.sqrt(low * high), _MAX_STRIDE * low)
        self.evaluate(middle - _OFFSET)
