"""A backdoor attack that hides in the rounding tolerance of audits."""

from dataclasses import dataclass

import numpy as np

from comlad.attacks._adaptive import without_local_steps
from comlad.attacks._protocol import Vector, View
from comlad.config import PositiveFloat, Validated
from comlad.problems import Trigger, rounding_bound


@dataclass(frozen=True, slots=True)
class ToleranceBackdoor(Validated):
    """The honest update, shifted toward a backdoor by less than a rounding tolerance.

    Each coordinate moves by `size` τ max|g| in the direction of the gradient on samples with the
    trigger, where g is the honest update and τ is the rounding bound. In coordinates whose honest
    gradients are 0, Adam turns the shift into a full step.

    Attacker knowledge: the data of its own subsets.

    Args:
        trigger: The pattern and its target, as for `backdoor`.
        size: The shift in units of τ; the tolerance of audits is at least 2.
    """

    trigger: Trigger | None = None
    size: PositiveFloat = 1.8

    uses_gradients = True

    def __post_init__(self) -> None:
        Validated.__post_init__(self)
        if self.trigger is None:
            object.__setattr__(self, "trigger", Trigger())

    def __call__(self, view: View) -> Vector:
        assert self.trigger is not None
        clean = without_local_steps(view.objective)
        wanted = self.trigger.poisoned(clean).gradients(view.model, view.subsets).sum(axis=0)
        bound = rounding_bound(clean, view.samples[0].shape[-1] if view.samples else None)
        shift = self.size * bound * float(np.abs(view.honest).max())
        return view.honest + shift * np.resize(np.sign(wanted), len(view.honest))
