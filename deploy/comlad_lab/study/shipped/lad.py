"""Loss comparisons for the claims of the LAD paper."""

import numpy as np
from numpy.typing import NDArray

from comlad_lab.study import Comparison, RunResult, StudyResults


def relative_loss(run: RunResult) -> float:
    """F(x_T) / F(x_0)."""
    losses = run.metrics["loss"]
    return losses[-1] / losses[0]


class Losses:
    """The final losses of all methods, by name."""

    def __init__(self, results: StudyResults) -> None:
        self.final = results.each("loss")
        self._initial = results.each(lambda run: run.metrics["loss"][0])

    def below(self, better: str, worse: str, reason: str = "") -> Comparison:
        """Check that one method has a lower loss than another."""
        return Comparison(f"{better} / {worse}", self._ratio(better, worse), reason=reason)

    def within(self, near: str, target: str, excess: float) -> Comparison:
        """Check that the loss of `near` is below (1 + excess) times the loss of `target`."""
        return Comparison(f"{near} / {target}", self._ratio(near, target), 1 + excess)

    def same(self, method: str, target: str, tolerance: float) -> Comparison:
        """Check that two methods have the same loss, up to a relative tolerance."""
        difference = np.abs(self._ratio(method, target) - 1)
        return Comparison(f"relative difference of {method} and {target}", difference, tolerance)

    def missing_decrease(self, near: str, target: str, part: float, reason: str) -> Comparison:
        """Check that `near` falls short of the loss decrease of `target` by less than `part`."""
        what = f"1 − decrease of {near} / decrease of {target}"
        return Comparison(what, 1 - self._decrease_ratio(near, target), part, reason)

    def less_decrease(self, slow: str, fast: str, part: float) -> Comparison:
        """Check that `slow` achieves less than `part` times the loss decrease of `fast`."""
        what = f"decrease of {slow} / decrease of {fast}"
        return Comparison(what, self._decrease_ratio(slow, fast), part)

    def _ratio(self, above: str, below: str) -> NDArray[np.float64]:
        return self.final[above] / self.final[below]

    def _decrease_ratio(self, above: str, below: str) -> NDArray[np.float64]:
        """The ratio of the decreases F(x_0) − F(x_T); NaN if the second loss did not decrease."""
        first, second = (self._initial[name] - self.final[name] for name in (above, below))
        return np.where(second > 0, first / second, np.nan)
