"""The gradients of all data subsets, for attackers that hold all of the data."""

import numpy as np
from numpy.random import Generator, Philox

from comlad.algorithms.attacks._interface import Vector, View
from comlad.algorithms.attacks._poisoning import without_local_steps
from comlad.problems import FiniteSumObjective, Objective


def mean_gradient(
    view: View, model: Vector, max_samples: int, rng: Generator | None = None
) -> Vector:
    """Estimate the gradient of the mean loss at a model, shape (Q,); see `subset_gradients`."""
    objective = without_local_steps(view.full_objective)
    gradients = subset_gradients(view, objective, model, max_samples, rng)
    return np.asarray(gradients.mean(axis=0))


def subset_gradients(
    view: View,
    objective: Objective,
    model: Vector,
    max_samples: int | None,
    rng: Generator | None = None,
) -> Vector:
    """Estimate the gradient of each subset at a model, shape (N, Q).

    At most `max_samples` samples per subset are used; None uses all. Without `rng`, all attackers
    draw the same samples throughout a round.
    """
    subsets = np.arange(view.device_count)
    if max_samples is None or not isinstance(objective, FiniteSumObjective):
        return np.asarray(objective.gradients(model, subsets))

    if rng is None:
        rng = Generator(Philox(view.round))
    has_samples = objective.sizes > 0
    samples = [
        rng.choice(size, min(size, max_samples), replace=False)
        for size in objective.sizes[has_samples]
    ]
    gradients = np.zeros((len(subsets), len(model)), objective.dtype)
    gradients[has_samples] = objective.sampled_gradients(model, subsets[has_samples], samples)
    return gradients
