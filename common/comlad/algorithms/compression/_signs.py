"""The sign bits of quantizers that have no code for zero.

If a zero were always sent as a positive value, a weight without a gradient would drift. Random
signs would remove that bias, but would let a few attackers outvote the honest devices on such a
weight. All devices therefore give a zero the same sign, and reverse it whenever they send that
coordinate again. Neighboring values start with opposite signs.
"""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.compression._interface import Draws


def sign_bits(values: NDArray[Any], draws: Draws, start: int = 0) -> NDArray[np.bool_]:
    """Return True for each value that is sent as negative, in the shape of `values`.

    Args:
        values: Consecutive values of the quantizer's input, in row-major order.
        draws: Provides the round, and the period with which each coordinate is sent.
        start: The position of the first of these values in the quantizer's input.
    """
    is_negative = values < 0
    zeros = np.flatnonzero(values == 0)
    if len(zeros):
        positions = start + zeros
        periods = 1 if draws.periods is None else draws.periods(positions)
        earlier_messages = draws.round // periods
        is_negative.put(zeros, (positions + earlier_messages) % 2 == 1)
    return is_negative
