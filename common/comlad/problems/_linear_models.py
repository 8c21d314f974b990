"""Objectives whose losses depend on the model x and a sample z only through <x, z>."""

from abc import abstractmethod
from collections.abc import Sequence
from copy import copy
from typing import Any, Self, cast

import numpy as np
from numpy.typing import NDArray

from comlad.datasets import Arrays
from comlad.errors import ConfigError
from comlad.problems._features import float_features
from comlad.problems._protocol import Objective
from comlad.problems._sample_clipping import clipped_sum

# Number of columns multiplied at a time.
_BLOCK = 8192


class LinearModelObjective(Objective):
    """f_k(x) = s_k Σ_{D_k} l(<x, z>, y), the losses l of a linear model on m samples (z, y).

    The gradient of a loss is l'(<x, z>, y) z, so that a subclass only has to supply the
    derivatives l' and the total loss.

    Args:
        features: z of the samples, in the order of the subsets, shape (m, Q).
        labels: y, shape (m,).
        sizes: Number of samples of each subset, shape (N,).
        scales: s_k, shape (N,); None: N/m for all subsets.
    """

    def __init__(
        self,
        features: NDArray[np.generic],
        labels: NDArray[np.generic],
        sizes: NDArray[np.generic],
        scales: NDArray[np.generic] | None = None,
    ) -> None:
        check_samples(features, labels, sizes)
        self.features = float_features(features)
        self.labels = labels.astype(np.float64)
        self.sizes = sizes.astype(np.intp)
        self._starts = np.concatenate([[0], np.cumsum(self.sizes)])
        self.scales = subset_scales(self.sizes, scales)
        self._scale = common_scale(self.scales)

    @abstractmethod
    def derivatives(
        self, products: NDArray[np.float64], members: "slice | NDArray[np.intp]"
    ) -> NDArray[np.float64]:
        """The derivatives l' of the samples `members`; may overwrite `products`, their <x, z>."""

    @property
    def dimension(self) -> int:
        return int(self.features.shape[1])

    def gradients(
        self, model: NDArray[np.float64], subsets: NDArray[np.intp]
    ) -> NDArray[np.float64]:
        result = np.empty((len(subsets), len(model)))
        # Not one matrix product for all subsets, whose rounding could depend on their number.
        for row, subset in zip(result, subsets, strict=True):
            members = slice(self._starts[subset], self._starts[subset + 1])
            features = self.features[members]
            np.matmul(self.derivatives(features @ model, members), features, out=row)
        result *= self._scale or self.scales[subsets, None]
        return result

    def sampled_gradients(
        self,
        model: NDArray[np.float64],
        subsets: NDArray[np.intp],
        samples: Sequence[NDArray[np.intp]],
    ) -> NDArray[np.float64]:
        if len(samples) == 0:
            return np.empty((0, len(model)))
        counts = np.fromiter(map(len, samples), np.intp, len(samples))
        scales = self.scales[subsets] * self.sizes[subsets] / counts
        members = np.concatenate(samples)
        members += np.repeat(self._starts[subsets], counts)
        rows = self.features[members]
        weights = self.derivatives(row_products(rows, model), members)
        weights *= np.repeat(scales, counts)
        rows *= weights[:, None]
        return _group_sums(rows, counts)

    def clipped_gradients(
        self, model: NDArray[np.float64], subsets: NDArray[np.intp], clips: NDArray[np.float64]
    ) -> NDArray[np.float64]:
        result = np.empty((len(subsets), len(model)))
        for row, subset in zip(result, subsets.tolist(), strict=True):
            members = slice(self._starts[subset], self._starts[subset + 1])
            features = self.features[members]
            derivatives = self.derivatives(features @ model, members)
            row[:] = clipped_sum(features, derivatives[:, None], clips[members])
        return result

    def with_flipped_labels(self) -> Self:
        flipped = copy(self)
        flipped.labels = -self.labels
        return flipped


def check_samples(
    features: NDArray[np.generic], labels: NDArray[np.generic], sizes: NDArray[np.generic]
) -> None:
    """Raise ConfigError unless these arrays, possibly from a peer, describe samples in subsets.

    Args:
        features: Must have shape (m, Q), with m and Q above 0.
        labels: Must have shape (m,); the values are not checked.
        sizes: Samples per subset: must be N non-negative integers with the sum m.
    """
    if features.ndim != 2 or labels.shape != features.shape[:1] or not features.size:
        raise ConfigError(
            f"features {features.shape} and labels {labels.shape}: must be (m, Q) and (m,)"
        )
    are_integers = sizes.dtype.kind == "i" and sizes.ndim == 1 and sizes.size > 0
    # No size may exceed m: the sum of large ones could wrap around to m.
    in_range = are_integers and sizes.min() >= 0 and sizes.max() <= len(labels)
    if not in_range or sizes.sum() != len(labels):
        raise ConfigError(
            f"sizes of shape {sizes.shape}: must be whole numbers from 0 that add up to "
            f"{len(labels)}, the number of samples"
        )


