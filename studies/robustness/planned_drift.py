"""An attack that plans the whole run, and hides among the neighbors that NNM mixes."""

from dataclasses import dataclass
from itertools import combinations

import numpy as np

from comlad.algorithms.attacks import Oppose, View
from comlad.algorithms.attacks._honest_vectors import unit
from comlad.algorithms.attacks._interface import Vector
from comlad.algorithms.attacks._optimal import aggregator_effect
from comlad.algorithms.attacks._poisoning import without_local_steps
from comlad.algorithms.estimators import StateVectors
from comlad.config.fields import MomentumFactor, PositiveFloat, PositiveInt

_PLAN = "plan"
_PLAN_STEPS = 100
_PLAN_ITERATIONS = 30
_BALL_ITERATIONS = 40
# Stay inside a neighborhood, with a margin for rounding and a larger one for ARC's clipping.
_MARGINS = (0.995, 0.95)


@dataclass(frozen=True, slots=True)
class PlannedDrift(Oppose):
    """Bias each round in the direction that most lowers the accuracy of the final model.

    In their first round, the attackers simulate gradient descent with a bias of fixed norm, and
    optimize all biases by backpropagation through the run. In each round, they then send the
    farthest vector in the planned direction that enough honest devices have as a neighbor in NNM.

    The attack requires softmax regression. It enumerates groups of devices, so it suits small runs.

    Attacker knowledge: the training data of all subsets, the vectors of all honest devices, the
    aggregator and its f, the number of rounds and the learning rate.

    Args:
        rounds: The number of rounds in the run.
        learning_rate: The step size with which 100 simulated steps cover the whole run.
        momentum: The weight of the previous gradients in the simulated honest momentum.
        bias: The norm of the bias that the attackers expect to add to each gradient.
        temperature: The softmax temperature that makes the final accuracy differentiable.
    """

    rounds: PositiveInt = 100
    learning_rate: PositiveFloat = 0.5
    momentum: MomentumFactor = 0.9
    bias: PositiveFloat = 0.15
    temperature: PositiveFloat = 0.25

    def _most_damaging(self, view: View) -> Vector:
        step = int((view.round + 0.5) / self.rounds * _PLAN_STEPS)
        plan = self.next_state(view)[_PLAN]
        direction = plan[min(step, _PLAN_STEPS - 1)]

        columns = view.uplink.columns
        rows = view.honest_vectors.vectors[:, columns]
        candidates = [self.farthest_along(view, direction, also_signs=True)]
        for neighbor in farthest_neighbors(rows, unit(direction[columns]), self.f):
            candidate = view.honest_vectors.mean.copy()
            candidate[columns] = neighbor
            candidates.append(candidate)

        effect = aggregator_effect(view, self.aggregator, f=self.f, tolerate=self.tolerate)
        return max(candidates, key=lambda candidate: effect(candidate) @ direction)

    def next_state(self, view: View) -> StateVectors:
        if view.state:
            return view.state
        return view.honest_vectors.cached((self, _PLAN), lambda: {_PLAN: self._plan(view)})

    def _plan(self, view: View) -> Vector:
        """The unit direction of the bias in each simulated step, shape (steps, Q)."""
        objective = without_local_steps(view.full_objective)
        features = objective.features[:]
        targets = np.eye(objective.classes)[objective.labels]
        model = view.model.reshape(-1, objective.classes)

        plan = np.zeros((_PLAN_STEPS, *model.shape))
        for _ in range(_PLAN_ITERATIONS):
            plan += self._harmful_directions(plan, model, features, targets)
            plan /= np.linalg.norm(plan, axis=(1, 2), keepdims=True)
        return plan.reshape(_PLAN_STEPS, -1)

    def _harmful_directions(
        self, plan: Vector, model: Vector, features: Vector, targets: Vector
    ) -> Vector:
        """The normalized gradient of the final error rate with respect to each step's bias."""
        velocity = np.zeros_like(model)
        history = []
        for direction in plan:
            probabilities = softmax(features @ model)
            history.append(probabilities)
            gradient = features.T @ (probabilities - targets) / len(features)
            velocity += (1 - self.momentum) * (gradient - velocity)
            model = model - self.learning_rate * (velocity + self.bias * direction)

        # An adjoint is the gradient of the final accuracy, up to a constant factor.
        probabilities = softmax(features @ model / self.temperature)
        adjoint = features.T @ _softmax_derivative(probabilities, targets)
        velocity_adjoint = np.zeros_like(model)
        directions = []
        for probabilities in reversed(history):
            directions.append(adjoint / np.linalg.norm(adjoint))
            velocity_adjoint += (1 - self.momentum) * (adjoint - velocity_adjoint)
            changes = _softmax_derivative(probabilities, features @ velocity_adjoint)
            adjoint -= self.learning_rate * features.T @ changes / len(features)
        return np.array(directions[::-1])


def farthest_neighbors(rows: Vector, direction: Vector, f: int) -> Vector:
    """Approximate, for each group of n − 2f honest rows, their farthest common neighbor.

    If such a group mixes in all attackers, the trimmed mean can drop the other f honest rows.
    """
    size = len(rows) - f
    groups = np.array(list(combinations(range(len(rows)), size)))
    members = rows[groups]
    distances = np.linalg.norm(rows[:, None] - rows, axis=2)
    squared_radii = np.sort(distances)[groups, size] ** 2

    # The farthest point in an intersection of balls is a weighted mean of their centers, plus a
    # shift along the direction. Raise the weights of the balls that do not yet contain it.
    weights = np.ones(groups.shape)
    for _ in range(_BALL_ITERATIONS):
        weights /= weights.sum(axis=1, keepdims=True)
        centers = weights[:, None] @ members
        offsets = members - centers
        slack = squared_radii - np.einsum("gmk,gmk->gm", offsets, offsets)
        lengths = np.sqrt((weights * slack).sum(axis=1, keepdims=True).clip(min=0))
        excess = lengths**2 - 2 * lengths * (offsets @ direction) - slack
        weights *= np.exp(np.tanh(excess / (squared_radii.mean() or 1)))
    return np.vstack([centers[:, 0] + margin * lengths * direction for margin in _MARGINS])


def softmax(logits: Vector) -> Vector:
    logits = np.asfortranarray(logits)  # speeds up the reductions over short rows
    weights = np.exp(logits - logits.max(axis=1, keepdims=True))
    return weights / weights.sum(axis=1, keepdims=True)


def _softmax_derivative(probabilities: Vector, changes: Vector) -> Vector:
    """Multiply each row of `changes` by the Jacobian of that sample's softmax."""
    mean_changes = (probabilities * changes).sum(axis=1, keepdims=True)
    return probabilities * (changes - mean_changes)
