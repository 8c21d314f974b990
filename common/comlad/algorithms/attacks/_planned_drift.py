"""An attack that plans a small bias for every part of the run."""

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from comlad.algorithms.aggregation import NearestNeighborMixing
from comlad.algorithms.attacks._gradients import mean_gradient
from comlad.algorithms.attacks._honest_vectors import unit
from comlad.algorithms.attacks._interface import Vector, View
from comlad.algorithms.attacks._neighbors import farthest_neighbors
from comlad.algorithms.attacks._optimal import Oppose, aggregator_effect
from comlad.algorithms.attacks._poisoning import without_local_steps
from comlad.algorithms.estimators import StateVectors
from comlad.config.fields import MomentumFactor, PositiveFloat, PositiveInt
from comlad.problems import SoftmaxObjective

_PLAN = "plan"
# The simulated run has this many phases, each with one direction and several steps.
_PHASES = 20
_STEPS_PER_PHASE = 5
# The softmax temperature that makes the final accuracy differentiable.
_TEMPERATURE = 0.25
# The length of a finite difference. It is large enough for float32.
_DIFFERENCE = 0.01
# The simulated learning rate is halved at most this often.
_MAX_HALVINGS = 20


class _Point(NamedTuple):
    """A simulated model and its gradient, both of shape (Q,)."""

    model: Vector
    gradient: Vector


@dataclass(frozen=True, slots=True, kw_only=True)
class PlannedDrift(Oppose):
    """Bias each round in the direction that most harms the final model.

    This attack is comlad's own. In their first round, the attackers simulate 100 steps of gradient
    descent with a bias of fixed norm, and optimize the biases by backpropagation through that run.
    They minimize the final accuracy of softmax regression, and maximize the final loss of any other
    model. In each round, they then shift the honest mean in the planned direction, as far as the
    aggregator allows. Against NNM, they also try the farthest vectors that enough honest devices
    have as a neighbor. The plan takes about as much memory as 80 models.

    Attacker knowledge: the data of all subsets, the vectors of all honest devices, the aggregator
    with its f and its state, and the number of rounds.

    Args:
        rounds: The number of rounds in the run (default in an experiment file: `rounds`).
        batch_size: The number of samples per subset on which the run is simulated.
        learning_rate: The step size with which 100 simulated steps cover the whole run. It is
            halved until the simulated training converges.
        momentum: The weight of the previous gradients in the simulated honest momentum.
        bias: The norm of the bias that the attackers expect to add to each gradient.
        iterations: The number of times that the plan is improved, each with 200 gradients.
    """

    rounds: PositiveInt
    batch_size: PositiveInt = 256
    learning_rate: PositiveFloat = 1.0
    momentum: MomentumFactor = 0.0
    bias: PositiveFloat = 0.05
    iterations: PositiveInt = 10

    def next_state(self, view: View) -> StateVectors:
        if view.state:
            return view.state
        return view.honest_vectors.cached((self, _PLAN), lambda: {_PLAN: self._plan(view)})

    def _most_damaging(self, view: View) -> Vector:
        phase = min(view.round * _PHASES // self.rounds, _PHASES - 1)
        direction = np.resize(self.next_state(view)[_PLAN][phase], len(view.honest))
        shifted = self.farthest_along(view, direction, also_signs=True)
        if NearestNeighborMixing() not in self.aggregator.before:
            return shifted

        rows = view.honest_vectors.vectors[:, view.uplink.columns]
        candidates = [shifted, *farthest_neighbors(view, rows, direction, self.f)]
        effect = aggregator_effect(view, self.aggregator, f=self.f, tolerate=self.tolerate)
        return max(candidates, key=lambda candidate: float(effect(candidate) @ direction))

    @np.errstate(over="ignore", invalid="ignore")  # a simulated run may diverge
    def _plan(self, view: View) -> Vector:
        """The unit direction of the bias in each phase, shape (`_PHASES`, Q)."""
        plan: Vector = np.zeros((_PHASES, len(view.model)), view.model.dtype)
        rate = self._stable_rate(view, plan)
        for _ in range(self.iterations):
            path = self._simulate(view, plan, rate)
            directions = self._harmful_directions(view, path, rate)
            if not np.isfinite(directions).all():
                break
            plan = np.array([unit(row) for row in plan + directions])
        return plan

    def _stable_rate(self, view: View, no_bias: Vector) -> float:
        """The learning rate, halved until training without a bias shrinks the gradient."""
        initial_norm = np.linalg.norm(self._gradient_at(view, view.model))
        rate = self.learning_rate
        for _ in range(_MAX_HALVINGS):
            final = self._simulate(view, no_bias, rate)[-1]
            if np.linalg.norm(final.gradient) <= initial_norm:
                break
            rate /= 2
        return rate

    def _simulate(self, view: View, plan: Vector, rate: float) -> list[_Point]:
        """Train with the planned biases, and return the point at the end of each phase."""
        point = _Point(view.model, self._gradient_at(view, view.model))
        velocity = np.zeros_like(view.model)
        path = []
        for direction in plan:
            for _ in range(_STEPS_PER_PHASE):
                velocity += (1 - self.momentum) * (point.gradient - velocity)
                model = point.model - rate * (velocity + self.bias * direction)
                point = _Point(model, self._gradient_at(view, model))
            path.append(point)
        return path

    def _harmful_directions(self, view: View, path: list[_Point], rate: float) -> Vector:
        """The normalized gradient of the final harm with respect to each phase's bias."""
        # An adjoint is the gradient of the final quality, up to a constant factor.
        adjoint = _quality_gradient(view, path[-1])
        velocity_adjoint = np.zeros_like(adjoint)
        directions = []
        for point in reversed(path):
            total = np.zeros_like(adjoint)
            for _ in range(_STEPS_PER_PHASE):
                total += adjoint
                velocity_adjoint += (1 - self.momentum) * (adjoint - velocity_adjoint)
                adjoint = adjoint - rate * self._hessian_product(view, point, velocity_adjoint)
            directions.append(unit(total))
        return np.array(directions[::-1], view.model.dtype)

    def _hessian_product(self, view: View, point: _Point, vector: Vector) -> Vector:
        nearby = self._gradient_at(view, point.model + _DIFFERENCE * unit(vector))
        return (nearby - point.gradient) * (float(np.linalg.norm(vector)) / _DIFFERENCE)

    def _gradient_at(self, view: View, model: Vector) -> Vector:
        """The gradient of the mean loss, from the same samples throughout a round."""
        return mean_gradient(view, model, self.batch_size)


def _quality_gradient(view: View, final: _Point) -> Vector:
    """The direction in which the final model's smoothed accuracy rises, or its loss falls."""
    objective = without_local_steps(view.full_objective)
    if not isinstance(objective, SoftmaxObjective):
        return -final.gradient

    features = objective.features[:]
    logits = features @ final.model.reshape(-1, objective.classes) / _TEMPERATURE
    errors = objective.derivatives(logits, slice(None))
    # The derivative of a label's probability p is −p times that of the sample's loss.
    label_logits = logits[np.arange(len(logits)), objective.labels]
    probabilities = np.exp(label_logits - np.logaddexp.reduce(logits, axis=1))
    gradient = -features.T @ (probabilities[:, None] * errors)
    return np.asarray(gradient.ravel(), final.model.dtype)