def subset_scales(
    sizes: NDArray[np.intp], scales: NDArray[np.generic] | None
) -> NDArray[np.float64]:
    """s_k, the factor of the sum over each subset in f_k, shape (N,).

    Args:
        sizes: As `check_samples` accepts them.
        scales: The array `scales` of the training data; None: N/m for all subsets.

    Raises:
        ConfigError: The scales are not N positive numbers.
    """
    if scales is None:
        return np.full(len(sizes), len(sizes) / sizes.sum())
    if scales.dtype != np.float64 or scales.shape != sizes.shape or not _is_positive(scales):
        raise ConfigError(
            f"scales of {scales.dtype}, shape {scales.shape}: must be {len(sizes)} positive float64"
        )
    return scales.astype(np.float64)


def common_scale(scales: NDArray[np.float64]) -> float | None:
    """The scale of all subsets, by which vectors are multiplied faster; None if some differ."""
    return float(scales[0]) if (scales == scales[0]).all() else None


def _is_positive(scales: NDArray[Any]) -> bool:
    return bool(((scales > 0) & np.isfinite(scales)).all())


def class_count(labels: NDArray[np.generic], classes: NDArray[np.generic] | None = None) -> int:
    """K for labels in 0..K−1.

    Args:
        labels: At least one.
        classes: The array `classes` of the training data; None: the highest label occurs.

    Raises:
        ConfigError: A label is negative, or K or higher.
    """
    if labels.min() < 0:
        raise ConfigError(f"a label {labels.min()}: must not be negative")
    if classes is None:
        return int(labels.max()) + 1
    if classes.shape != (1,) or classes.dtype.kind != "i" or labels.max() >= classes[0]:
        raise ConfigError(f"classes {classes}: must be one number above the label {labels.max()}")
    return int(classes[0])


def class_weights(train: Arrays, classes: int) -> NDArray[np.float64] | None:
    """The array `class_weights` of the training data, if there is one.

    Raises:
        ConfigError: It has not a positive number for each class.
    """
    if (weights := train.get("class_weights")) is None:
        return None
    if weights.shape != (classes,) or not _is_positive(weights):
        raise ConfigError(f"class_weights {weights}: must be {classes} positive numbers")
    return weights.astype(np.float64)


def flattened(arrays: Arrays) -> Arrays:
    """The arrays with one row of features for each sample, such as an image."""
    features = arrays["features"]
    return {**arrays, "features": features.reshape(len(features), -1)}


def row_products(rows: NDArray[np.float64], model: NDArray[np.float64]) -> NDArray[np.float64]:
    """Scalar product of each row with the model; its bits do not depend on the other rows."""
    # With @ or einsum the bits would depend on the number of rows: BLAS processes rows in groups,
    # and einsum splits long rows at other places if there are several. A block fits the cache.
    if len(model) <= _BLOCK:
        return cast("NDArray[np.float64]", np.add.reduce(rows * model, axis=1))
    result: NDArray[np.float64] = np.add.reduce(rows[:, :_BLOCK] * model[:_BLOCK], axis=1)
    for start in range(_BLOCK, len(model), _BLOCK):
        block = slice(start, start + _BLOCK)
        result += np.add.reduce(rows[:, block] * model[block], axis=1)
    return result


def _group_sums(rows: NDArray[np.float64], counts: NDArray[np.intp]) -> NDArray[np.float64]:
    """Sums of the first counts[0] rows, of the next counts[1], and so on."""
    # Rows are added one after the other: the order of numpy's sum or reduceat can depend on the
    # shape of the array.
    longest = int(counts.max())
    result: NDArray[np.float64]
    if longest == counts.min():
        groups = rows.reshape(len(counts), longest, -1)
        result = groups[:, 0].copy() if longest > 1 else rows
        for i in range(1, longest):
            result += groups[:, i]
        return result
    firsts: NDArray[np.intp] = np.cumsum(counts) - counts
    result = rows[firsts]
    for i in range(1, longest):
        unfinished = np.flatnonzero(counts > i)
        result[unfinished] += rows[firsts[unfinished] + i]
    return result
