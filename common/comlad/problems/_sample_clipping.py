"""Clip the gradients of single samples in linear models, without computing each of them.

The bound must hold for every model, scale and class weight, since a server chooses them: also
where squares overflow or underflow.
"""

import numpy as np
from numpy.typing import NDArray

# Added to a sum of squares: more than it can have lost by underflow, also in a product of two.
_UNDERFLOW = 1e-150


def squared_lengths(rows: NDArray[np.float64]) -> NDArray[np.float64]:
    """The squared Euclidean length of each row; never less, but for rounding."""
    squares: NDArray[np.float64] = np.einsum("ij,ij->i", rows, rows)
    squares += _UNDERFLOW
    return squares


def clipped_sum(
    features: NDArray[np.float64],
    derivatives: NDArray[np.float64],
    clips: NDArray[np.float64],
    squares: NDArray[np.float64] | None = None,
) -> NDArray[np.float64]:
    """The sum of the clipped gradients z_j d_jᵀ of m samples, flat, shape (P K,).

    A gradient whose squared length is not finite counts as 0. For gradients of any other form, pass
    them as `features`, and ones of shape (m, 1) as `derivatives`.

    Args:
        features: z_j, shape (m, P).
        derivatives: d_j, of each sample's loss by the model's K outputs, shape (m, K).
        clips: The largest length of each gradient, shape (m,).
        squares: The squared lengths of the features, if they are known.
    """
    lengths = squared_lengths(derivatives)
    lengths *= squared_lengths(features) if squares is None else squares
    np.sqrt(lengths, out=lengths)
    weighted = derivatives * np.minimum(clips / lengths, 1)[:, None]
    # A server can let one chosen sample overflow, and would see the time of a copy of all features.
    overflows = ~np.isfinite(lengths)
    weighted[overflows] = 0
    if not np.isfinite(features[overflows]).all():  # not those of `device_arrays` with a ledger
        features = np.where(overflows[:, None], 0, features)
    return (features.T @ weighted).ravel()
