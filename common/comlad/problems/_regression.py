"""Ridge, logistic and softmax regression on a dataset of labelled samples.

In the formulas, x is the model, z is the feature vector of a sample, and y is its label. Subset D_k
has m_k samples. Its factor s_k is 1/m_k unless `problem.weights` is "scaled"; see `SampleData`.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal, Self

import numpy as np
from numpy.typing import NDArray

from comlad.config.checks import require
from comlad.config.fields import NonNegativeFloat
from comlad.errors import join_names
from comlad.problems._interface import Floats, Indices, Vector
from comlad.problems._linear_models import (
    LeastSquaresObjective,
    LinearModelObjective,
    float_features,
)
from comlad.problems._subsets import array_error, class_count, class_weights
from comlad.problems.datasets import Arrays, Data, SampleData, Samples, data_error


@dataclass(frozen=True, slots=True)
class RidgeRegression(SampleData):
    """Linear regression with a bias and an optional L2 penalty.

    Each sample z gets a constant feature of 1, and the labels y are standardized. With m_k samples
    in subset k, and with the default subset weighting `weights = "equal"`,

        f_k(x) = (1/m_k) Σ_{D_k} (<x, z> − y)² / 2 + λ ‖x‖² / 2.

    The reported loss is the mean loss of all training samples plus λ ‖x‖² / 2. With P standardized
    features, gradient descent converges for every learning rate below 2 / (P + λ). Larger rates
    work if the features are weakly correlated.

    Args:
        regularization: λ; 0 gives ordinary least squares.
    """

    data: str = "diabetes"
    regularization: NonNegativeFloat = 0.0

    def is_regression(self) -> bool:
        return True

    def preprocessed(self, arrays: Arrays) -> Arrays:
        rows = _as_matrix(arrays["features"])
        return {**arrays, "features": _float_array(rows, bias=True)}

    def coefficients(self, model: Floats, features: int) -> Floats:
        """Return the weights of P = `features` features followed by the bias, shape (P + 1, 1)."""
        return model.reshape(features + 1, 1)

    def objective(self, data: Data) -> LeastSquaresObjective:
        return LeastSquaresObjective(data, self.regularization, has_bias_column=True)


@dataclass(frozen=True, slots=True)
class LogisticRegression(SampleData):
    """Binary logistic regression.

    With labels y of −1 and 1, m_k samples in subset k, and the default subset weighting
    `weights = "equal"`,

        f_k(x) = (1/m_k) Σ_{D_k} log(1 + exp(−y <x, z>)) + λ r(x).

    The reported loss is the mean loss of all training samples plus λ r(x). The regularizer r is
    ‖x‖²/2, or the non-convex Σ_q x_q² / (1 + x_q²) of Rammal et al. (AISTATS 2024) and Fatkhullin
    et al. (NeurIPS 2023).

    The larger of the two labels is mapped to 1, and the smaller to −1. In "breast-cancer", 1 means
    benign. In "digits", 1 means an odd digit, and pixels are standardized by default.

    Some options follow the released code of the method Byz-DM21 (arXiv 2603.15144).

    Args:
        regularizer: r, "l2" or "non-convex".
        regularization: λ (default: the value that Byz-DM21's released code uses for a9a).
        unit_rows: Normalize each nonzero sample to Euclidean norm 1, as Byz-DM21's released code
            does. This happens after standardization, which that code does not use; to match it,
            also set `standardize = false`.
        bias: Append a constant feature of 1 after normalization. It is regularized like the other
            features. Byz-DM21's released code has no bias.
    """

    data: str = "breast-cancer"
    regularizer: Literal["l2", "non-convex"] = "l2"
    regularization: NonNegativeFloat = 5.6e-4
    unit_rows: bool = False
    bias: bool = True

    def __post_init__(self) -> None:
        SampleData.__post_init__(self)
        labels = self.class_labels
        if labels is not None:
            require(len(labels) == 2, "classes", self.classes, "must specify exactly two classes")

    def standardizes(self, shape: tuple[int, ...]) -> bool:
        is_digits = self.data == "digits" and self.standardize is None
        return is_digits or SampleData.standardizes(self, shape)

    def read(self) -> Samples:
        samples = SampleData.read(self)
        if self.data != "digits":
            return samples
        is_odd = samples.labels % 2 == 1
        return replace(samples, labels=np.where(is_odd, "odd", "even"))

    def classes_of(self, source: str, labels: Vector) -> tuple[str, ...]:
        classes = SampleData.classes_of(self, source, labels)
        assert classes is not None  # only a regression or a custom loss has no classes
        if len(classes) == 2:
            return classes

        fix = 'use kind = "softmax-regression" for more, or list both in problem.classes'
        problem = f"logistic regression requires two classes, but found {len(classes)}"
        raise data_error(source, f"{problem} ({join_names(classes)}); {fix}", "mismatch")

    def coefficients(self, model: Floats, features: int) -> Floats:
        """Return the weights of both classes for P = `features` features, shape (P + 1, 2).

        Column 0 is zero, because the logit of class 0 is always 0. The last row is the bias, which
        is zero if the model has none.
        """
        result = np.zeros((features + 1, 2))
        result[: len(model), 1] = model
        return result

    def preprocessed(self, arrays: Arrays) -> Arrays:
        features = _as_matrix(arrays["features"])
        if self.unit_rows:
            features = _float_array(features, bias=False)
            norms = np.sqrt((features**2).sum(axis=1, keepdims=True))
            features = features / np.where(norms > 0, norms, 1)
        if self.bias:
            features = _float_array(features, bias=True)

        signs = 2 * arrays["labels"].astype(np.int64) - 1  # the classes 0 and 1 become −1 and 1
        return {**arrays, "features": features, "labels": signs}

    def objective(self, data: Data) -> LogisticObjective:
        return LogisticObjective(self, data)


class LogisticObjective(LinearModelObjective):
    """The objective of `LogisticRegression`, for labels y of −1 and 1.

    f_k(x) = s_k Σ_{D_k} log(1 + exp(−y <x, z>)) + λ r(x), where s_k is the factor of subset k.
    """

    def __init__(self, problem: LogisticRegression, data: Data) -> None:
        super().__init__(data, problem.regularization, has_bias_column=problem.bias)
        are_integers = data.train["labels"].dtype.kind == "i"
        if not are_integers or not np.isin(self.labels, [-1, 1]).all():
            raise array_error("labels", "must contain only the integers -1 and 1")
        self._class_weights = class_weights(data.train, 2)
        self.is_convex = problem.regularizer == "l2"

    def label_of(self, index: int) -> int:
        return 2 * index - 1

    def derivatives(self, products: Floats, members: slice | Indices) -> Floats:
        """Differentiate each sample's loss with respect to its product <x, z>.

        The derivative is −y / (1 + exp(y <x, z>)), and is computed without overflow. `members`
        selects the training rows to which the `products` belong.
        """
        labels = self.labels[members]
        margins = labels * products
        derivatives = -labels * np.exp(-np.logaddexp(0, margins))
        return self._apply_class_weights(derivatives, labels)

    def _mean_loss(self, products: Floats, labels: Vector) -> float:
        losses = np.logaddexp(0, -labels * products)
        return float(self._apply_class_weights(losses, labels).mean())

    def outputs(self, model: Floats, features: Vector) -> Floats:
        """Return the logits of the classes 0 and 1, shape (m, 2).

        The logit of class 1 is <x, z>. The logit of class 0 is a tiny negative number instead of
        exactly 0, so that <x, z> = 0 predicts class 1.
        """
        logits = np.full((len(features), 2), -np.finfo(np.float64).tiny)
        logits[:, 1] = float_features(features) @ model
        return logits

    def _apply_class_weights(self, values: Floats, labels: Vector) -> Floats:
        if self._class_weights is None:
            return values
        negative_weight, positive_weight = self._class_weights
        weights: Floats = np.where(labels > 0, positive_weight, negative_weight)
        return values * weights

    def regularizer(self, model: Floats) -> float:
        if self.is_convex:
            return super().regularizer(model)
        ratios = model / np.hypot(1, model)  # x/√(1 + x²), since x² could overflow
        return float(ratios @ ratios)

    def regularizer_gradient(self, model: Floats) -> Floats:
        """Return λx for the L2 regularizer, and 2λx/(1 + x²)² for the non-convex regularizer."""
        if self.is_convex:
            return super().regularizer_gradient(model)
        factors = 1 / np.hypot(1, model)  # 1/√(1 + x²), since x² could overflow
        return self._regularization * (2 * (model * factors) * (factors * factors * factors))


@dataclass(frozen=True, slots=True)
class SoftmaxRegression(SampleData):
    """Softmax (multinomial logistic) regression with a bias, for K classes.

    With the default subset weighting `weights = "equal"`, f_k(x) is the mean cross-entropy of
    subset k. The reported loss is the mean cross-entropy of all training samples. Images are
    flattened. With P features, the model has Q = (P + 1) K parameters: 650 for "digits" and 7,850
    for "fashion-mnist".
    """

    def preprocessed(self, arrays: Arrays) -> Arrays:
        return {**arrays, "features": _as_matrix(arrays["features"])}

    def coefficients(self, model: Floats, features: int) -> Floats:
        """Return the weights of P = `features` features followed by the bias, shape (P + 1, K)."""
        return model.reshape(features + 1, -1)

    def objective(self, data: Data) -> SoftmaxObjective:
        return SoftmaxObjective(data)


class SoftmaxObjective(LinearModelObjective):
    """The objective of `SoftmaxRegression`.

    f_k(x) is the summed cross-entropy of subset k, times the subset's factor s_k. The model x is
    the flattened (P + 1, K) weight matrix for P features, a bias and K classes.
    """

    def __init__(self, data: Data) -> None:
        super().__init__(data, bias=True)
        self.labels = data.train["labels"].astype(np.intp)
        self.classes = class_count(self.labels, data.train.get("classes"))
        feature_count = self.features.shape[1]  # includes the constant feature for the bias
        self._model_shape = (feature_count, self.classes)
        self._class_weights = class_weights(data.train, self.classes)

    def derivatives(self, products: Floats, members: slice | Indices) -> Floats:
        """Differentiate each sample's loss with respect to its K logits, which are `products`.

        The derivative is the softmax of the logits minus the one-hot label.
        """
        labels = self.labels[members]
        shifted, log_sums = _log_softmax_terms(products)
        shifted -= log_sums[:, None]
        errors: Floats = np.exp(shifted)
        errors[np.arange(len(labels)), labels] -= 1
        if self._class_weights is not None:
            errors *= self._class_weights[labels, None]
        return errors

    def sampled_gradients(
        self, model: Floats, subsets: Indices, samples: Sequence[Indices]
    ) -> Floats:
        result = np.empty((len(subsets), model.size))
        weights = model.reshape(self._model_shape)
        for row, subset, chosen in zip(result, subsets, samples, strict=True):
            members = self._starts[subset] + chosen
            features = self.features[members]
            total = features.T @ self.derivatives(features @ weights, members)
            # The ratio of subset size to batch size makes the minibatch gradient unbiased.
            scale = self.scales[subset] * self.sizes[subset] / len(chosen)
            np.multiply(total.ravel(), scale, out=row)
        return result

    def with_flipped_labels(self) -> Self:
        return self._with_labels(self.classes - 1 - self.labels)

    def _mean_loss(self, logits: Floats, labels: Vector) -> float:
        shifted, log_sums = _log_softmax_terms(logits)
        losses = log_sums - shifted[np.arange(len(labels)), labels]
        if self._class_weights is not None:
            losses *= self._class_weights[labels]
        return float(losses.mean())


def _as_matrix(features: NDArray[Any]) -> NDArray[Any]:
    """Flatten each sample into one row."""
    return features.reshape(len(features), -1)


def _float_array(features: NDArray[Any], *, bias: bool) -> Floats:
    """Convert an (m, P) matrix to a float64 array; `bias` appends a column of ones."""
    matrix = float_features(features, bias=bias)
    # For uint8 input the matrix is lazy, and selecting all of its rows converts it to an array.
    return matrix[:]


def _log_softmax_terms(logits: Floats) -> tuple[Floats, Floats]:
    """Two terms of shapes (m, K) and (m,), whose difference is the log-softmax of each row."""
    # For short rows, this is three times as fast as `max`.
    largest = logits[np.arange(len(logits)), logits.argmax(axis=1)]
    shifted = logits - largest[:, None]
    return shifted, np.log(np.exp(shifted).sum(axis=1))
