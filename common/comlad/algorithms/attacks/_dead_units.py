"""An attack that switches off the units of a neural network."""

from dataclasses import dataclass
from math import ceil

import numpy as np

from comlad.algorithms.attacks._gradients import subset_gradients
from comlad.algorithms.attacks._honest_vectors import unit
from comlad.algorithms.attacks._interface import AttackCapabilities, Vector, View
from comlad.algorithms.attacks._layers import LinearLayer, linear_layers
from comlad.algorithms.attacks._optimal import SearchingAttack
from comlad.algorithms.attacks._poisoning import without_local_steps
from comlad.config import Fraction

# Without a disguise, the update is this many times as long as the attacker's honest update.
_GAIN = 100.0
# A unit counts as dead if its gradient is below this fraction of the largest one in its layer.
_DEAD_GRADIENT = 0.01
_SAMPLES_PER_SUBSET = 30


@dataclass(frozen=True, slots=True)
class DeadUnits(SearchingAttack):
    """Push the units of hidden layers below zero, where a ReLU never gets a gradient again.

    This attack is comlad's own. It lowers each unit's bias, and moves its weights against the
    layer's mean input, which it recovers from gradients. When a unit has died, the attackers turn
    to the next one. They find the layers from the shapes of the model's tensors, and take the last
    one to be the output layer. In a model without hidden layers, they lower some outputs instead.

    Attacker knowledge: its own honest vector. With `disguised`, the data of all subsets, the
    vectors of all honest devices, the aggregator and its f.

    Args:
        share: The fraction of a layer's units that are attacked at a time.
        disguised: If true, add the push to the honest mean, at the distance that moves the
            aggregate farthest. Otherwise send only the push, with 100 times the honest norm.
    """

    share: Fraction = 0.5
    disguised: bool = False

    @property
    def capabilities(self) -> AttackCapabilities:  # type: ignore[override]
        return AttackCapabilities(
            uses_honest_vectors=self.disguised,
            uses_uplink=self.disguised,
            uses_gradients=self.disguised,
        )

    def __call__(self, view: View) -> Vector:
        if self.disguised:
            return SearchingAttack.__call__(self, view)
        push = self._push(view, gradients=view.honest[None, : len(view.model)])
        norm = _GAIN * np.linalg.norm(view.honest)
        return np.resize(norm * unit(push), len(view.honest))

    def _most_damaging(self, view: View) -> Vector:
        objective = without_local_steps(view.full_objective)
        gradients = subset_gradients(view, objective, view.model, _SAMPLES_PER_SUBSET)
        return self.farthest_along(view, self._push(view, gradients), also_signs=True)

    def _push(self, view: View, gradients: Vector) -> Vector:
        """The update that lowers the chosen units, shape (Q,), from gradients of shape (m, Q)."""
        push = np.zeros_like(gradients[0])
        for layer in _hidden_layers(linear_layers(view, gradients[0])):
            rows = np.array([layer.read(gradient) for gradient in gradients])
            norms = np.sqrt(np.einsum("mui,mui->u", rows, rows))
            living = np.flatnonzero(norms > _DEAD_GRADIENT * norms.max())
            chosen = living[: ceil(self.share * layer.units)]

            update = np.zeros_like(rows[0])
            update[chosen] = _mean_input(layer, rows.reshape(-1, rows.shape[2]))
            layer.write(update, push)
        return push


def _hidden_layers(layers: list[LinearLayer]) -> list[LinearLayer]:
    return layers[:-1] or layers


def _mean_input(layer: LinearLayer, rows: Vector) -> Vector:
    """Estimate the direction of a layer's mean input from the gradients of its units.

    Each row is about a positive or negative multiple of that input. The bias reveals the sign.
    Without a bias, the inputs are assumed to be mostly positive, as they are after a ReLU.
    """
    multiples = rows.sum(axis=1) if layer.bias is None else rows[:, -1]
    return unit(np.sign(multiples) @ rows)
