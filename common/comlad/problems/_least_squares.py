"""Least squares: two synthetic problems, and ridge regression on samples."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import PurePath
from typing import ClassVar

import numpy as np

from comlad.config import NonNegativeFloat, NonNegativeInt, PositiveInt32, Validated, require
from comlad.datasets import Arrays, Data, SampleData, read_arrays
from comlad.errors import ConfigError
from comlad.problems._linear_models import (
    LinearModelObjective,
    clipped_sum,
    float_features,
    row_products,
)
from comlad.problems._protocol import Floats, Indices, Vector
from comlad.problems._subsets import array_error, required_arrays
from comlad.rng import Stream, run_generator


@dataclass(frozen=True, slots=True)
class LeastSquares(Validated):
    """Over-parameterized least squares, a Polyak-Łojasiewicz (PŁ) problem with minimum 0.

    There are m < Q samples z_j ~ N(0, 1/Q)^Q. Subset D_k has the targets y_j = <z_j, x_k>, where
    x_k = x* + σ N(0, 1)^Q and x* ~ N(0, 1)^Q. Its loss is
    f_k(x) = (N/m) Σ_{D_k} (<x, z_j> − y_j)² / 2. The reported loss G is the mean of the f_k.

    Let Z be the matrix with rows z_j. Since Q > m, the rows are almost surely linearly independent,
    so Zx = y has solutions and min G = 0. Let µ = λ_min(ZZᵀ)/m and L = λ_max(ZZᵀ)/m. Then G is
    L-smooth and satisfies the PŁ condition

        ‖∇G(x)‖² / 2 ≥ µ (G(x) − min G).

    G is not strongly convex, since it is constant along the kernel of Z (Karimi, Nutini & Schmidt,
    ECML-PKDD 2016, Section 2.3). With the default m and Q, µ ≈ 0.09/m and L ≈ 2.9/m.

    Args:
        samples: m, the number of samples. They are divided evenly, at least one per subset.
        dimension: Q, the number of parameters; must exceed m.
        heterogeneity: σ, the distance of the subsets' solutions x_k from x*.
        shared: Give every subset all m samples, so that all f_k are equal; µ and L do not change.
        data_seed: The seed of the data (default: the run's seed).
    """

    samples: PositiveInt32 = 200
    dimension: PositiveInt32 = 400
    heterogeneity: NonNegativeFloat = 0.3
    shared: bool = False
    data_seed: NonNegativeInt | None = None

    def __post_init__(self) -> None:
        Validated.__post_init__(self)
        requirement = f"must be greater than samples ({self.samples})"
        require(self.dimension > self.samples, "dimension", self.dimension, requirement)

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
    """f_k(x) = s_k Σ_{D_k} (<x, z_j> − y_j)² / 2 + λ ‖x‖² / 2."""

    def derivatives(self, products: Floats, members: slice | Indices) -> Floats:
        products -= self.labels[members]
        return products

    def _mean_loss(self, products: Floats, labels: Vector) -> float:
        return float(((products - labels) ** 2).mean() / 2)


@dataclass(frozen=True, slots=True)
class RidgeRegression(SampleData):
    """Linear regression with a bias and an optional L2 penalty.

    Each sample z gets a constant feature of 1, and the labels y are standardized. With m_k samples
    in subset k and the default `weights`,

        f_k(x) = (1/m_k) Σ_{D_k} (<x, z> − y)² / 2 + λ ‖x‖² / 2.

    The reported loss is the mean of the f_k. With P standardized features, gradient descent
    converges for every learning rate below 2 / (P + λ). Larger rates work if the features are
    weakly correlated.

    Args:
        regularization: λ; 0 gives ordinary least squares.
    """

    data: str = "diabetes"
    regularization: NonNegativeFloat = 0.0

    def is_regression(self) -> bool:
        return True

    def preprocessed(self, arrays: Arrays) -> Arrays:
        rows = arrays["features"].reshape(len(arrays["features"]), -1)
        return {**arrays, "features": float_features(rows, bias=True)[:]}

    def coefficients(self, model: Floats, features: int) -> Floats:
        return model.reshape(features + 1, 1)

    def objective(self, data: Data) -> LeastSquaresObjective:
        return LeastSquaresObjective(data, self.regularization)


@dataclass(frozen=True, slots=True)
class LinearRegression(Validated):
    """Linear regression with one sample per subset (LAD, Section VII, eq. 37).

    f_k(x) = (<x, z_k> − y_k)² / 2 with z_k ~ N(0, 100)^Q, y_k ~ N(<z_k, x_k>, 1) and
    x_k ~ N(0, 1 + k σ_H)^Q for k = 1..N. Here N(a, b) is a normal distribution with variance b. The
    reported loss F(x) is the sum of the f_k.

    Args:
        dimension: Q, the number of parameters; ignored if `arrays` is set.
        heterogeneity: σ_H, which controls how much the subsets differ.
        data_seed: The seed of the data (default: the run's seed).
        arrays: An .npz file with `features` (N, Q) and `targets` (N,) that replaces the random
            data.
    """

    # This problem generates its data, so point users with a table to ridge regression.
    RENAMED: ClassVar[dict[str, str]] = dict.fromkeys(
        ("data", "label"), 'a key of kind = "ridge-regression"'
    )

    dimension: PositiveInt32 = 100
    heterogeneity: NonNegativeFloat = 0.3
    data_seed: NonNegativeInt | None = None
    arrays: str | None = None

    def resolve_paths(self, directory: PurePath) -> "LinearRegression":
        return replace(self, arrays=self.arrays and str(directory / self.arrays))

    def load(self, subsets: int, seed: int) -> Data:
        if self.arrays is not None:
            return Data(_read_arrays(self.arrays, subsets))
        rng = np.random.default_rng(seed if self.data_seed is None else self.data_seed)
        features = rng.normal(0, 10, (subsets, self.dimension))
        deviations = np.sqrt(1 + self.heterogeneity * np.arange(1, subsets + 1))
        models = rng.normal(0, 1, (subsets, self.dimension)) * deviations[:, None]
        targets = (features * models).sum(1) + rng.normal(0, 1, subsets)
        return Data({"features": features, "targets": targets})

    def objective(self, data: Data) -> "LinearRegressionObjective":
        return LinearRegressionObjective(data)


class LinearRegressionObjective(LeastSquaresObjective):
    """f_k(x) = (<x, z_k> − y_k)² / 2, or 0 for the subsets that this process lacks."""

    def __init__(self, data: Data) -> None:
        features, targets = required_arrays(data.train, "features", "targets")
        sizes = data.train.get("sizes", np.ones(targets.size, np.intp))
        train = {"features": features.astype(np.float64), "labels": targets, "sizes": sizes}
        super().__init__(Data({**train, "scales": np.ones(sizes.size)}))
        if self.sizes.max() > 1:
            raise array_error("sizes", "must contain only ones and zeros")
        self._rows = self._starts[1:] - 1  # of each subset's sample

    def gradients(self, model: Floats, subsets: Indices) -> Floats:
        rows: Floats = self.features.take(members := self._rows[subsets], axis=0)
        rows *= ((row_products(rows, model) - self.labels[members]) * self.sizes[subsets])[:, None]
        return rows

    def gradients_at(self, model: Floats, subsets: Indices, coordinates: Indices) -> Floats:
        # One row at a time, so that it stays in the cache and is not copied.
        result = np.empty((len(subsets), len(coordinates)))
        for gradient, subset in zip(result, subsets.tolist(), strict=True):
            row = self.features[member := self._rows[subset]]
            (residual,) = row_products(row[None], model) - self.labels[member]
            np.multiply(row.take(coordinates), residual * self.sizes[subset], out=gradient)
        return result

    def sampled_gradients(
        self, model: Floats, subsets: Indices, samples: Sequence[Indices]
    ) -> Floats:
        return self.gradients(model, subsets)  # a subset has only one sample

    def clipped_gradients(self, model: Floats, subsets: Indices, clips: Floats) -> Floats:
        rows = self.gradients(model, subsets)
        for row, clip in zip(rows, clips[self._rows[subsets], None], strict=True):
            row[:] = clipped_sum(row[None], np.ones((1, 1)), clip)
        return rows

    def loss(self, model: Floats) -> float:
        return float(((row_products(self.features, model) - self.labels) ** 2).sum() / 2)


def _read_arrays(path: str, subsets: int) -> dict[str, Floats]:
    try:
        arrays = read_arrays(path, ("features", "targets"))[1]
    except ConfigError as error:
        raise ConfigError(str(error), key="arrays", code=error.code) from error
    for name in ("features", "targets"):
        array = arrays.get(name, np.empty(0))
        is_finite = array.dtype.kind in "iuf" and np.isfinite(array).all()
        if not is_finite or array.shape[:1] != (subsets,):
            expected = f"finite numbers, with one row for each of the {subsets} devices"
            raise ConfigError(f"{path}: the array {name} must contain {expected}", key="arrays")
    return {name: array.astype(np.float64) for name, array in arrays.items()}
