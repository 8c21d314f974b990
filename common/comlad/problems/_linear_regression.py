"""The linear regression problem of the LAD paper."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import PurePath
from typing import ClassVar

import numpy as np
from numpy.typing import NDArray

from comlad.datasets import Data, read_arrays
from comlad.errors import ConfigError
from comlad.problems._linear_models import clipped_sum, row_products
from comlad.problems._protocol import Floats, Indices, Objective
from comlad.problems._subsets import array_error, check_shapes, check_synthetic, required_arrays


@dataclass(frozen=True, slots=True)
class LinearRegression:
    """Linear regression with one sample per subset (LAD, Section VII, eq. 37).

    f_k(x) = (<x, z_k> − y_k)² / 2 with z_k ~ N(0, 100)^Q, y_k ~ N(<z_k, x_k>, 1) and
    x_k ~ N(0, 1 + k σ_H)^Q for k = 1..N; the second arguments are variances. The loss is
    F(x), the sum over the subsets.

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

    dimension: int = 100
    heterogeneity: float = 0.3
    data_seed: int | None = None
    arrays: str | None = None

    def __post_init__(self) -> None:
        check_synthetic(self.dimension, self.heterogeneity, self.data_seed)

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
        features, targets = required_arrays(data.train, "features", "targets")
        check_shapes(features.shape, targets.shape)
        rows, values = features.astype(np.float64), targets.astype(np.float64)
        if (sizes := data.train.get("sizes")) is None:
            return LinearRegressionObjective(rows, values, np.ones(len(rows), np.intp))
        rows, values = _with_missing_rows(rows, sizes), _with_missing_rows(values, sizes)
        return LinearRegressionObjective(rows, values, sizes.astype(np.intp))


class LinearRegressionObjective(Objective):
    """f_k(x) = (<x, features_k> − targets_k)² / 2, with one row per subset.

    `sizes` is 0 for the subsets that this process lacks, whose rows are 0.
    """

    def __init__(self, features: Floats, targets: Floats, sizes: Indices) -> None:
        self.features = np.ascontiguousarray(features)
        self.targets, self.sizes, self.scales = targets, sizes, np.ones(len(targets))

    @property
    def dimension(self) -> int:
        return int(self.features.shape[1])

    def gradients(self, model: Floats, subsets: Indices) -> Floats:
        rows = self.features.take(subsets, axis=0)
        rows *= (row_products(rows, model) - self.targets.take(subsets))[:, None]
        return rows

    def gradients_at(self, model: Floats, subsets: Indices, coordinates: Indices) -> Floats:
        # One row at a time, so that it stays in the cache and is not copied.
        result = np.empty((len(subsets), len(coordinates)))
        for gradient, subset in zip(result, subsets.tolist(), strict=True):
            row = self.features[subset]
            (product,) = row_products(row[None], model)
            np.multiply(row.take(coordinates), product - self.targets[subset], out=gradient)
        return result

    def sampled_gradients(
        self, model: Floats, subsets: Indices, samples: Sequence[Indices]
    ) -> Floats:
        return self.gradients(model, subsets)  # a subset has only one sample

    def clipped_gradients(self, model: Floats, subsets: Indices, clips: Floats) -> Floats:
        rows, own = self.gradients(model, subsets), clips[np.cumsum(self.sizes)[subsets] - 1]
        for row, clip in zip(rows, own[:, None], strict=True):
            row[:] = clipped_sum(row[None], np.ones((1, 1)), clip)
        return rows

    def with_flipped_labels(self) -> "LinearRegressionObjective":
        return LinearRegressionObjective(self.features, -self.targets, self.sizes)

    def loss(self, model: Floats) -> float:
        residuals = row_products(self.features, model) - self.targets
        return float((residuals**2).sum() / 2)


def _with_missing_rows(rows: Floats, sizes: NDArray[np.generic]) -> Floats:
    """Expand to one row per subset, with zeros for the subsets of size 0."""
    present = sizes == 1
    if sizes.ndim != 1 or present.sum() != len(rows) or (sizes[~present] != 0).any():
        raise array_error("sizes", f"must contain {len(rows)} ones, and otherwise only zeros")
    everything = np.zeros((len(sizes), *rows.shape[1:]))  # untouched pages use no memory
    everything[present] = rows
    return everything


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
