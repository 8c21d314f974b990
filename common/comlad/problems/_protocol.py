"""The interface of problems and objective functions, and the rounding error of their gradients."""

import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, Protocol, runtime_checkable

import numpy as np
from numpy.random import Generator
from numpy.typing import NDArray

from comlad.datasets import Arrays, Data

# An array of any shape. Models have the objective's dtype: float64, or float32 for a network.
Vector = NDArray[Any]
Floats = NDArray[np.float64]
Indices = NDArray[np.intp]

# The buffers of a model that has none.
NO_BUFFERS: Vector = np.frombuffer(b"", np.float32)

# Deliberately generous: a loose bound costs little accuracy, but a tight one accuses honest
# devices. docs/concepts/reproducibility.md has measurements of both.
_MARGIN = 64


class Objective(Protocol):
    """The functions f_1..f_N on a given dataset.

    Inherit from this class to get the defaults: float64, x_0 = 0, and the loss as the only metric.
    """

    dtype: np.dtype[Any] = np.dtype(np.float64)  # of gradients, and of the updates from them
    threads: int = 1  # how many threads can compute gradients at once, each at its own model
    evaluation_every: int = 1  # the default of [evaluation] every
    evaluation_samples: int | Literal["all"] = "all"  # the default of [evaluation] samples

    @property
    def dimension(self) -> int:
        """Q, the number of parameters."""

    def initial(self, rng: Generator) -> Floats:
        """The initial model x_0, shape (Q,)."""
        return np.zeros(self.dimension)

    def initial_buffers(self) -> Vector:
        """The initial buffers, float32 or float64 with shape (B,); empty by default.

        Buffers are state that training changes without gradients, such as BatchNorm's running
        statistics. They are not part of x, and are neither compressed nor seen by the aggregator.
        """
        return NO_BUFFERS

    def with_buffers(self, buffers: Vector) -> "Objective":
        """A copy that evaluates, exports and starts to train with these buffers, shape (B,)."""
        return self

    def trained_buffers(self) -> Vector | None:
        """The buffers of a `with_buffers` copy after its gradients; None if unchanged."""
        return None

    def gradients(self, model: Vector, subsets: Indices) -> Vector:
        """The gradient of f_k for each k in `subsets`, as a new array of shape (M, Q).

        Each row must be bitwise independent of the other subsets in the call, so that results do
        not depend on how devices are distributed over processes.
        """

    def loss(self, model: Floats) -> float:
        """The training loss: F or F/N, depending on the problem."""

    def evaluate(self, model: Floats) -> Mapping[str, float]:
        """The model's metrics by name: "loss", and optionally others such as "accuracy"."""
        return {"loss": self.loss(model)}

    def named_arrays(self, model: Floats) -> Arrays:
        """A neural network's tensors by name, for model.safetensors; empty for other models."""
        return {}

    def export(self, model: Vector, directory: Path) -> bool:
        """Save the model in its library's format; return False to use `named_arrays` instead."""
        return False

    def check_batches(self, batch_size: int | None) -> None:
        """Raise ConfigError if a subset cannot train with this batch size (None: full batch)."""
        return


@runtime_checkable
class PredictingObjective(Protocol):
    """An objective whose model predicts the labels of samples."""

    held_out: Arrays  # the `features` and `labels` of the evaluation samples; may be empty

    def outputs(self, model: Floats, features: NDArray[Any]) -> Vector | None:
        """Logits (m, K) or regression outputs (m, 1) for encoded features; None if neither."""


@runtime_checkable
class LinearProblem(Protocol):
    """A problem whose outputs are z @ weights + bias for encoded features z."""

    def coefficients(self, model: Floats, features: int) -> Floats:
        """The weights of P features, with the bias as the last row; shape (P + 1, outputs)."""


class PartialObjective(Protocol):
    """An objective that computes selected gradient coordinates faster than full gradients."""

    def gradients_at(self, model: Vector, subsets: Indices, coordinates: Indices) -> Vector:
        """A new array that is bitwise equal to `gradients(model, subsets)[:, coordinates]`."""


