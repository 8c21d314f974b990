"""Operations on float arrays that keep unchanged values bit for bit."""

from typing import Any

import numpy as np
from numpy.typing import NDArray


def bits_differ(first: NDArray[Any], second: NDArray[Any]) -> NDArray[np.bool_]:
    """Compare two float arrays of one type by their bits, so that 0.0 differs from -0.0."""
    bits = np.dtype(f"u{first.itemsize}")
    return np.asarray(first.view(bits) != second.view(bits))


def with_unanimous(average: NDArray[Any], rows: NDArray[Any]) -> NDArray[Any]:
    """Correct an average of rows where all rows agree, because a mean of equal values may round.

    `rows` has the shape (n, k). `average` and the result have the shape (k,).
    """
    has_disagreement = bits_differ(rows, rows[0]).any(axis=0)
    return np.where(has_disagreement, average, rows[0])
