"""Per-sample gradient clipping for linear models, without materializing per-sample gradients.

The server chooses the model, scales and class weights, so the bound must hold for all of them,
even if squares overflow or underflow.
"""

import numpy as np

from comlad.problems._protocol import Floats

# Added to a sum of squares. It exceeds any loss to underflow, even in a product of two such sums.
_UNDERFLOW = 1e-150


def squared_norms(rows: Floats) -> Floats:
    """An upper bound on each row's squared Euclidean norm, up to rounding."""
    squares: Floats = np.einsum("ij,ij->i", rows, rows)
    squares += _UNDERFLOW
    return squares


def clipped_sum(
    features: Floats, derivatives: Floats, clips: Floats, squares: Floats | None = None
) -> Floats:
    """Clip the gradients z_j d_jᵀ of m samples and sum them; the result is flat, shape (P K,).

    A gradient whose squared norm is not finite counts as 0. To clip arbitrary gradients, pass them
    as `features`, with ones of shape (m, 1) as `derivatives`.

    Args:
        features: z_j, shape (m, P).
        derivatives: d_j, the derivative of each loss with respect to the K outputs, shape (m, K).
        clips: The maximum norm of each gradient, shape (m,).
        squares: The squared norms of the features, if they are already known.
    """
    norms = squared_norms(derivatives)
    norms *= squared_norms(features) if squares is None else squares
    np.sqrt(norms, out=norms)
    weighted = derivatives * np.minimum(clips / norms, 1)[:, None]
    # Avoid copying the features: a server could make one sample overflow and detect the delay.
    overflows = ~np.isfinite(norms)
    weighted[overflows] = 0
    if not np.isfinite(features[overflows]).all():  # `device_arrays` prevents this with a ledger
        features = np.where(overflows[:, None], 0, features)
    return (features.T @ weighted).ravel()