@runtime_checkable
class FiniteSumObjective(Protocol):
    """An objective whose f_k are sums over samples, and which supports minibatch gradients."""

    @property
    def sizes(self) -> Indices:
        """The number of samples per subset, shape (N,)."""

    def sampled_gradients(
        self, model: Vector, subsets: Indices, samples: Sequence[Indices]
    ) -> Vector:
        """Minibatch gradients of f_k, as a new array of shape (P, Q).

        Row p uses the subset k = `subsets[p]`, which may repeat, and the minibatch `samples[p]`:
        one or more indices into D_k. It is an unbiased estimate of the gradient if the samples are
        drawn uniformly. Each row must be bitwise independent of the other rows.
        """


@runtime_checkable
class ScaledObjective(Protocol):
    """An objective that can compute f_k without the samples of other subsets.

    Its training data has the layout of `comlad.datasets.Data`, including `scales` and `classes`.
    Each device then receives only the subsets that it can be assigned, instead of all data.
    """

    @property
    def scales(self) -> Floats:
        """The factor s_k of each subset's summed loss in f_k, shape (N,)."""


@runtime_checkable
class ClippingObjective(ScaledObjective, Protocol):
    """An objective with per-sample gradient clipping, which [privacy] requires.

    If f_k has a data-independent term, a method `regularizer_gradient(model)` returns its gradient.
    """

    @property
    def sizes(self) -> Indices:
        """The number of samples per subset, shape (N,)."""

    def clipped_gradients(self, model: Vector, subsets: Indices, clips: Floats) -> Floats:
        """The unscaled sum of each subset's clipped per-sample gradients, shape (M, Q).

        A sample's gradient must not depend on other samples, and counts as 0 if it is not finite.
        No sample value may cause an error, either here or when the objective is constructed. Before
        the run, this method is called without subsets and may raise ConfigError to refuse the run.

        `clips` has the maximum gradient norm of every sample in all subsets, shape (m,).
        """


@runtime_checkable
class LabelledObjective(Protocol):
    """An objective with labels that an attack can flip."""

    def with_flipped_labels(self) -> Objective:
        """A copy in which class y becomes K−1−y, and a regression target y becomes −y."""


class Problem(Protocol):
    """A configured problem: a frozen dataclass whose fields are its parameters."""

    def load(self, subsets: int, seed: int) -> Data:
        """Generate or read the data, and split it into N = `subsets` subsets.

        The result is deterministic given the run's `seed`. Raises ConfigError for unusable data.
        """

    def objective(self, data: Data) -> Objective:
        """Build the objective; raises ConfigError if the data, possibly a peer's, is malformed."""


def rounding_bound(objective: Objective, batch_size: int | None = None) -> float:
    """τ/S = 64 √L u: the largest difference between two honest hosts' gradients, relative to S.

    u is the unit roundoff of the objective's dtype. L is the number of terms in the longest sum:
    a gradient's samples (all, if `batch_size` is None) plus the widest layer's inputs. With high
    probability, the error grows as √L (Higham and Mary, SIAM J. Scientific Computing, 2019).

    The caller supplies S, the norm of the largest honest gradient so far. The current gradient's
    norm would be too small: near the optimum the terms cancel, but their errors do not.

    The bound does not hold where the gradient is discontinuous, as at the kink of a ReLU.
    """
    largest_subset = objective.sizes.max() if isinstance(objective, FiniteSumObjective) else 1
    samples = batch_size or largest_subset

    layers = objective.named_arrays(np.zeros(objective.dimension)).values()
    layer_inputs = [math.prod(layer.shape[1:]) for layer in layers]
    inputs = max(layer_inputs, default=objective.dimension)

    unit_roundoff = float(np.finfo(objective.dtype).eps) / 2
    return _MARGIN * math.sqrt(samples + inputs) * unit_roundoff
