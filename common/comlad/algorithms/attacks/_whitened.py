"""An attack along the flat directions of the loss."""

from contextlib import suppress
from dataclasses import dataclass

import numpy as np
from numpy.random import Generator, Philox

from comlad.algorithms.attacks._gradients import subset_gradients
from comlad.algorithms.attacks._interface import Vector, View
from comlad.algorithms.attacks._layers import LinearLayer, linear_layers
from comlad.algorithms.attacks._optimal import Oppose
from comlad.algorithms.attacks._poisoning import without_local_steps
from comlad.algorithms.estimators import StateVectors
from comlad.config.fields import MomentumFactor, PositiveFloat
from comlad.errors import ConfigError
from comlad.problems import FiniteSumObjective, LabelledObjective

# The state has this vector, and a whitening basis under the index of each layer.
_GRADIENT = "gradient"
# The inputs of hidden layers change during training, so they are sampled again this often.
_ROUNDS_PER_ESTIMATE = 40
_INPUT_SAMPLES = 500
# BatchNorm cannot train on a single sample.
_SAMPLES_PER_GRADIENT = 2


@dataclass(frozen=True, slots=True)
class WhitenedOppose(Oppose):
    """Oppose the whitened gradient, which emphasizes the flat directions of the loss.

    This attack is comlad's own. A robust aggregator lets attackers move the aggregate by about the
    spread of the honest vectors. `oppose` spends that distance mostly on steep directions. This
    attack multiplies each linear layer's gradient by (A + λI)⁻¹, where A is the second moment of
    the layer's inputs. The attackers estimate A from the gradients of tiny batches, so they need
    only the shapes of the model's tensors.

    They try several distances along the whitened gradient, which defeats rules such as CAF, and
    along its signs, which saturates coordinate-wise rules.

    Attacker knowledge: the data of all subsets, the vectors of all honest devices, the aggregator
    and its f.

    Args:
        damping: λ, as a multiple of the mean eigenvalue of A. A large value whitens less.
        momentum: The weight of the previous gradients, which makes the direction persistent.
    """

    damping: PositiveFloat = 1.0
    momentum: MomentumFactor = 0.95

    def _most_damaging(self, view: View) -> Vector:
        state = self.next_state(view)
        gradient = state[_GRADIENT]
        whitened = gradient.copy()
        for index, layer in enumerate(linear_layers(view, gradient)):
            rows = layer.read(gradient)
            basis = state[str(index)]
            layer.write(rows - rows @ basis.T @ basis, whitened)
        return self.farthest_along(view, -whitened, also_signs=True)

    def next_state(self, view: View) -> StateVectors:
        # Attackers that have missed different rounds have different states.
        key = (self, "state", id(view.state.get(_GRADIENT)))
        return view.honest_vectors.cached(key, lambda: self._updated_state(view))

    def _updated_state(self, view: View) -> StateVectors:
        gradient = self.gradient(view) + self.momentum * view.state.get(_GRADIENT, 0.0)
        state = {**view.state, _GRADIENT: gradient}
        if not view.state or view.round % _ROUNDS_PER_ESTIMATE == 0:
            layers = linear_layers(view, gradient)
            for index, inputs in enumerate(_sample_inputs(view, layers)):
                state[str(index)] = whitening_basis(inputs, self.damping).astype(gradient.dtype)
        return state


def whitening_basis(inputs: Vector, damping: float) -> Vector:
    """Return a matrix B with I − BᵀB = λ (A + λI)⁻¹, for the second moment A of the rows.

    λ is `damping` times the mean eigenvalue of A. For inputs of shape (m, P), B has the shape
    (min(m, P), P), so even a wide layer needs little memory.
    """
    _, singular_values, directions = np.linalg.svd(inputs, full_matrices=False)
    eigenvalues = singular_values**2
    mean_eigenvalue = eigenvalues.sum() / inputs.shape[1] or 1.0
    removed_shares = eigenvalues / (eigenvalues + damping * mean_eigenvalue)
    return np.asarray(np.sqrt(removed_shares)[:, None] * directions)


def _sample_inputs(view: View, layers: list[LinearLayer]) -> list[Vector]:
    """Recover the directions of each layer's inputs, as a matrix with one row per sample."""
    objective = without_local_steps(view.full_objective)
    if isinstance(objective, LabelledObjective):
        # The gradient of a well-fitted sample would show only the regularizer.
        with suppress(ConfigError):  # the labels of a custom loss cannot be flipped
            objective = objective.with_flipped_labels()
    batches = 1
    if isinstance(objective, FiniteSumObjective):
        batches = max(_INPUT_SAMPLES // view.device_count, 1)

    rng = Generator(Philox(view.round))
    samples: list[list[Vector]] = [[] for _ in layers]
    for _ in range(batches):
        for gradient in subset_gradients(view, objective, view.model, _SAMPLES_PER_GRADIENT, rng):
            for layer, inputs in zip(layers, samples, strict=True):
                inputs.append(_main_direction(layer.read(gradient)))
    return [np.array(inputs, np.float64) for inputs in samples]


def _main_direction(rows: Vector) -> Vector:
    """The longest row scaled to norm 1; zero if the gradient has vanished or diverged."""
    norms = np.sqrt(np.einsum("ij,ij->i", rows, rows))
    longest = norms.argmax()
    if not 0 < norms[longest] < np.inf:
        return np.zeros(rows.shape[1])
    return np.asarray(rows[longest] / norms[longest])
