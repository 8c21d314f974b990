"""Attacks that switch off the units of a neural network."""

from dataclasses import dataclass
from math import ceil

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.attacks._gradients import subset_gradients
from comlad.algorithms.attacks._honest_vectors import unit
from comlad.algorithms.attacks._interface import AttackCapabilities, Vector, View
from comlad.algorithms.attacks._layers import LinearLayer, linear_layers, normalization_biases
from comlad.algorithms.attacks._optimal import SearchingAttack
from comlad.algorithms.attacks._poisoning import without_local_steps
from comlad.config.fields import Fraction, Validated
from comlad.problems import FiniteSumObjective, ObjectiveCapabilities

# Without a disguise, the update is this many times as long as the attacker's honest update.
_GAIN = 100.0
# A unit counts as dead if its gradient is below this fraction of the largest one in its layer.
_DEAD_GRADIENT = 1e-4
_SAMPLES_PER_SUBSET = 30


@dataclass(frozen=True, slots=True)
class DeadUnits(Validated):
    """Push the units of hidden layers below zero, where a ReLU never gets a gradient again.

    This attack is comlad's own. It lowers each unit's bias, and moves its weights against the
    layer's mean input, which it recovers from gradients. When a unit has died, the attackers turn
    to the next one. They find the layers from the shapes of the model's tensors, and take the last
    one to be the output layer. In a model without hidden layers, they lower some outputs instead.
    They also lower the biases of normalization layers.

    The update contains only this push, with 100 times the honest norm. It suits defenses that clip.

    Attacker knowledge: its own subsets, or with a training script only its own update.

    Args:
        share: The fraction of a layer's units that are attacked at a time.
    """

    share: Fraction = 0.5

    def __call__(self, view: View) -> Vector:
        push = _push(view, _own_gradients(view), self.share)
        norm = _GAIN * np.linalg.norm(view.honest)
        # A complex-valued code sends 2Q numbers, so `np.resize` repeats the push to fill them.
        return np.resize(norm * unit(push), len(view.honest))


@dataclass(frozen=True, slots=True)
class DisguisedDeadUnits(SearchingAttack):
    """The push of `dead-units`, added to the honest mean so that it does not look like an outlier.

    This attack is comlad's own. As in `oppose`, the attackers try several distances from the mean,
    and send the candidate that moves the aggregate farthest.

    Attacker knowledge: the data of all subsets, the vectors of all honest devices, the aggregator
    and its f.

    Args:
        share: The fraction of a layer's units that are attacked at a time.
    """

    share: Fraction = 0.5

    capabilities = AttackCapabilities(uses_gradients=True)

    def _most_damaging(self, view: View) -> Vector:
        objective = without_local_steps(view.full_objective)
        gradients = subset_gradients(view, objective, view.model, _SAMPLES_PER_SUBSET)
        return self.farthest_along(view, _push(view, gradients, self.share), also_signs=True)


def _own_gradients(view: View) -> Vector:
    """The gradients of the device's subsets, or only the update of a script; shape (m, Q)."""
    if ObjectiveCapabilities.of(view.objective).runs_scripts:
        return view.honest[None]

    # The honest vector may contain momentum, in which a dead unit still looks alive.
    objective = without_local_steps(view.objective)
    if view.samples is None or not isinstance(objective, FiniteSumObjective):
        return objective.gradients(view.model, view.subsets)
    first_batches = [np.atleast_2d(samples)[0] for samples in view.samples]
    return objective.sampled_gradients(view.model, view.subsets, first_batches)


def _push(view: View, gradients: Vector, share: float) -> Vector:
    """The update that lowers the chosen units, shape (Q,), from gradients of shape (m, Q)."""
    push: Vector = np.zeros_like(gradients[0])
    layers = linear_layers(view, gradients[0])
    shifts = normalization_biases(view, layers)
    for shift in shifts:
        chosen = _chosen_units(gradients[:, shift.slice, None], share)
        push[shift.slice][chosen] = 1

    for layer in _hidden_layers(view, layers):
        rows = np.array([layer.read(gradient) for gradient in gradients])
        if shifts and _precedes_batch_norm(layer, rows):
            continue
        update = np.zeros_like(rows[0])
        update[_chosen_units(rows, share)] = _mean_input(layer, rows.reshape(-1, rows.shape[2]))
        layer.write(update, push)
    return push


def _hidden_layers(view: View, layers: list[LinearLayer]) -> list[LinearLayer]:
    # A script's tensors are sorted by name, so any of them could belong to a hidden layer.
    if len(layers) == 1 or ObjectiveCapabilities.of(view.objective).runs_scripts:
        return layers
    return layers[:-1]


def _chosen_units(rows: Vector, share: float) -> NDArray[np.intp]:
    """The first living units of a layer, from its gradients of shape (m, units, inputs)."""
    norms = np.sqrt(np.einsum("mui,mui->u", rows, rows))
    living = np.flatnonzero(norms > _DEAD_GRADIENT * norms.max())
    return living[: ceil(share * len(norms))]


def _precedes_batch_norm(layer: LinearLayer, rows: Vector) -> bool:
    """BatchNorm cancels any shift, so the layer before it has no bias, or a useless one."""
    if layer.bias is None:
        return True
    return bool(np.abs(rows[..., -1]).max() <= _DEAD_GRADIENT * np.abs(rows).max())


def _mean_input(layer: LinearLayer, rows: Vector) -> Vector:
    """Estimate the direction of a layer's mean input from the gradients of its units.

    Each row is about a positive or negative multiple of that input. The bias reveals the sign.
    Without a bias, the inputs are assumed to be mostly positive, as they are after a ReLU.
    """
    multiples = rows.sum(axis=1) if layer.bias is None else rows[:, -1]
    return unit(np.sign(multiples) @ rows)
