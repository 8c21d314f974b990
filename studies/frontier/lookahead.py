"""An attack that exploits the predictability of rotating tasks."""

from dataclasses import dataclass

import numpy as np

from comlad.algorithms.attacks import Oppose


@dataclass(frozen=True)
class Lookahead(Oppose):
    """Oppose mainly the subsets that the attackers hold in this round and the next.

    The honest devices compute these subsets least often, so they defend them least. The attackers
    must hold consecutive tasks. With redrawn tasks, the prediction is only a guess.

    Args:
        first_task: The lowest of the attackers' tasks in round 0.
        focus: The weight that a subset gains for each attacker and round in which it is held.
    """

    first_task: int = 0
    focus: float = 0.5

    def gradient(self, view):
        count = view.device_count
        load = len(view.subsets)
        weights = np.ones(count)
        for round in (view.round, view.round + 1):
            tasks = (self.first_task + round * load + np.arange(self.f)) % count
            held = view.coding.subsets(tasks, view.permutation)
            weights += self.focus * np.bincount(held.ravel(), minlength=count)

        gradients = view.full_objective.gradients(view.model, np.arange(count))
        return weights @ gradients
