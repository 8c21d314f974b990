"""An upper bound on the floating-point rounding differences between honest hosts' gradients."""

import math

import numpy as np

from comlad.problems._protocol import FiniteSumObjective, Objective

# Deliberately generous: a loose bound costs little accuracy, but a tight one accuses honest
# devices. docs/concepts/reproducibility.md has measurements of both.
_MARGIN = 64


def rounding_bound(objective: Objective, batch_size: int | None = None) -> float:
    """τ/S = 64 √L u: the largest difference between two honest hosts' gradients, relative to S.

    u is the unit roundoff of the objective's dtype. L is the number of terms in the longest sum:
    a gradient's samples (all, if `batch_size` is None) plus the widest layer's inputs. With high
    probability, the error grows as √L (Higham and Mary, SIAM J. Scientific Computing, 2019).

    The caller supplies S, the norm of the largest honest gradient so far. The current gradient's
    norm would be too small: near the optimum the terms cancel, but their errors do not.

    The bound does not hold where the gradient is discontinuous, as at the kink of a ReLU.
    """
    largest = objective.sizes.max() if isinstance(objective, FiniteSumObjective) else 1
    samples = batch_size or largest
    layers = objective.named_arrays(np.zeros(objective.dimension)).values()
    inputs = max((math.prod(layer.shape[1:]) for layer in layers), default=objective.dimension)
    return _MARGIN * math.sqrt(samples + inputs) * float(np.finfo(objective.dtype).eps) / 2
