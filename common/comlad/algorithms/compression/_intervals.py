"""Intervals around a vector that is known only up to rounding, as in an audit.

Rounding can change a compressor's decision, such as a coordinate in top-k or a quantization level.
However, given the device's random draws and the scales that it sent, each value of a built-in
compressor is a monotone function of its coordinate. It must therefore lie between the results for
the two ends of the interval. Every vector within the intervals passes this check.
"""

from collections.abc import Callable
from typing import Any, Protocol, runtime_checkable

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.compression._interface import Compressor, Draws, Indices, Payload

# The lower and the upper end for each coordinate, float64, shape (2, k).
Intervals = NDArray[Any]
# Returns the device's random draws, restarted from the same point in every call.
FreshDraws = Callable[[], Draws]

# Adding `OUTWARD * margin` to intervals widens them by the margin on both sides.
OUTWARD = np.array([[-1.0], [1.0]])
# The rounding of a compressor's own arithmetic, in units in the last place (ULPs).
ROUNDING_ULPS = 64


@runtime_checkable
class ChecksValues(Protocol):
    """A compressor with dense payloads that declares `checks_intervals`."""

    def could_produce(
        self, intervals: Intervals, sent: Payload, draws: FreshDraws, rounding: float
    ) -> bool:
        """Return True if `compress` can make the sent values from a vector within the intervals.

        Args:
            intervals: The lower and the upper end of each input value, shape (2, k).
            sent: The device's payload, with k finite values.
            draws: Returns the draws that `compress` received, restarted in every call.
            rounding: The relative error of the compressor's own arithmetic on the device.
        """


@runtime_checkable
class ChecksIndices(Protocol):
    """A sparsifier that declares `checks_intervals` and `sends_floats`."""

    def kept_intervals(
        self, intervals: Intervals, indices: Indices, draws: Draws
    ) -> Intervals | None:
        """Bound the kept values before they are rounded to `dtype`.

        Args:
            intervals: The lower and the upper end of each input value, shape (2, Q).
            indices: The k coordinates that the device sent.
            draws: The device's draws. The method must consume them as the choice of indices does.

        Returns:
            A new array of shape (2, k), or None if no vector within the intervals gives `indices`.
        """


def compressed_ends(compressor: Compressor, intervals: Intervals, draws: FreshDraws) -> Intervals:
    """Bound the values of a compressor that is monotone in each coordinate, given its draws."""
    return np.array([compressor.compress(end, draws()).values for end in intervals], np.float64)


def magnitude_intervals(intervals: Intervals) -> Intervals:
    """The intervals of the absolute values."""
    lower, upper = intervals
    smallest = np.maximum(lower, -upper).clip(min=0)
    largest = np.abs(intervals).max(axis=0)
    return np.array([smallest, largest])


def within(values: NDArray[Any] | float, intervals: Intervals) -> bool:
    """Return True if every value lies in its interval."""
    lower, upper = intervals
    return bool(((lower <= values) & (values <= upper)).all())
