"""An attack on the duration of an audited run: each attacker forces a rollback to round 0."""

from dataclasses import dataclass

import numpy as np

from comlad.algorithms.attacks import AttackCapabilities, View
from comlad.algorithms.estimators import StateVectors, Vector

_GAIN = 100.0


@dataclass(frozen=True)
class RollbackRelay:
    """Leave a chain of hidden wrong updates, get caught late, and hand over to the next attacker.

    A hidden update is the honest mean, which evades the audits that are drawn by distance. The
    waiting attackers are honest, so follow-up audits do not catch them.

    Attacker knowledge: the vectors of all honest devices.

    Args:
        gap: The number of rounds from one hidden update to the next.
        reveal: The kept round from which the active attacker sends outliers, to get caught.
    """

    gap: int = 3
    reveal: int = 36

    capabilities = AttackCapabilities(uses_honest_vectors=True)

    def __call__(self, view: View) -> Vector:
        starts = self.next_state(view)["starts"]
        attackers = sorted(set(range(view.device_count)) - set(view.honest_vectors.devices))
        if attackers.index(view.device) != len(starts) - 1:
            return view.honest

        kept_rounds = view.round - int(starts[-1])
        if kept_rounds >= self.reveal:
            return -_GAIN * view.honest
        if kept_rounds % self.gap == 0:
            return view.honest_vectors.mean
        return view.honest

    def next_state(self, view: View) -> StateVectors:
        """Remember the initial model, and the rounds that have started from it."""
        initial_model = view.state.get("initial_model", view.model.copy())
        starts = view.state.get("starts", np.empty(0))
        if np.array_equal(view.model, initial_model):
            starts = np.append(starts, view.round)
        return {"initial_model": initial_model, "starts": starts}
