"""Adaptive attacks on audits and clipping, which use the training data that devices receive."""

from dataclasses import dataclass
from typing import Any

import numpy as np

from comlad.attacks._protocol import Vector, View
from comlad.attacks._wrong_data import LabelFlip
from comlad.compression import (
    Draws,
    Payload,
    RandomSparsification,
    TopK,
    chain_compressors,
    chain_stages,
)
from comlad.config import PositiveFloat, PositiveInt, Validated, require
from comlad.estimators import StateVectors
from comlad.problems import Objective

_PROGRESS = "progress"  # x* − x_0


@dataclass(frozen=True, slots=True)
class _NormBounded(Validated):
    """An attack that sends a direction of its choice with about the largest honest norm.

    Args:
        scale: The norm of the update, as a multiple of the largest norm of a subset's update.
    """

    scale: PositiveFloat = 1.2

    uses_gradients = True

    def _message(self, view: View, direction: Vector) -> Vector | Payload:
        updates = view.full_objective.gradients(view.model, np.arange(view.device_count))
        norm = self.scale * float(np.linalg.norm(updates, axis=1).max())
        vector = np.resize(direction, len(view.honest))  # complex codes are wider
        first, *others = chain_stages(view.compressor)
        if not (isinstance(first, RandomSparsification) and first.index == "auto"):
            return _with_norm(vector, norm)
        # The device draws its own coordinates, so it can send the largest ones instead.
        count = first.kept_count(len(vector))
        vector[np.argsort(-np.abs(vector), kind="stable")[count:]] = 0
        norm *= (len(vector) / count) ** (0.5 if first.scaled else -0.5)  # as rand-k changes it
        top_k = chain_compressors([TopK(count, first.dtype), *others])
        return top_k.compress(_with_norm(vector, norm), Draws(lambda: view.rng))


@dataclass(frozen=True, slots=True)
class ModelNegation(_NormBounded):
    """Train the model locally, then push the server's model in the opposite direction.

    The attacker runs gradient descent on all data from the first model that it receives, x_0, to
    x*. It then sends x* − x_0 as its gradient in every round. Its norm is close to the honest
    norms, so clipping hardly reduces it. If rand-k lets devices draw their own coordinates, the
    attacker sends the largest ones.

    Attacker knowledge: the data of all subsets, which every device receives with redrawn tasks.

    Args:
        steps: The number of gradient steps. The step size starts at 1, and is halved whenever a
            step overshoots.
    """

    steps: PositiveInt = 100

    def __call__(self, view: View) -> Vector | Payload:
        return self._message(view, self.next_state(view)[_PROGRESS])

    def next_state(self, view: View) -> StateVectors:
        return view.state or view.honest_vectors.cached(self, lambda: self._train(view))

    def _train(self, view: View) -> StateVectors:
        objective, model, rate = without_local_steps(view.full_objective), view.model, 1.0
        gradient = _mean_gradient(objective, model, view)
        for _ in range(self.steps):
            following = _mean_gradient(objective, model - rate * gradient, view)
            if following @ gradient >= 0:
                model, gradient = model - rate * gradient, following
            else:
                rate /= 2
        return {_PROGRESS: (model - view.model).astype(view.honest.dtype)}


@dataclass(frozen=True, slots=True)
class ClassSwap(_NormBounded):
    """The gradient of all data with swapped classes, at the largest norm that clipping allows.

    Classes are swapped as in `label-flip`, and the update is scaled and sparsified as in
    `model-negation`. With `schedule = { first = 80 }`, this is a sleeper attack: the devices behave
    honestly until little time is left to repair the model.

    Attacker knowledge: the data of all subsets, which every device receives with redrawn tasks.
    """

    def __call__(self, view: View) -> Vector | Payload:
        swapped = LabelFlip().poisoned(without_local_steps(view.full_objective))
        return self._message(view, _mean_gradient(swapped, view.model, view))


@dataclass(frozen=True, slots=True)
class SelectiveOmission:
    """Send only honest updates, but no reply if the task consists mostly of certain classes.

    No reply is wrong, so no audit fails, but the model sees these classes less often. Networked
    rounds wait for the missing replies as they do for `crash`.

    Attacker knowledge: the labels of its own subsets.

    Args:
        classes: The labels to suppress. If the problem has no labels, the numbers of the subsets.
    """

    classes: tuple[int, ...] = (1, 3, 8, 9)

    uses_gradients = True  # it reads the labels

    def __post_init__(self) -> None:
        require(bool(self.classes), "classes", [], "must name at least one class")

    def __call__(self, view: View) -> Vector | None:
        data: Any = without_local_steps(view.objective)
        labels = view.subsets
        if hasattr(data, "labels"):
            by_subset = np.split(data.labels, np.cumsum(data.sizes)[:-1])
            labels = np.concatenate([by_subset[subset] for subset in view.subsets])
        return None if np.isin(labels, self.classes).mean() >= 0.5 else view.honest


def without_local_steps(objective: Objective) -> Objective:
    """The problem's own objective, even if the view's objective returns local updates."""
    return getattr(objective, "base", objective)


def _mean_gradient(objective: Objective, model: Vector, view: View) -> Vector:
    mean: Vector = objective.gradients(model, np.arange(view.device_count)).mean(axis=0)
    return mean


def _with_norm(vector: Vector, norm: float) -> Vector:
    return vector * (norm / (float(np.linalg.norm(vector)) or 1.0))
