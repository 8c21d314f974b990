"""An intermittent attack and two measures for the audit studies."""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from comlad.attacks import View
from comlad_lab.study import RunResult


@dataclass(frozen=True, slots=True)
class Intermittent:
    """Scale the honest update by `factor` in some rounds, and behave honestly in the others.

    Args:
        share: The probability that a device attacks in a round.
        turns: Device i attacks only in rounds t with t ≡ i (mod `turns`).
        first: The first round with an attack.
        last: The last round with an attack (default: no limit).
    """

    factor: float = -1000.0
    share: float = 1.0
    turns: int = 1
    first: int = 0
    last: int | None = None

    def __call__(self, view: View) -> NDArray[np.float64]:
        is_due = view.round >= self.first and (self.last is None or view.round <= self.last)
        has_turn = (view.round - view.device) % self.turns == 0
        attacks = is_due and has_turn and view.rng.random() < self.share
        return self.factor * view.honest if attacks else view.honest


def caught(run: RunResult) -> float:
    """Excluded devices."""
    return len(run.caught)


def final_accuracy(run: RunResult) -> float:
    """Accuracy of the final model."""
    return run.final["accuracy"]
