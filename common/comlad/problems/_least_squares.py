"""Least squares: an over-parameterized synthetic problem, and ridge regression on samples."""

from dataclasses import dataclass

import numpy as np

from comlad.config import require
from comlad.datasets import Arrays, Data, SampleData
from comlad.problems._linear_models import (
    LinearModelObjective,
    RegularizedObjective,
    float_features,
)
from comlad.problems._protocol import Floats, Indices
from comlad.problems._subsets import check_synthetic, required_arrays
from comlad.rng import Stream, run_generator


@dataclass(frozen=True, slots=True)
class LeastSquares:
    """Over-parameterized least squares, a Polyak-Łojasiewicz (PŁ) problem with minimum 0.

    f_k(x) = (N/m) Σ_{D_k} (<x, z_j> − y_j)² / 2 with m < Q samples in total, z_j ~ N(0, 1/Q)^Q,
    so that ‖z_j‖ is about 1, and y_j = <z_j, x_k> for j in D_k where x_k = x* + σ N(0, 1)^Q
    and x* ~ N(0, 1)^Q. The loss is G = F/N, half the mean squared residual.

    With probability 1 the rows z_j are linearly independent, since Q > m. Hence Zx = y has
    solutions, which minimize all f_k, and min G = 0. With µ = λ_min(ZZᵀ)/m and
    L = λ_max(ZZᵀ)/m, G is L-smooth and, since ∇G = Zᵀ(Zx − y)/m, satisfies the PŁ condition

        ‖∇G(x)‖² / 2 ≥ µ (G(x) − min G).

    It is not strongly convex, since it is constant along the kernel of Z (Karimi, Nutini &
    Schmidt, ECML-PKDD 2016, Section 2.3). Approximately, mµ = (1 − √(m/Q))² and
    mL = (1 + √(m/Q))²: 0.09 and 2.9 with the defaults.

    Args:
        samples: m, the number of samples. They are divided evenly, at least one per subset.
        dimension: Q, the number of parameters; must exceed m.
        heterogeneity: σ, the distance of the subsets' solutions x_k from x*.
        shared: Give every subset all m samples, so that all f_k are equal; µ and L do not change.
        data_seed: The seed of the data (default: the run's seed).
    """

    samples: int = 200
    dimension: int = 400
    heterogeneity: float = 0.3
    shared: bool = False
    data_seed: int | None = None

    def __post_init__(self) -> None:
        require(self.samples >= 1, "samples", self.samples, "must be at least 1")
        requirement = f"must be greater than samples ({self.samples})"
        require(self.dimension > self.samples, "dimension", self.dimension, requirement)
        check_synthetic(self.dimension, self.heterogeneity, self.data_seed)

    def load(self, subsets: int, seed: int) -> Data:
        requirement = f"must be at least the number of devices ({subsets})"
        require(self.shared or self.samples >= subsets, "samples", self.samples, requirement)
        rng = run_generator(seed if self.data_seed is None else self.data_seed, Stream.DATA)
        features = rng.normal(0, self.dimension**-0.5, (self.samples, self.dimension))
        center = rng.normal(0, 1, self.dimension)
        solutions = center + self.heterogeneity * rng.normal(0, 1, (subsets, self.dimension))
        subset_of = np.arange(self.samples) * subsets // self.samples
        targets = (features * solutions[subset_of]).sum(axis=1)
        if self.shared:
            features, targets = np.tile(features, (subsets, 1)), np.tile(targets, subsets)
            subset_of = np.repeat(np.arange(subsets), self.samples)
        sizes = np.bincount(subset_of, minlength=subsets)
        return Data({"features": features, "targets": targets, "sizes": sizes})

    def objective(self, data: Data) -> "LeastSquaresObjective":
        (targets,) = required_arrays(data.train, "targets")
        return LeastSquaresObjective(Data({**data.train, "labels": targets}))


class LeastSquaresObjective(LinearModelObjective):
    """f_k(x) = s_k Σ_{D_k} (<x, z_j> − y_j)² / 2."""

    def derivatives(self, products: Floats, members: slice | Indices) -> Floats:
        products -= self.labels[members]
        return products

    def loss(self, model: Floats) -> float:
        return self._mean_loss(self.features @ model, self.labels)

    def _mean_loss(self, products: Floats, labels: Floats) -> float:
        return float(((products - labels) ** 2).mean() / 2)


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


class RidgeObjective(LeastSquaresObjective, RegularizedObjective):
    """f_k(x) = s_k Σ_{D_k} (<x, z> − y)² / 2 + λ ‖x‖² / 2."""

    def loss(self, model: Floats) -> float:
        return super().loss(model) + self._weight * float(model @ model) / 2
