"""An attack that was designed against Byz-DM21 + LAD, after we had tuned that method."""

from dataclasses import dataclass

import numpy as np

from comlad.algorithms.attacks import Oppose, View
from comlad.algorithms.attacks._interface import Vector
from comlad.algorithms.attacks._neighbors import farthest_neighbors
from comlad.algorithms.attacks._optimal import aggregator_effect
from comlad.algorithms.attacks._poisoning import without_local_steps
from comlad.algorithms.estimators import StateVectors
from comlad.config.fields import MomentumFactor, PositiveFloat

_GRADIENT = "gradient"


@dataclass(frozen=True, slots=True)
class WhitenedBall(Oppose):
    """Oppose the exact whitened gradient, from the edge of the neighborhoods that NNM mixes.

    Unlike `whitened-oppose`, it hides among the server's estimates, after error feedback. It
    requires softmax regression.

    Attacker knowledge: the training data of all subsets, the server's estimates of all honest
    devices, and the aggregator with its f.

    Args:
        damping: Added to the features' second moment, as a multiple of its mean eigenvalue.
        momentum: The weight of the previous whitened gradients.
    """

    damping: PositiveFloat = 2.0
    momentum: MomentumFactor = 0.95

    def _most_damaging(self, view: View) -> Vector:
        direction = -self.next_state(view)[_GRADIENT]
        estimates = view.uplink.honest.vectors
        shifted = self.farthest_along(view, direction, also_signs=True)
        candidates = [shifted, *farthest_neighbors(view, estimates, direction, self.f)]

        effect = aggregator_effect(view, self.aggregator, f=self.f, tolerate=self.tolerate)
        return max(candidates, key=lambda candidate: effect(candidate) @ direction)

    def next_state(self, view: View) -> StateVectors:
        return view.honest_vectors.cached((self, _GRADIENT), lambda: self._with_gradient(view))

    def _with_gradient(self, view: View) -> StateVectors:
        objective = without_local_steps(view.full_objective)
        features = objective.features[:]
        logits = features @ view.model.reshape(-1, objective.classes)
        errors = objective.derivatives(logits, slice(None))
        gradient = features.T @ errors / len(features)

        moment = features.T @ features / len(features)
        moment += self.damping * np.trace(moment) / len(moment) * np.eye(len(moment))
        whitened = np.linalg.solve(moment, gradient).ravel()
        return {_GRADIENT: whitened + self.momentum * view.state.get(_GRADIENT, 0.0)}
