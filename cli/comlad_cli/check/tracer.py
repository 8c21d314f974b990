"""Measure whether a script trains from the weights that it receives.

A tracer is a small random vector that is added to those weights. If training continues from them,
the trained weights still contain the tracer. If an optimizer restores its own copy of the weights,
the tracer is gone. This requires no knowledge of the optimizer.

Only `comlad check` imports this module, so a tracer cannot reach a real run.
"""

from dataclasses import dataclass
from math import sqrt
from typing import NamedTuple, Self

import numpy as np
from numpy.random import Generator
from numpy.typing import NDArray

from comlad.arrays.tensors import Array

# With fewer coordinates, the tracer would be over five times as large as the script's update.
MIN_COORDINATES = 25
_MAX_COORDINATES = 4096
# The tracer is large enough that the script's own update causes at most about this standard error.
_TARGET_ERROR = 0.04
# This share of a weight is at least four steps of bfloat16, so rounding cannot remove the tracer.
_MIN_RELATIVE_SIZE = 2**-5
# Optimizers that keep a copy scored up to 0.57, and ordinary optimizers at least 0.92.
_MIN_SURVIVAL = 0.7
_MAX_ERROR = 0.15


class Survival(NamedTuple):
    """The share of a tracer that the trained weights contain, and its standard error."""

    share: float
    error: float

    @property
    def is_lost(self) -> bool:
        """True if the share is low, and noise does not explain that."""
        return self.share < min(_MIN_SURVIVAL, 1 - 4 * self.error)

    @property
    def is_conclusive(self) -> bool:
        return self.is_lost or self.error <= _MAX_ERROR


@dataclass(frozen=True, eq=False)
class Tracer:
    """A sparse vector with random signs.

    Attributes:
        indices: Its coordinates in the flat weights, of shape (k,).
        values: Its nonzero values, of shape (k,).
    """

    indices: NDArray[np.intp]
    values: NDArray[np.float64]

    @classmethod
    def draw(cls, weights: Array, last_change: Array, rng: Generator) -> Self | None:
        """Draw a tracer on the coordinates that the last round changed; None if too few did."""
        trained = np.flatnonzero(last_change)
        if len(trained) < MIN_COORDINATES:
            return None

        count = min(len(trained), _MAX_COORDINATES)
        indices = rng.choice(trained, count, replace=False)
        typical_change = sqrt(np.mean(np.square(last_change[indices], dtype=np.float64)))
        size = typical_change / (_TARGET_ERROR * sqrt(count))
        sizes = np.maximum(size, _MIN_RELATIVE_SIZE * np.abs(weights[indices], dtype=np.float64))
        return cls(indices, rng.choice([-1.0, 1.0], count) * sizes)

    def added_to(self, weights: Array) -> Array:
        """Return a copy of the flat weights with the tracer."""
        traced = weights.copy()
        traced[self.indices] += self.values
        return traced

    def own_part(self, change: Array) -> Array:
        """Return a round's `change` without the part that only removes the tracer."""
        own = change.copy()
        own[self.indices] -= (1 - self.survival(change).share) * self.values
        return own

    def survival(self, change: Array) -> Survival:
        """Measure the tracer in a round's `change`: the traced minus the trained weights."""
        # Each coordinate has one vote, so that a few large weights cannot decide the result.
        removed = change[self.indices] / self.values
        error = float(removed.std()) / sqrt(len(removed))
        return Survival(share=1 - float(removed.mean()), error=error)
