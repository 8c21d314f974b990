"""Binary logistic regression with a convex or a non-convex regularizer."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, ClassVar, Literal

import numpy as np
from numpy.typing import NDArray

from comlad.config import invalid, require
from comlad.datasets import (
    ASKS_FOR_REGRESSION,
    Arrays,
    Data,
    SampleData,
    Samples,
    are_many_numbers,
    listed,
)
from comlad.errors import ConfigError
from comlad.problems._features import float_features
from comlad.problems._linear_models import LinearModelObjective, class_weights
from comlad.problems._scores import scores

Regularizer = Literal["l2", "non-convex"]


@dataclass(frozen=True, slots=True)
class LogisticRegression(SampleData):
    """Binary logistic regression on samples of two classes.

    With labels y of −1 and 1 and m_k samples in subset k, unless `weights` scales the sum,

        f_k(x) = (1/m_k) Σ_{D_k} log(1 + exp(−y <x, z>)) + λ r(x).

    The reported loss is the mean loss of all training samples plus λ r(x).
    The regularizer r is ‖x‖²/2 or, as in Rammal et
    al. (AISTATS 2024) and Fatkhullin et al. (NeurIPS 2023), the non-convex
    Σ_q x_q² / (1 + x_q²). With samples of norm 1 and no bias, F/N is smooth with constant
    1/4 + λ or 1/4 + 2λ; with a bias, with 1/2 in place of 1/4.

    The larger label becomes 1, the smaller −1: of "breast-cancer", benign tumours are 1. Of
    "digits", odd ones are 1 and even ones −1, and the pixels are standardized by default.

    Args:
        regularizer: r, "l2" or "non-convex".
        regularization: λ (default: the value of Byz-DM21's released code for a9a).
        unit_rows: Whether every sample is divided by its Euclidean norm, unless that is 0, as
            in Byz-DM21's released code.
        bias: Whether a feature that is always 1 is appended afterwards. It is regularized like
            the others. Byz-DM21's released code has none.
    """

    SERVER_ONLY: ClassVar[tuple[str, ...]] = (*SampleData.SERVER_ONLY, "unit_rows", "bias")
    RENAMED: ClassVar[dict[str, str]] = {"path": "data"}

    data: str = "breast-cancer"
    regularizer: Regularizer = "l2"
    regularization: float = 5.6e-4
    unit_rows: bool = False
    bias: bool = True

    def __post_init__(self) -> None:
        SampleData.__post_init__(self)
        requirement = "must be finite and at least 0"
        require(
            0 <= self.regularization < np.inf, "regularization", self.regularization, requirement
        )
        if self.classes is not None:
            count = self.classes if isinstance(self.classes, int) else len(self.classes)
            require(count == 2, "classes", self.classes, "must be two")

    def standardizes(self, shape: tuple[int, ...]) -> bool:
        if self.data == "digits" and self.standardize is None:
            return True
        return SampleData.standardizes(self, shape)

    def read(self) -> Samples:
        samples = SampleData.read(self)
        if self.data != "digits":
            return samples
        return replace(samples, labels=np.where(samples.labels % 2, "odd", "even"))

    def classes_of(self, source: str, labels: NDArray[Any]) -> tuple[str, ...]:
        classes = SampleData.classes_of(self, source, labels) or ()
        if len(classes) == 2:
            return classes
        remedy = 'kind = "softmax-regression" takes more'
        if len(classes) == 1:
            remedy = "classes = [...] names both"
        elif are_many_numbers(classes):
            remedy = ASKS_FOR_REGRESSION
        requirement = f"has {len(classes)} classes: must have two. They are {listed(classes)}"
        raise invalid("data", source, f"{requirement}; {remedy}")

    def coefficients(self, model: NDArray[np.float64], features: int) -> NDArray[np.float64]:
        result = np.zeros((features + 1, 2))
        result[: len(model), 1] = model
        return result

    def preprocessed(self, arrays: Arrays) -> Arrays:
        """The arrays with labels −1 and 1, and with the features that the keys ask for."""
        features = arrays["features"].reshape(len(arrays["features"]), -1)
        if self.unit_rows or self.bias:
            features = float_features(features)[:]
        if self.unit_rows:
            norms = np.sqrt((features**2).sum(axis=1, keepdims=True))
            features = features / np.where(norms > 0, norms, 1)
        if self.bias:
            features = np.hstack([features, np.ones((len(features), 1))])
        return {**arrays, "features": features, "labels": 2 * arrays["labels"].astype(np.int64) - 1}

    def objective(self, data: Data) -> "LogisticObjective":
        try:
            return LogisticObjective(self, data.train, data.held_out)
        except KeyError as missing:
            raise ConfigError(f"logistic regression without an array {missing}") from missing


class LogisticObjective(LinearModelObjective):
    """f_k(x) = s_k Σ_{D_k} log(1 + exp(−y <x, z>)) + λ r(x).

    Args:
        problem: Provides r and λ.
        train: As in `Data`, with `features` (m, Q) and `labels` −1 or 1.
        held_out: `features` and `labels` of the held-out samples, or empty.
    """

    def __init__(self, problem: LogisticRegression, train: Arrays, held_out: Arrays) -> None:
        labels = train["labels"]
        super().__init__(train["features"], labels, train["sizes"], train.get("scales"))
        if labels.dtype.kind != "i" or not np.isin(labels, [-1, 1]).all():
            raise ConfigError(f"labels of {labels.dtype}: must be whole, each −1 or 1")
        self.held_out = held_out
        self._class_weights = class_weights(train, 2)
        self.is_convex = problem.regularizer == "l2"
        self.weight = problem.regularization

    def derivatives(
        self, products: NDArray[np.float64], members: "slice | NDArray[np.intp]"
    ) -> NDArray[np.float64]:
        """−y / (1 + exp(y <x, z>)), without overflow for any margin."""
        labels = self.labels[members]
        products *= labels
        derivatives = np.exp(-np.logaddexp(0, products))
        derivatives *= -labels
        return self._weighted(derivatives, labels)

    def gradients(
        self, model: NDArray[np.float64], subsets: NDArray[np.intp]
    ) -> NDArray[np.float64]:
        result = super().gradients(model, subsets)
        result += self.regularizer_gradient(model)
        return result

    def sampled_gradients(
        self,
        model: NDArray[np.float64],
        subsets: NDArray[np.intp],
        samples: Sequence[NDArray[np.intp]],
    ) -> NDArray[np.float64]:
        result = super().sampled_gradients(model, subsets, samples)
        result += self.regularizer_gradient(model)
        return result

    def loss(self, model: NDArray[np.float64]) -> float:
        margins = self.labels * (self.features @ model)
        if self.is_convex:
            regularizer = float(model @ model) / 2
        else:
            ratios = model / np.hypot(1, model)  # x/√(1 + x²), since x² could overflow
            regularizer = float(ratios @ ratios)
        losses = self._weighted(np.logaddexp(0, -margins), self.labels)
        return float(losses.mean()) + self.weight * regularizer

    def evaluate(self, model: NDArray[np.float64]) -> Mapping[str, float]:
        metrics = {"loss": self.loss(model)}
        if test := self.held_out:
            metrics |= scores(self.outputs(model, test["features"]), test["labels"])
        return metrics

    def outputs(self, model: NDArray[np.float64], features: NDArray[Any]) -> NDArray[np.float64]:
        """The logits 0 and <x, z>; the first is just below 0, so that <x, z> = 0 predicts y = 1."""
        logits = np.full((len(features), 2), -np.finfo(np.float64).tiny)
        logits[:, 1] = float_features(features) @ model
        return logits

    def _weighted(
        self, values: NDArray[np.float64], labels: NDArray[np.float64]
    ) -> NDArray[np.float64]:
        """The values of samples, each times the weight of its class."""
        weights = self._class_weights
        return values if weights is None else values * np.where(labels > 0, weights[1], weights[0])

    def regularizer_gradient(self, model: NDArray[np.float64]) -> NDArray[np.float64]:
        """λx, or 2λx/(1 + x²)² without overflow."""
        if self.is_convex:
            return self.weight * model
        factors = 1 / np.hypot(1, model)
        return self.weight * (2 * (model * factors) * (factors * factors * factors))
