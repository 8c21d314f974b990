"""Muon as a custom local optimizer (Jordan et al., 2024, kellerjordan.github.io/posts/muon)."""

from dataclasses import dataclass
from fnmatch import fnmatchcase
from math import sqrt

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.optimizers import LocalAdamW, LocalStep
from comlad.errors import ConfigError

# Muon's steps get the typical size of AdamW's, so both share one rate (arXiv 2502.16982).
ADAM_STEP_SIZE = 0.2


@dataclass(frozen=True)
class Muon(LocalAdamW):
    """Orthogonalized Nesterov momentum for hidden matrices, and AdamW for all other tensors.

    Args:
        matrices: A pattern for the names of the hidden matrices.
    """

    matrices: str = "hidden.*"

    def update(self, step: LocalStep) -> None:
        hidden = [
            tensor
            for name, tensor in step.tensors.items()
            if len(tensor.shape) == 2 and fnmatchcase(name, self.matrices)
        ]
        if not hidden:
            names = ", ".join(step.tensors)
            raise ConfigError(
                f"Muon found no matrix; set local.optimizer.matrices to match {names}"
            )

        old_weights = [step.model[tensor.slice].copy() for tensor in hidden]
        super().update(step)  # also updates the momentum of the hidden matrices

        momentum, _ = step.moments
        for tensor, weights in zip(hidden, old_weights, strict=True):
            part = tensor.slice
            nesterov = self.beta1 * momentum[part] + (1 - self.beta1) * step.gradient[part]
            direction = orthogonalized(nesterov.reshape(tensor.shape)).ravel()
            direction *= ADAM_STEP_SIZE * sqrt(max(tensor.shape))
            step.model[part] = weights - step.rate * (direction + self.weight_decay * weights)


def orthogonalized(matrix: NDArray[np.floating]) -> NDArray[np.floating]:
    """Move all singular values close to 1, with five Newton-Schulz iterations."""
    rows, columns = matrix.shape
    if rows < columns:
        return orthogonalized(matrix.T).T

    result: NDArray[np.floating] = matrix / (float(np.linalg.norm(matrix)) + 1e-12)
    for _ in range(5):
        gram = result.T @ result + 1e-12  # dead units would cause slow subnormal numbers
        result = 3.4445 * result + result @ (2.0315 * (gram @ gram) - 4.775 * gram)
    return result
