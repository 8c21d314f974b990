"""The interface of problems and of their objective functions."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, Protocol, runtime_checkable

import numpy as np
from numpy.random import Generator
from numpy.typing import NDArray

from comlad.datasets import Arrays, Data

# A vector or matrix of the objective's type: float64, or float32 for a neural network.
Vector = NDArray[Any]


class Objective(Protocol):
    """The functions f_1..f_N for given data.

    Inherit from it for the defaults: float64, x_0 = 0, and the loss as the only metric.

    Attributes:
        dtype: The type of gradients, and of the vectors made of them up to the aggregation rule:
            float64, or float32 for a neural network.
        threads: How many threads can compute gradients at a time, each at another model.
        evaluation_every: Default of [evaluation] every: rounds between two evaluations.
        evaluation_samples: Default of [evaluation] samples: on how many the model is evaluated.
    """

    dtype: np.dtype[Any] = np.dtype(np.float64)
    threads: int = 1
    evaluation_every: int = 1
    evaluation_samples: int | Literal["all"] = "all"

    @property
    def dimension(self) -> int:
        """Q, the length of the model x."""

    def initial(self, rng: Generator) -> NDArray[np.float64]:
        """x_0, shape (Q,)."""
        return np.zeros(self.dimension)

    def gradients(self, model: Vector, subsets: NDArray[np.intp]) -> Vector:
        """Gradients of f_k at the model for each k in `subsets`, a new array of shape (M, Q).

        The bits of a row must depend on its own subset only, not on the other subsets of the
        call, so that processes with one device, with many devices and simulations agree.
        """

    def loss(self, model: NDArray[np.float64]) -> float:
        """Training loss at the model: F or F/N, as the problem defines."""

    def evaluate(self, model: NDArray[np.float64]) -> Mapping[str, float]:
        """Metrics of the model by name: "loss", and others such as "accuracy".

        The accuracy is the fraction of held-out samples that are classified correctly.
        """
        return {"loss": self.loss(model)}

    def named_arrays(self, model: NDArray[np.float64]) -> Arrays:
        """The arrays of a neural network by name, for model.safetensors; else empty."""
        return {}

    def export(self, model: Vector, directory: Path) -> bool:
        """Write a new directory for the model's own library; False: `named_arrays` are saved."""
        return False

    def check_batches(self, batch: int | None) -> None:
        """Raise ConfigError if a subset gives no gradient of so many samples; None: of all."""
        return


@runtime_checkable
class PredictingObjective(Protocol):
    """An objective whose model predicts the labels of samples.

    Attributes:
        held_out: `features` and `labels` of the samples on which it is evaluated, or empty.
    """

    held_out: Arrays

    def outputs(self, model: NDArray[np.float64], features: NDArray[Any]) -> Vector | None:
        """The logits of the classes, shape (m, K), or numbers (m, 1); None if it has neither.

        Args:
            features: Of m samples, encoded as those of the training data.
        """


@runtime_checkable
class LinearProblem(Protocol):
    """A problem whose outputs are z @ weights + bias for encoded features z."""

    def coefficients(self, model: NDArray[np.float64], features: int) -> NDArray[np.float64]:
        """The weights of P features and in the last row the bias, shape (P + 1, outputs)."""


class PartialObjective(Protocol):
    """An objective that computes some coordinates of its gradients faster than all."""

    def gradients_at(
        self, model: Vector, subsets: NDArray[np.intp], coordinates: NDArray[np.intp]
    ) -> Vector:
        """The same bits as `gradients(model, subsets)[:, coordinates]`, a new array."""


@runtime_checkable
class FiniteSumObjective(Protocol):
    """An objective whose f_k are sums over samples, so that it has mini-batch gradients."""

    @property
    def sizes(self) -> NDArray[np.intp]:
        """Number of samples of each subset, shape (N,)."""

    def sampled_gradients(
        self, model: Vector, subsets: NDArray[np.intp], samples: Sequence[NDArray[np.intp]]
    ) -> Vector:
        """Mini-batch gradients of f_k, a new array of shape (P, Q).

        Each is an unbiased estimate of the gradient if its samples are drawn uniformly. The
        bits of a row must depend on its own subset and samples only.

        Args:
            subsets: The subset k of each row, shape (P,); may contain a subset several times.
            samples: The samples of each row, at least one, as indices into D_k.
        """


@runtime_checkable
class ScaledObjective(Protocol):
    """An objective that computes f_k without the samples of other subsets.

    Its training data are those of `comlad.datasets.Data`, with `scales` and `classes`. Devices are
    then sent only the subsets that they can be asked for, otherwise all data.
    """

    @property
    def scales(self) -> NDArray[np.float64]:
        """The factor of the sum over each subset in f_k, shape (N,)."""


@runtime_checkable
class ClippingObjective(ScaledObjective, Protocol):
    """An objective that bounds the influence of each sample, as [privacy] needs.

    If f_k has a term without samples, a method `regularizer_gradient(model)` returns its gradient.
    """

    @property
    def sizes(self) -> NDArray[np.intp]:
        """Number of samples of each subset, shape (N,)."""

    def clipped_gradients(
        self, model: Vector, subsets: NDArray[np.intp], clips: NDArray[np.float64]
    ) -> NDArray[np.float64]:
        """For each subset the sum of its samples' clipped gradients, unscaled, shape (M, Q).

        A sample's gradient must not depend on the values of others, and counts as 0 if it is not
        finite. No value of a sample may raise an error, here or in making the objective. A call
        without subsets comes before the run, and may refuse it with a ConfigError.

        Args:
            clips: The largest length of each sample's gradient, of all subsets, shape (m,).
        """


@runtime_checkable
class LabelledObjective(Protocol):
    """An objective with labels that an attack can flip."""

    def with_flipped_labels(self) -> Objective:
        """The objective with K−1−y in place of class y of K, or −y in place of a number y."""


class Problem(Protocol):
    """A configured problem: a frozen dataclass whose fields are its parameters."""

    def load(self, subsets: int, seed: int) -> Data:
        """Generate or read the data and split it into N = `subsets` subsets.

        The same `seed`, that of the run, gives the same data.

        Raises:
            ConfigError: The data cannot be read, or not be split like this.
        """

    def objective(self, data: Data) -> Objective:
        """The objective for the data, which may come from another host.

        Raises:
            ConfigError: Arrays are missing or do not match.
        """
