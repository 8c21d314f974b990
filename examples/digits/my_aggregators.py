from dataclasses import dataclass

import numpy as np


@dataclass(frozen=True)
class Closest:
    """Average the n − f updates that are closest to the coordinate-wise median."""

    def __call__(self, vectors, context):  # shape (n, dimension) -> (dimension,)
        distances = np.linalg.norm(vectors - np.median(vectors, axis=0), axis=1)
        closest = np.argsort(distances)[: len(vectors) - context.f]
        return vectors[closest].mean(axis=0)
