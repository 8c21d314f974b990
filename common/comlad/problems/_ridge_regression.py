"""Ridge regression: linear regression on samples, with an L2 penalty."""

from dataclasses import dataclass

import numpy as np

from comlad.config import require
from comlad.datasets import Arrays, Data, SampleData
from comlad.problems._features import float_features
from comlad.problems._least_squares import LeastSquaresObjective
from comlad.problems._linear_models import RegularizedObjective
from comlad.problems._protocol import Floats


@dataclass(frozen=True, slots=True)
class RidgeRegression(SampleData):
    """Linear regression with a bias and an optional L2 penalty.

    Each sample z gets a constant feature of 1, and the labels y are standardized. With m_k samples
    in subset k and the default `weights`,

        f_k(x) = (1/m_k) Σ_{D_k} (<x, z> − y)² / 2 + λ ‖x‖² / 2.

    The reported loss is F/N. With P standardized features, gradient descent converges for every
    learning rate below 2 / (P + λ). Larger rates work if the features are weakly correlated.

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
        rows = arrays["features"].reshape(len(arrays["features"]), -1)
        return {**arrays, "features": float_features(rows, bias=True)[:]}

    def coefficients(self, model: Floats, features: int) -> Floats:
        return model.reshape(features + 1, 1)

    def objective(self, data: Data) -> "RidgeObjective":
        return RidgeObjective(data, self.regularization)


class RidgeObjective(RegularizedObjective, LeastSquaresObjective):
    """f_k(x) = s_k Σ_{D_k} (<x, z> − y)² / 2 + λ ‖x‖² / 2."""

    def loss(self, model: Floats) -> float:
        return super().loss(model) + self._weight * float(model @ model) / 2
