"""Honest computation on wrong data: flipped labels, a different task or a corrupted gradient."""

from dataclasses import dataclass
from typing import Literal

import numpy as np

from comlad.attacks._protocol import Vector, View
from comlad.config import FiniteFloat, Validated
from comlad.errors import ConfigError
from comlad.problems import LabelledObjective, Objective


@dataclass(frozen=True, slots=True)
class LabelFlip:
    """Honest training on flipped labels (data poisoning).

    As in Karimireddy et al., ICML 2021, label y becomes K − 1 − y, where K is the number of
    classes. Regression targets and ±1 labels are negated. The estimator's state, such as momentum,
    is also computed from the flipped labels.

    Attacker knowledge: the data of its own subsets.
    """

    def poisoned(self, objective: Objective) -> Objective:
        if not isinstance(objective, LabelledObjective):
            raise ConfigError("the attack requires a problem with labels", code="conflict")
        return objective.with_flipped_labels()

    def __call__(self, view: View) -> Vector:
        return view.honest


@dataclass(frozen=True, slots=True)
class WrongTask:
    """A valid coded vector that belongs to another device's task.

    Only a comparison with the assigned task can detect it.

    Attacker knowledge: the vectors of all honest devices; for "next", the next task's subsets.

    Args:
        choose: "farthest" sends the honest vector that is farthest from the honest mean; "next"
            sends the vector of the task after the device's own.
    """

    choose: Literal["farthest", "next"] = "farthest"

    @property
    def uses_honest_vectors(self) -> bool:
        return self.choose == "farthest"

    @property
    def uses_gradients(self) -> bool:
        return self.choose == "next"

    def __call__(self, view: View) -> Vector:
        if self.choose == "next":
            return view.coded_gradient((view.task + 1) % view.device_count)
        honest = view.honest_vectors
        return honest[int(honest.squared_distances.argmax())]


@dataclass(frozen=True, slots=True)
class PartialCorruption(Validated):
    """The coded vector with one of its d gradients corrupted.

    One randomly chosen gradient is scaled before encoding. With d = 1, this scales the whole
    vector.

    Attacker knowledge: its own gradients.

    Args:
        factor: The multiplier of the corrupted gradient.
    """

    factor: FiniteFloat = -2.0

    uses_gradients = True

    def no_effect(self, devices: int, rounds: int) -> str | None:
        return None if self.factor != 1 else "factor = 1 sends the honest vector; try factor = -2"

    def __call__(self, view: View) -> Vector:
        weights = np.ones(len(view.subsets))
        weights[view.rng.integers(len(weights))] = self.factor
        return view.coded_gradient(view.task, weights=weights)
