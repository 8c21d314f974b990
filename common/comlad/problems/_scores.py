"""Evaluation metrics for classification and regression."""

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.datasets import Encoding
from comlad.problems._protocol import Indices


def scores(
    outputs: NDArray[Any], labels: NDArray[Any], encoding: Encoding | None = None
) -> dict[str, float]:
    """Score a model's outputs against known labels.

    Args:
        outputs: Logits of shape (m, K), or regression outputs of shape (m, 1).
        labels: Integers 0 … K−1, or floats on the scale of the outputs; shape (m,).
        encoding: Provides the scale of regression targets.

    Returns:
        For classes, "accuracy" and "balanced_accuracy" (the mean recall of the classes that occur).
        For a regression, "rmse" in the original unit and, unless the labels are constant, "r2".
    """
    if labels.dtype.kind != "f":
        correct, counts = _correct_by_class(outputs, labels)
        occurs = counts > 0
        return {
            "accuracy": float(correct.sum() / len(labels)),
            "balanced_accuracy": float((correct[occurs] / counts[occurs]).mean()),
        }
    labels = labels.astype(np.float64)
    error = ((outputs[:, 0] - labels) ** 2).mean()
    unit = encoding.label_scale.deviations[0] if encoding and encoding.label_scale else 1
    explained = {"r2": float(1 - error / labels.var())} if np.ptp(labels) > 0 else {}
    return explained | {"rmse": float(np.sqrt(error) * unit)}


def recalls(
    outputs: NDArray[Any], labels: NDArray[Any], classes: Sequence[str]
) -> dict[str, float]:
    """The recall of each class that occurs, by class name."""
    correct, counts = _correct_by_class(outputs, labels)
    return {classes[k]: float(correct[k] / counts[k]) for k in np.flatnonzero(counts).tolist()}


def _correct_by_class(outputs: NDArray[Any], labels: NDArray[Any]) -> tuple[Indices, Indices]:
    """Count the correctly classified samples and all samples of each class; both of shape (K,)."""
    labels = np.maximum(labels, 0)  # logistic regression encodes class 0 as −1
    counts = np.bincount(labels, minlength=outputs.shape[1])
    return np.bincount(labels[outputs.argmax(axis=1) == labels], minlength=len(counts)), counts
