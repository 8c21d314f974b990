"""Softmax regression."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Self

import numpy as np
from numpy.typing import NDArray

from comlad.datasets import Arrays, Data, SampleData
from comlad.problems._linear_models import LinearModelObjective, float_features
from comlad.problems._protocol import Floats, Indices
from comlad.problems._scores import HELD_OUT_LOSS, scores
from comlad.problems._subsets import class_count, class_weights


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
        return SoftmaxObjective(data)


class SoftmaxObjective(LinearModelObjective):
    """f_k(x) = s_k Σ_{D_k} cross-entropy; x is the flattened (P + 1, K) weight matrix."""

    def __init__(self, data: Data) -> None:
        super().__init__(data, bias=True)
        self.labels = data.train["labels"].astype(np.intp)
        self.classes = class_count(self.labels, data.train.get("classes"))
        self._shape += (self.classes,)
        self._class_weights = class_weights(data.train, self.classes)
        self._test = float_features(data.held_out["features"], bias=True) if data.held_out else None

    def derivatives(self, products: Floats, members: slice | Indices) -> Floats:
        """The derivative of each sample's loss with respect to its logits, shape (m, K)."""
        labels = self.labels[members]
        errors: Floats = np.exp(_log_softmax(products))
        errors[np.arange(len(labels)), labels] -= 1
        if self._class_weights is not None:
            errors *= self._class_weights[labels, None]
        return errors

    def sampled_gradients(
        self, model: Floats, subsets: Indices, samples: Sequence[Indices]
    ) -> Floats:
        result, weights = np.empty((len(subsets), model.size)), model.reshape(self._shape)
        for row, subset, chosen in zip(result, subsets, samples, strict=True):
            features = self.features[members := self._starts[subset] + chosen]
            total = features.T @ self.derivatives(features @ weights, members)
            scale = self.scales[subset] * self.sizes[subset] / len(chosen)
            np.multiply(total.ravel(), scale, out=row)
        return result

    def with_flipped_labels(self) -> Self:
        return self._with_labels(self.classes - 1 - self.labels)

    def loss(self, model: Floats) -> float:
        return self._mean_loss(self.features @ model.reshape(self._shape), self.labels)

    def _mean_loss(self, logits: Floats, labels: NDArray[Any]) -> float:
        losses = -_log_softmax(logits)[np.arange(len(labels)), labels]
        if self._class_weights is not None:
            losses *= self._class_weights[labels]
        return float(losses.mean())

    def evaluate(self, model: Floats) -> Mapping[str, float]:
        metrics = {"loss": self.loss(model)}
        if self._test is not None:
            logits, labels = self._test @ model.reshape(self._shape), self.held_out["labels"]
            metrics |= {HELD_OUT_LOSS: self._mean_loss(logits, labels), **scores(logits, labels)}
        return metrics

    def outputs(self, model: Floats, features: NDArray[Any]) -> Floats:
        return float_features(features, bias=True) @ model.reshape(self._shape)


def _log_softmax(logits: Floats) -> Floats:
    shifted: Floats = logits - logits.max(axis=1, keepdims=True)
    shifted -= np.log(np.exp(shifted).sum(axis=1, keepdims=True))
    return shifted
