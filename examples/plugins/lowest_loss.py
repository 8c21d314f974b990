"""An aggregator that picks the update with the lowest validation loss, and counts the wins."""

from dataclasses import dataclass

import numpy as np

from comlad.algorithms.aggregation import AggregatorCapabilities


@dataclass(frozen=True)
class LowestLoss:
    capabilities = AggregatorCapabilities(uses_state=True, uses_validation=True)

    def shortfall(self, n, f):
        return None if n > 0 else "needs an update"

    def __call__(self, vectors, context):
        row = np.argmin([context.validation_loss(vector) for vector in vectors])
        winner = context.devices[row]
        wins = context.states.get(winner, 0) + 1
        return context.select(row, vectors), {winner: wins}
