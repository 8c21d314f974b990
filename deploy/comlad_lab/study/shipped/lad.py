"""Comparisons of losses, for the claims of the LAD paper."""

import numpy as np
from numpy.typing import NDArray

from comlad_lab.study import Comparison, Results, RunResult

__all__ = ["Losses", "relative_loss"]


def relative_loss(run: RunResult) -> float:
    """F(x_T) / F(x_0)."""
    losses = run.metrics["loss"]
    return losses[-1] / losses[0]


class Losses:
    """The final losses of all methods, by name."""

    def __init__(self, results: Results) -> None:
        self.final = results.each("loss")
        self._initial = results.each(lambda run: run.metrics["loss"][0])

    def below(self, better: str, worse: str, reason: str = "") -> Comparison:
        """One method has a lower loss than another."""
        return Comparison(f"{better} / {worse}", self._ratio(better, worse), reason=reason)

    def within(self, near: str, target: str, excess: float) -> Comparison:
        """The loss of `near` is less than (1 + excess) times that of `target`."""
        return Comparison(f"{near} / {target}", self._ratio(near, target), 1 + excess)

    def same(self, method: str, target: str, tolerance: float) -> Comparison:
        """The losses of two methods are equal up to a relative tolerance."""
        difference = np.abs(self._ratio(method, target) - 1)
        return Comparison(f"relative difference of {method} and {target}", difference, tolerance)

    def missing_decrease(self, near: str, target: str, part: float, reason: str) -> Comparison:
        """The decrease of `near` is smaller than that of `target` by less than `part` of it."""
        what = f"1 − decrease of {near} / decrease of {target}"
        return Comparison(what, 1 - self._decrease_ratio(near, target), part, reason)

    def less_decrease(self, slow: str, fast: str, part: float) -> Comparison:
        """The decrease of `slow` is less than `part` times that of `fast`."""
        what = f"decrease of {slow} / decrease of {fast}"
        return Comparison(what, self._decrease_ratio(slow, fast), part)

    def _ratio(self, above: str, below: str) -> NDArray[np.float64]:
        return self.final[above] / self.final[below]

    def _decrease_ratio(self, above: str, below: str) -> NDArray[np.float64]:
        """The ratio of the decreases F(x_0) − F(x_T); NaN where the second has not decreased."""
        first, second = (self._initial[name] - self.final[name] for name in (above, below))
        return np.where(second > 0, first / second, np.nan)
