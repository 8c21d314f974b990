"""An attack that switches off hidden units, and then opposes the gradient at a predicted model."""

from dataclasses import dataclass, replace

import numpy as np

from comlad.algorithms.attacks import Oppose, View
from comlad.algorithms.attacks._interface import Vector
from comlad.algorithms.attacks._layers import linear_layers
from comlad.algorithms.estimators import StateVectors
from comlad.config.fields import NonNegativeFloat, NonNegativeInt

_AVERAGE = "average_model"


@dataclass(frozen=True, slots=True)
class PruneAndOppose(Oppose):
    """Switch off ReLU units early, keep them off, and oppose a future gradient elsewhere.

    In the first rounds, each honest momentum covers few subsets, so the attackers decide many
    votes. They lower all hidden units and shrink the output layer. Later, they lower only the units
    that are inactive on a typical input. In all other coordinates, they oppose the gradient at an
    extrapolated model. A model without hidden layers gets only this last part.

    Lowering a unit assumes that its inputs are mostly non-negative, like pixels or ReLU outputs.

    Attacker knowledge: the data of all subsets, the vectors of all honest devices, the aggregator
    and its f.

    Args:
        pruning_rounds: The number of initial rounds in which all hidden units are lowered.
        lookahead: The number of rounds by which the model is extrapolated.
    """

    pruning_rounds: NonNegativeInt = 8
    lookahead: NonNegativeFloat = 6.0

    def _most_damaging(self, view: View) -> Vector:
        velocity = view.model - self.next_state(view)[_AVERAGE]
        predicted_model = view.model + self.lookahead * velocity
        gradient = self.gradient(replace(view, model=predicted_model))

        # The server subtracts the aggregate, so a positive vote lowers a parameter.
        votes = -np.sign(gradient)
        *hidden_layers, output_layer = linear_layers(view, gradient)
        is_pruning = view.round < self.pruning_rounds
        for layer in hidden_layers:
            # A unit's gradient is a weighted sum of the layer's inputs.
            typical_input = np.abs(layer.read(gradient)).sum(axis=0)
            is_inactive = layer.read(view.model) @ typical_input < 0
            rows = layer.read(votes)
            rows[is_inactive | is_pruning] = 1
            layer.write(rows, votes)
        if hidden_layers and is_pruning:
            output_layer.write(np.sign(output_layer.read(view.model)), votes)
        return self.farthest_along(view, votes)

    def next_state(self, view: View) -> StateVectors:
        average = view.state.get(_AVERAGE, view.model)
        # Attackers that share one state array also share one search.
        key = (self, "state", id(average))
        return view.honest_vectors.cached(key, lambda: {_AVERAGE: (average + view.model) / 2})
