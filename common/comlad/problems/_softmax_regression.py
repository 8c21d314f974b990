"""Softmax regression."""

from collections.abc import Mapping, Sequence
from copy import copy
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.datasets import Arrays, Data, SampleData
from comlad.errors import ConfigError
from comlad.problems._features import float_features
from comlad.problems._linear_models import (
    check_samples,
    class_count,
    class_weights,
    common_scale,
    flattened,
    subset_scales,
)
from comlad.problems._protocol import Objective
from comlad.problems._sample_clipping import clipped_sum, squared_lengths
from comlad.problems._scores import scores


@dataclass(frozen=True, slots=True)
class SoftmaxRegression(SampleData):
    """Softmax regression with a bias, on images or other samples of K classes.

    f_k(x) is the mean of −log p(label | sample) over the samples of subset k, unless `weights`
    scales it. The reported loss is the mean cross-entropy of all training samples.
    With P features, images being flattened, Q = (P + 1) K: 650 for
    "digits", 7850 for "fashion-mnist".
    """

    def preprocessed(self, arrays: Arrays) -> Arrays:
        return flattened(arrays)

    def coefficients(self, model: NDArray[np.float64], features: int) -> NDArray[np.float64]:
        return model.reshape(features + 1, -1)

    def objective(self, data: Data) -> "SoftmaxObjective":
        try:
            return SoftmaxObjective(data.train, data.held_out)
        except KeyError as missing:
            raise ConfigError(f"softmax regression without an array {missing}") from missing


class SoftmaxObjective(Objective):
    """f_k(x) = s_k Σ_{D_k} cross-entropy; x is the (P + 1, K) matrix of weights, flat.

    Args:
        train: As in `Data`, with `features` (m, P) and `labels` in 0..K−1.
        held_out: `features` and `labels` of the held-out samples, or empty.
    """

    def __init__(self, train: Arrays, held_out: Arrays) -> None:
        features, labels, sizes = train["features"], train["labels"], train["sizes"]
        check_samples(features, labels, sizes)
        self.features = float_features(features, bias=True)
        self.labels = labels.astype(np.intp)
        self.sizes = sizes.astype(np.intp)
        self.starts = np.concatenate([[0], np.cumsum(self.sizes)])
        self.scales = subset_scales(self.sizes, train.get("scales"))
        self._scale = common_scale(self.scales)
        self.classes = class_count(self.labels, train.get("classes"))
        self._class_weights = class_weights(train, self.classes)
        self.held_out = held_out
        self._test = float_features(held_out["features"], bias=True) if held_out else None
        self._squares: dict[int, NDArray[np.float64]] = {}  # of the features, by subset

    @property
    def dimension(self) -> int:
        return int(self.features.shape[1]) * self.classes

    def gradients(
        self, model: NDArray[np.float64], subsets: NDArray[np.intp]
    ) -> NDArray[np.float64]:
        result = np.empty((len(subsets), model.size))
        # Not one matrix product for all subsets, whose rounding could depend on their number.
        for row, subset in zip(result, subsets, strict=True):
            row[:] = self._gradient_sum(model, slice(self.starts[subset], self.starts[subset + 1]))
        result *= self._scale or self.scales[subsets, None]
        return result

    def sampled_gradients(
        self,
        model: NDArray[np.float64],
        subsets: NDArray[np.intp],
        samples: Sequence[NDArray[np.intp]],
    ) -> NDArray[np.float64]:
        result = np.empty((len(subsets), model.size))
        for row, subset, chosen in zip(result, subsets, samples, strict=True):
            total = self._gradient_sum(model, self.starts[subset] + chosen)
            scale = self.scales[subset] * self.sizes[subset] / len(chosen)
            np.multiply(total, scale, out=row)
        return result

    def clipped_gradients(
        self, model: NDArray[np.float64], subsets: NDArray[np.intp], clips: NDArray[np.float64]
    ) -> NDArray[np.float64]:
        result = np.empty((len(subsets), len(model)))
        for row, subset in zip(result, subsets.tolist(), strict=True):
            members = slice(self.starts[subset], self.starts[subset + 1])
            features = self.features[members]
            if subset not in self._squares:
                self._squares[subset] = squared_lengths(features)
            errors = self._errors(model, features, self.labels[members])
            row[:] = clipped_sum(features, errors, clips[members], self._squares[subset])
        return result

    def with_flipped_labels(self) -> "SoftmaxObjective":
        flipped = copy(self)
        flipped.labels = self.classes - 1 - self.labels
        return flipped

    def loss(self, model: NDArray[np.float64]) -> float:
        log_probabilities = _log_softmax(self.features @ model.reshape(-1, self.classes))
        losses = -log_probabilities[np.arange(len(self.labels)), self.labels]
        if self._class_weights is not None:
            losses *= self._class_weights[self.labels]
        return float(losses.mean())

    def evaluate(self, model: NDArray[np.float64]) -> Mapping[str, float]:
        metrics = {"loss": self.loss(model)}
        if self._test is not None:
            metrics |= scores(self._test @ model.reshape(-1, self.classes), self.held_out["labels"])
        return metrics

    def outputs(self, model: NDArray[np.float64], features: NDArray[Any]) -> NDArray[np.float64]:
        return float_features(features, bias=True) @ model.reshape(-1, self.classes)

    def _gradient_sum(
        self, model: NDArray[np.float64], members: "slice | NDArray[np.intp]"
    ) -> NDArray[np.float64]:
        """Sum of the gradients of the samples' cross-entropies."""
        features = self.features[members]
        return (features.T @ self._errors(model, features, self.labels[members])).ravel()

    def _errors(
        self, model: NDArray[np.float64], features: NDArray[np.float64], labels: NDArray[np.intp]
    ) -> NDArray[np.float64]:
        """The derivatives of the samples' cross-entropies by their logits, shape (m, K)."""
        errors: NDArray[np.float64] = np.exp(
            _log_softmax(features @ model.reshape(-1, self.classes))
        )
        errors[np.arange(len(labels)), labels] -= 1
        if self._class_weights is not None:
            errors *= self._class_weights[labels, None]
        return errors


def _log_softmax(logits: NDArray[np.float64]) -> NDArray[np.float64]:
    shifted: NDArray[np.float64] = logits - logits.max(axis=1, keepdims=True)
    shifted -= np.log(np.exp(shifted).sum(axis=1, keepdims=True))
    return shifted
