"""Linear regression on samples, with an L2 regularizer."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.config import require
from comlad.datasets import Arrays, Data, SampleData
from comlad.errors import ConfigError
from comlad.problems._features import float_features
from comlad.problems._least_squares import LeastSquaresObjective
from comlad.problems._linear_models import flattened
from comlad.problems._scores import scores


@dataclass(frozen=True, slots=True)
class RidgeRegression(SampleData):
    """Linear regression with a bias, on samples whose labels are numbers.

    With m_k samples z in subset k, to which a 1 is appended, and standardized labels y, unless
    `weights` scales the sum,

        f_k(x) = (1/m_k) Σ_{D_k} (<x, z> − y)² / 2 + λ ‖x‖² / 2.

    The reported loss is F/N. With P standardized features, gradient descent converges for every
    learning rate below 2 / (P + λ), and for larger ones unless the features are correlated.

    Args:
        regularization: λ; 0 gives ordinary least squares.
    """

    data: str = "diabetes"
    regularization: float = 0.0

    def __post_init__(self) -> None:
        SampleData.__post_init__(self)
        weight = self.regularization
        require(0 <= weight < np.inf, "regularization", weight, "must be finite and at least 0")

    def is_regression(self) -> bool:
        return True

    def preprocessed(self, arrays: Arrays) -> Arrays:
        return {**arrays, "features": float_features(flattened(arrays)["features"], bias=True)[:]}

    def coefficients(self, model: NDArray[np.float64], features: int) -> NDArray[np.float64]:
        return model.reshape(features + 1, 1)

    def objective(self, data: Data) -> "RidgeObjective":
        try:
            return RidgeObjective(data, self.regularization)
        except KeyError as missing:
            raise ConfigError(f"ridge regression without an array {missing}") from missing


class RidgeObjective(LeastSquaresObjective):
    """f_k(x) = s_k Σ_{D_k} (<x, z> − y)² / 2 + λ ‖x‖² / 2."""

    def __init__(self, data: Data, weight: float) -> None:
        train = data.train
        super().__init__(train["features"], train["labels"], train["sizes"], train.get("scales"))
        self.held_out, self._encoding, self._weight = data.held_out, data.encoding, weight

    def gradients(
        self, model: NDArray[np.float64], subsets: NDArray[np.intp]
    ) -> NDArray[np.float64]:
        return super().gradients(model, subsets) + self.regularizer_gradient(model)

    def sampled_gradients(
        self,
        model: NDArray[np.float64],
        subsets: NDArray[np.intp],
        samples: Sequence[NDArray[np.intp]],
    ) -> NDArray[np.float64]:
        return super().sampled_gradients(model, subsets, samples) + self.regularizer_gradient(model)

    def regularizer_gradient(self, model: NDArray[np.float64]) -> NDArray[np.float64]:
        return self._weight * model

    def loss(self, model: NDArray[np.float64]) -> float:
        return super().loss(model) + self._weight * float(model @ model) / 2

    def evaluate(self, model: NDArray[np.float64]) -> Mapping[str, float]:
        metrics = {"loss": self.loss(model)}
        if test := self.held_out:
            metrics |= scores(self.outputs(model, test["features"]), test["labels"], self._encoding)
        return metrics

    def outputs(self, model: NDArray[np.float64], features: NDArray[Any]) -> NDArray[np.float64]:
        return (float_features(features) @ model)[:, None]
