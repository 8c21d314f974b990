"""Softmax regression."""

from collections.abc import Mapping, Sequence
from copy import copy
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.datasets import Arrays, Data, SampleData
from comlad.problems._features import float_features
from comlad.problems._protocol import Floats, Indices
from comlad.problems._sample_clipping import clipped_sum, squared_norms
from comlad.problems._scores import scores
from comlad.problems._subsets import SampleObjective, class_count, class_weights, required_arrays


@dataclass(frozen=True, slots=True)
class SoftmaxRegression(SampleData):
    """Softmax (multinomial logistic) regression with a bias, for K classes.

    With the default `weights`, f_k(x) is the mean cross-entropy of subset k. The reported loss is
    the mean cross-entropy of all training samples. Images are flattened. With P features, the model
    has Q = (P + 1) K parameters: 650 for "digits" and 7,850 for "fashion-mnist".
    """

    def preprocessed(self, arrays: Arrays) -> Arrays:
        return {**arrays, "features": arrays["features"].reshape(len(arrays["features"]), -1)}

    def coefficients(self, model: Floats, features: int) -> Floats:
        return model.reshape(features + 1, -1)

    def objective(self, data: Data) -> "SoftmaxObjective":
        return SoftmaxObjective(data.train, data.held_out)


class SoftmaxObjective(SampleObjective):
    """f_k(x) = s_k Σ_{D_k} cross-entropy; x is the flattened (P + 1, K) weight matrix."""

    def __init__(self, train: Arrays, held_out: Arrays) -> None:
        features, labels, sizes = required_arrays(train, "features", "labels", "sizes")
        super().__init__(features.shape, labels, sizes, train.get("scales"))
        self.features = float_features(features, bias=True)
        self.labels = labels.astype(np.intp)
        self.classes = class_count(self.labels, train.get("classes"))
        self._class_weights = class_weights(train, self.classes)
        self.held_out = held_out
        self._test = float_features(held_out["features"], bias=True) if held_out else None
        self._squares: dict[int, Floats] = {}  # squared feature norms, by subset

    @property
    def dimension(self) -> int:
        return int(self.features.shape[1]) * self.classes

    def gradients(self, model: Floats, subsets: Indices) -> Floats:
        result = np.empty((len(subsets), model.size))
        # One product per subset: the rounding of a joint product could depend on their number.
        for row, subset in zip(result, subsets, strict=True):
            members = slice(self._starts[subset], self._starts[subset + 1])
            row[:] = self._gradient_sum(model, members)
        result *= self._scale or self.scales[subsets, None]
        return result

    def sampled_gradients(
        self, model: Floats, subsets: Indices, samples: Sequence[Indices]
    ) -> Floats:
        result = np.empty((len(subsets), model.size))
        for row, subset, chosen in zip(result, subsets, samples, strict=True):
            total = self._gradient_sum(model, self._starts[subset] + chosen)
            scale = self.scales[subset] * self.sizes[subset] / len(chosen)
            np.multiply(total, scale, out=row)
        return result

    def clipped_gradients(self, model: Floats, subsets: Indices, clips: Floats) -> Floats:
        result = np.empty((len(subsets), len(model)))
        for row, subset in zip(result, subsets.tolist(), strict=True):
            members = slice(self._starts[subset], self._starts[subset + 1])
            features = self.features[members]
            if subset not in self._squares:
                self._squares[subset] = squared_norms(features)
            errors = self._errors(model, features, self.labels[members])
            row[:] = clipped_sum(features, errors, clips[members], self._squares[subset])
        return result

    def with_flipped_labels(self) -> "SoftmaxObjective":
        flipped = copy(self)
        flipped.labels = self.classes - 1 - self.labels
        return flipped

    def loss(self, model: Floats) -> float:
        log_probabilities = _log_softmax(self.features @ model.reshape(-1, self.classes))
        losses = -log_probabilities[np.arange(len(self.labels)), self.labels]
        if self._class_weights is not None:
            losses *= self._class_weights[self.labels]
        return float(losses.mean())

    def evaluate(self, model: Floats) -> Mapping[str, float]:
        metrics = {"loss": self.loss(model)}
        if self._test is not None:
            metrics |= scores(self._test @ model.reshape(-1, self.classes), self.held_out["labels"])
        return metrics

    def outputs(self, model: Floats, features: NDArray[Any]) -> Floats:
        return float_features(features, bias=True) @ model.reshape(-1, self.classes)

    def _gradient_sum(self, model: Floats, members: slice | Indices) -> Floats:
        features = self.features[members]
        return (features.T @ self._errors(model, features, self.labels[members])).ravel()

    def _errors(self, model: Floats, features: Floats, labels: Indices) -> Floats:
        """The derivative of each sample's loss with respect to its logits, shape (m, K)."""
        errors: Floats = np.exp(_log_softmax(features @ model.reshape(-1, self.classes)))
        errors[np.arange(len(labels)), labels] -= 1
        if self._class_weights is not None:
            errors *= self._class_weights[labels, None]
        return errors


def _log_softmax(logits: Floats) -> Floats:
    shifted: Floats = logits - logits.max(axis=1, keepdims=True)
    shifted -= np.log(np.exp(shifted).sum(axis=1, keepdims=True))
    return shifted
