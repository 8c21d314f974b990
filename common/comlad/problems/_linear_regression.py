"""The linear regression problem of the LAD paper."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import PurePath
from typing import ClassVar

import numpy as np
from numpy.typing import NDArray

from comlad.config import require
from comlad.datasets import Data
from comlad.errors import ConfigError
from comlad.problems._linear_models import row_products
from comlad.problems._protocol import Objective
from comlad.problems._sample_clipping import clipped_sum


@dataclass(frozen=True, slots=True)
class LinearRegression:
    """Linear regression with one sample per subset (LAD, Section VII, eq. 37).

    f_k(x) = (<x, z_k> − y_k)² / 2 with z_k ~ N(0, 100)^Q, y_k ~ N(<z_k, x_k>, 1) and
    x_k ~ N(0, 1 + k σ_H)^Q for k = 1..N; the second arguments are variances. The loss is
    F(x), the sum over the subsets.

    Args:
        dimension: Q; ignored if `arrays` is given.
        heterogeneity: σ_H, the difference between subsets.
        data_seed: Seed of the data (default: the run's seed).
        arrays: Path of an .npz file with `features` (N, Q) and `targets` (N,) to use instead
            of random data.
    """

    # This problem generates its data.
    RENAMED: ClassVar[dict[str, str]] = dict.fromkeys(
        ("data", "label"), 'a key of kind = "ridge-regression"'
    )

    dimension: int = 100
    heterogeneity: float = 0.3
    data_seed: int | None = None
    arrays: str | None = None

    def __post_init__(self) -> None:
        require(self.dimension >= 1, "dimension", self.dimension, "must be at least 1")
        require(self.dimension < 2**31, "dimension", self.dimension, "must be less than 2^31")
        requirement = "must be finite and at least 0"
        require(0 <= self.heterogeneity < np.inf, "heterogeneity", self.heterogeneity, requirement)
        require((self.data_seed or 0) >= 0, "data_seed", self.data_seed, "must be at least 0")

    def resolve_paths(self, directory: PurePath) -> "LinearRegression":
        """The same problem with its path resolved against `directory`."""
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
        try:
            features, targets = data.train["features"], data.train["targets"]
        except KeyError as missing:
            raise ConfigError(f"linear regression without an array {missing}") from missing
        if features.ndim != 2 or targets.shape != features.shape[:1] or not features.size:
            raise ConfigError(
                f"features {features.shape} and targets {targets.shape}: must be (N, Q) and (N,)"
            )
        rows, values = features.astype(np.float64), targets.astype(np.float64)
        if (sizes := data.train.get("sizes")) is None:
            return LinearRegressionObjective(rows, values)
        rows, values = _with_missing_rows(rows, sizes), _with_missing_rows(values, sizes)
        return LinearRegressionObjective(rows, values, sizes.astype(np.intp))


class LinearRegressionObjective(Objective):
    """f_k(x) = (<x, features_k> − targets_k)² / 2, one row for each subset.

    Args:
        features: Shape (N, Q).
        targets: Shape (N,).
        sizes: 0 for subsets that this process lacks, whose row is 0; None: it has all.
    """

    def __init__(
        self,
        features: NDArray[np.float64],
        targets: NDArray[np.float64],
        sizes: NDArray[np.intp] | None = None,
    ) -> None:
        self.features = np.ascontiguousarray(features)
        self.targets = targets
        self.sizes = np.ones(len(targets), np.intp) if sizes is None else sizes

    @property
    def dimension(self) -> int:
        return int(self.features.shape[1])

    def gradients(
        self, model: NDArray[np.float64], subsets: NDArray[np.intp]
    ) -> NDArray[np.float64]:
        rows = self.features.take(subsets, axis=0)
        rows *= (row_products(rows, model) - self.targets.take(subsets))[:, None]
        return rows

    def gradients_at(
        self, model: NDArray[np.float64], subsets: NDArray[np.intp], coordinates: NDArray[np.intp]
    ) -> NDArray[np.float64]:
        # One row after the other, which stays in the cache and is not copied.
        result = np.empty((len(subsets), len(coordinates)))
        for gradient, subset in zip(result, subsets.tolist(), strict=True):
            row = self.features[subset]
            (product,) = row_products(row[None], model)
            np.multiply(row.take(coordinates), product - self.targets[subset], out=gradient)
        return result

    @property
    def scales(self) -> NDArray[np.float64]:
        return np.ones(len(self.targets))

    def sampled_gradients(
        self,
        model: NDArray[np.float64],
        subsets: NDArray[np.intp],
        samples: Sequence[NDArray[np.intp]],
    ) -> NDArray[np.float64]:
        return self.gradients(model, subsets)  # a subset has only one sample

    def clipped_gradients(
        self, model: NDArray[np.float64], subsets: NDArray[np.intp], clips: NDArray[np.float64]
    ) -> NDArray[np.float64]:
        rows, own = self.gradients(model, subsets), clips[np.cumsum(self.sizes)[subsets] - 1]
        for row, clip in zip(rows, own[:, None], strict=True):
            row[:] = clipped_sum(row[None], np.ones((1, 1)), clip)
        return rows

    def with_flipped_labels(self) -> "LinearRegressionObjective":
        return LinearRegressionObjective(self.features, -self.targets, self.sizes)

    def loss(self, model: NDArray[np.float64]) -> float:
        residuals = row_products(self.features, model) - self.targets
        return float((residuals**2).sum() / 2)


def _with_missing_rows(
    rows: NDArray[np.float64], sizes: NDArray[np.generic]
) -> NDArray[np.float64]:
    """The rows of all N subsets, with zeros where a subset has size 0 in place of 1."""
    present = sizes == 1
    if sizes.ndim != 1 or present.sum() != len(rows) or (sizes[~present] != 0).any():
        raise ConfigError(f"sizes {sizes}: must be 0 or 1 for each subset, {len(rows)} times 1")
    everything = np.zeros((len(sizes), *rows.shape[1:]))  # takes memory only where written
    everything[present] = rows
    return everything


def _read_arrays(path: str, subsets: int) -> dict[str, NDArray[np.float64]]:
    try:
        with open(path, "rb") as opened, np.load(opened, allow_pickle=False) as file:
            arrays = {name: file[name] for name in ("features", "targets")}
    except Exception as error:  # zipfile, zlib and numpy raise many types
        raise ConfigError(
            f"arrays = {path!r}: must be an .npz file with features and targets ({error})"
        ) from error
    for name, array in arrays.items():
        if array.dtype.kind not in "iuf" or not np.isfinite(array).all():
            raise ConfigError(f"arrays = {path!r}: {name} must hold finite numbers")
        require(
            array.shape[:1] == (subsets,),
            "arrays",
            path,
            f"{name} has shape {array.shape}: must have a row for each of {subsets} devices",
        )
    return {name: array.astype(np.float64) for name, array in arrays.items()}
