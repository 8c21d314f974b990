"""An attack that clipping cannot stop: an update of honest length in a sharp direction."""

from dataclasses import dataclass

import numpy as np
from numpy.random import Generator, Philox

from comlad.algorithms.aggregation import Aggregation
from comlad.algorithms.attacks._gradients import mean_gradient
from comlad.algorithms.attacks._honest_vectors import unit
from comlad.algorithms.attacks._interface import Vector, View
from comlad.algorithms.attacks._optimal import Oppose, aggregator_effect
from comlad.algorithms.attacks._strike import clipping_radius
from comlad.algorithms.estimators import StateVectors
from comlad.config.fields import PositiveInt

# The state: the previous round's model and, after an attack, the harmful update and the mean of all
# updates in that round.
_MODEL = "model"
_UPDATE = "update"
_MEAN = "mean"
_ITERATIONS = 12
# A burst repeats its update, so its first round judges a direction by this many repetitions.
_REPETITIONS = 3
# An update needs no disguise if it has this fraction of the attainable effect.
_SUFFICIENT_EFFECT = 0.8


@dataclass(frozen=True, slots=True, kw_only=True)
class MaxLoss(Oppose):
    """Send the update of honest length that raises the loss most.

    This attack is comlad's own. The attackers infer the server's learning rate from its previous
    step, and find the update by projected gradient ascent. Clipping does not shorten this update.
    If the aggregator would filter it out, they instead shift the honest mean in the same direction,
    as far as the aggregator allows.

    The standard suite's "late burst" is this attack with `schedule = { first = -3, last = -1 }`.
    Also try an earlier burst if the learning rate decays to zero, or if the run may stop early.

    Attacker knowledge: the data of all subsets, the vectors of all honest devices, the aggregator
    and its f.

    Args:
        batch_size: The number of samples per subset in each of the 12 ascent steps.
    """

    batch_size: PositiveInt = 16

    def next_state(self, view: View) -> StateVectors:
        return self._state_after(view, is_striking=view.is_attacking)

    def _state_after(self, view: View, *, is_striking: bool) -> StateVectors:
        def compute() -> StateVectors:
            state = {_MODEL: view.model.copy()}
            if is_striking:  # waiting attackers need not simulate the honest devices
                state[_UPDATE] = self._harmful_update(view)
                state[_MEAN] = self._mean_with(view, state[_UPDATE])
            return state

        key = (self, "state", is_striking, *map(id, view.state.values()))
        return view.honest_vectors.cached(key, compute)

    def _most_damaging(self, view: View) -> Vector:
        harmful = np.resize(self._harmful_update(view), len(view.honest))
        disguised = self.farthest_along(view, harmful, also_signs=True)

        def progress(vector: Vector, aggregator: Aggregation) -> float:
            effect = aggregator_effect(view, aggregator, f=self.f, tolerate=self.tolerate)
            return float(effect(vector) @ harmful)

        unfiltered = progress(harmful, Aggregation.from_table({"kind": "mean"}))
        attainable = min(unfiltered, progress(disguised, self.aggregator))
        is_accepted = progress(harmful, self.aggregator) >= _SUFFICIENT_EFFECT * attainable
        return harmful if is_accepted else disguised

    def _harmful_update(self, view: View) -> Vector:
        """The update that locally maximizes the loss if the server averages, shape (Q,)."""

        def ascend() -> Vector:
            radius = clipping_radius(view)
            learning_rate = _learning_rate(view)
            rng = Generator(Philox(view.round))  # the same samples for all attackers

            # Continuing in the previous direction also exploits the server's momentum.
            direction = unit(view.state.get(_UPDATE, np.zeros_like(view.model)))
            repetitions = 1 if _UPDATE in view.state else _REPETITIONS
            for _ in range(_ITERATIONS):
                mean = self._mean_with(view, repetitions * radius * direction)
                model = view.model - learning_rate * mean
                gradient = mean_gradient(view, model, self.batch_size, rng)
                direction = unit(direction - unit(gradient))
            return radius * direction

        key = (self, "update", *map(id, view.state.values()))
        return view.honest_vectors.cached(key, ascend)

    def _mean_with(self, view: View, update: Vector) -> Vector:
        """The mean of all updates if the attackers send this one, shape (Q,)."""
        share = self.f / (self.f + len(view.honest_vectors))
        return share * update + (1 - share) * _honest_mean(view)


def _learning_rate(view: View) -> float:
    """Estimate the length of the server's step, relative to that of the mean update."""
    # Before the first attack, this round's mean stands in for the previous one.
    mean_norm = float(np.linalg.norm(view.state.get(_MEAN, _honest_mean(view))))
    if _MODEL not in view.state or mean_norm == 0:
        return 1.0  # as in federated averaging
    return float(np.linalg.norm(view.state[_MODEL] - view.model)) / mean_norm


def _honest_mean(view: View) -> Vector:
    """The honest mean without the imaginary parts of a complex-valued code, shape (Q,)."""
    return np.asarray(view.honest_vectors.mean[: len(view.model)])
