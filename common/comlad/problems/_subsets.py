"""The base class of objectives on samples, and the validation of training data.

A device receives its training arrays from the server, so nothing about them can be assumed.
"""

from collections.abc import Sequence
from copy import copy, deepcopy
from math import prod
from typing import Any, Self

import numpy as np

from comlad.errors import ConfigError, ErrorCode
from comlad.problems._interface import Floats, Indices, Objective, Vector
from comlad.problems.datasets import Arrays, Data

Batch = tuple[Vector, Vector]  # features and labels

# An image has at most four channels (RGBA).
_MAX_CHANNELS = 4


class SampleObjective(Objective):
    """The base class of objectives in which f_k(x) is s_k times the summed loss of subset k.

    The constructor validates the arrays that `Data` describes, and raises ConfigError if they are
    malformed.

    Attributes:
        features: The m training samples, sorted by subset, shape (m, …).
        labels: The labels of the training samples, shape (m, …).
        sizes: The number of samples in each of the N subsets, shape (N,).
        scales: The factor s_k of each subset, shape (N,).
        held_out: The `features` and `labels` for evaluation. It may be empty.
        encoding: The preprocessing that produced the samples, or None if it is unknown.
    """

    features: Any
    labels: Vector

    def __init__(self, data: Data) -> None:
        features, labels, sizes = required_arrays(data.train, "features", "labels", "sizes")
        matrix_shape = (*features.shape[:1], prod(features.shape[1:]))  # with flattened samples
        check_shapes(matrix_shape, labels.shape[:1])
        self.features = features
        self.labels = labels
        self.held_out = data.held_out
        self.encoding = data.encoding

        self.sizes = _checked_sizes(sizes, samples=len(labels))
        self.scales = _checked_scales(data.train.get("scales"), self.sizes)
        # Subset k has the rows from `_starts[k]` up to `_starts[k + 1]`.
        self._starts = np.concatenate([[0], np.cumsum(self.sizes)])

    def label_of(self, index: int) -> int:
        """The value in `labels` for the class with this index."""
        return index

    def with_samples(self, rows: Indices, features: Vector, label: int) -> Self:
        """A copy in which these rows of the training data get new features and one label."""
        changed = self._with_labels(self.labels.copy())
        changed.features = deepcopy(self.features)
        changed.features[rows] = features
        changed.labels[rows] = label
        return changed

    def _members(self, subset: int) -> slice:
        """The rows of a subset's samples."""
        return slice(self._starts[subset], self._starts[subset + 1])

    def _with_labels(self, labels: Vector) -> Self:
        relabelled = copy(self)
        relabelled.labels = labels
        return relabelled


def array_error(name: str, problem: str, code: ErrorCode = "invalid-value") -> ConfigError:
    """Build the error for a malformed training array; `problem` continues the sentence."""
    return ConfigError(f"the training array {name!r} {problem}", key=name, code=code)


def required_arrays(train: Arrays, *names: str) -> list[Vector]:
    """The training arrays with these names; raises ConfigError if one is missing."""
    for name in names:
        if name not in train:
            raise array_error(name, "is missing", "missing")
    return [train[name] for name in names]


def check_shapes(shape: tuple[int, ...], labels: tuple[int, ...]) -> None:
    """Raise ConfigError unless the shapes are those of a feature matrix with one label per row."""
    if len(shape) != 2 or labels != shape[:1] or 0 in shape:
        problem = f"has shape {shape}, and the labels have shape {labels}; expected (m, Q) and (m,)"
        raise array_error("features", problem, "mismatch")


def class_count(labels: Vector, classes: Vector | None) -> int:
    """Return the number of classes K, and raise ConfigError unless all labels are in 0..K−1.

    `classes` is the training array of that name. If it is None, K is the highest label plus 1.
    """
    if labels.min() < 0:
        raise array_error("labels", f"must not be negative, but contains {labels.min()}")
    if classes is None:
        return int(labels.max()) + 1
    if classes.shape != (1,) or classes.dtype.kind != "i" or labels.max() >= classes[0]:
        raise array_error("classes", f"must be one integer above the highest label, {labels.max()}")
    return int(classes[0])


def class_weights(train: Arrays, classes: int) -> Floats | None:
    """The training array `class_weights`, validated to have shape (K,); None if it is absent."""
    weights = train.get("class_weights")
    if weights is None:
        return None
    if weights.shape != (classes,) or not _is_positive(weights):
        raise array_error("class_weights", f"must be {classes} positive numbers")
    return weights.astype(np.float64)


def is_channels_last(shape: Sequence[int]) -> bool:
    """Guess whether the shape of a sample is (height, width, channels)."""
    # The last axis is the channel axis if the two before it are too long to be channels.
    return len(shape) == 3 and shape[2] <= _MAX_CHANNELS < min(shape[:2])


def _checked_sizes(sizes: Vector, samples: int) -> Indices:
    are_integers = sizes.dtype.kind == "i" and sizes.ndim == 1 and sizes.size > 0
    # Limit each size too, because the sum of huge sizes could overflow and still equal `samples`.
    in_range = are_integers and sizes.min() >= 0 and sizes.max() <= samples
    if not in_range or sizes.sum() != samples:
        raise array_error("sizes", f"must be non-negative integers that sum to {samples}")
    return sizes.astype(np.intp)


def _checked_scales(scales: Vector | None, sizes: Indices) -> Floats:
    """Validate the factors s_k. If they are absent, each is N/m for N subsets and m samples."""
    if scales is None:
        return np.full(len(sizes), len(sizes) / sizes.sum())
    if scales.dtype != np.float64 or scales.shape != sizes.shape or not _is_positive(scales):
        raise array_error("scales", f"must be {len(sizes)} positive float64 values")
    return scales.astype(np.float64)


def _is_positive(values: Vector) -> bool:
    return bool(((values > 0) & np.isfinite(values)).all())
