from dataclasses import dataclass

import numpy as np

from comlad.algorithms.attacks import AttackCapabilities


@dataclass(frozen=True)
class Edge:
    """Send, in each coordinate, the honest value that most opposes the honest mean."""

    capabilities = AttackCapabilities(uses_honest_vectors=True)

    def __call__(self, view):
        honest = view.honest_vectors
        return np.where(honest.mean(axis=0) > 0, honest.min(axis=0), honest.max(axis=0))
