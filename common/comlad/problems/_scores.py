"""Evaluation metrics for classification and regression."""

from collections.abc import Sequence

import numpy as np

from comlad.datasets import Encoding
from comlad.problems._protocol import Indices, Vector

# The name of the mean loss on the held-out samples, which excludes any regularizer.
HELD_OUT_LOSS = "held_out_loss"


def scores(outputs: Vector, labels: Vector, encoding: Encoding | None = None) -> dict[str, float]:
    """Score logits (m, K) against classes 0 … K−1, or regression outputs (m, 1) against floats.

    Classes get "accuracy", "balanced_accuracy" (the mean recall), "f1" and, if at least two classes
    occur, "auc" (the area under the ROC curve). With K = 2 the last two are those of class 1;
    otherwise they are one-vs-rest means. All means are over the classes that occur.

    A regression's labels are on the scale of its outputs. It gets "rmse" in the original unit,
    which `encoding` provides, and "r2" unless the labels are constant.
    """
    if labels.dtype.kind != "f":
        return _class_scores(outputs, np.maximum(labels, 0))  # −1 is logistic regression's class 0

    labels = labels.astype(np.float64)
    mean_squared_error = ((outputs[:, 0] - labels) ** 2).mean()
    metrics = {}
    if np.ptp(labels) > 0:
        metrics["r2"] = float(1 - mean_squared_error / labels.var())
    unit = encoding.label_scale.deviations[0] if encoding and encoding.label_scale else 1
    metrics["rmse"] = float(np.sqrt(mean_squared_error) * unit)
    return metrics


def recalls(outputs: Vector, labels: Vector, classes: Sequence[str]) -> dict[str, float]:
    """The recall of each class that occurs, by class name."""
    correct, counts = _correct_by_class(outputs, labels)
    present = np.flatnonzero(counts).tolist()
    return {classes[k]: float(correct[k] / counts[k]) for k in present}


def _class_scores(logits: Vector, labels: Indices) -> dict[str, float]:
    correct, counts = _correct_by_class(logits, labels)
    predicted = np.bincount(logits.argmax(axis=1), minlength=len(counts))
    present = np.flatnonzero(counts)
    is_binary = len(counts) == 2
    scored_classes = [1] if is_binary else present.tolist()
    f1_by_class = 2 * correct / np.maximum(counts + predicted, 1)
    metrics = {
        "accuracy": float(correct.sum() / len(labels)),
        "balanced_accuracy": float((correct[present] / counts[present]).mean()),
        "f1": float(f1_by_class[scored_classes].mean()),
    }
    if len(present) > 1:
        confidences = _confidences(logits)
        areas = [_auc(confidences[k], labels == k) for k in scored_classes]
        metrics["auc"] = sum(areas) / len(areas)
    return metrics


def _confidences(logits: Vector) -> Vector:
    """Values of shape (K, m) that rank the samples by their probability of each class.

    These are log-probabilities. With two classes, only row 1 is valid, and it has the log-odds.
    """
    result = logits.T.astype(np.float64, order="C")
    if len(result) == 2:  # unlike probabilities, log-odds do not saturate
        result[1] -= result[0]
    else:
        result -= result.max(axis=0)
        result -= np.log(np.exp(result).sum(axis=0))
    return result


def _auc(values: Vector, is_positive: Vector) -> float:
    """The probability that a positive sample outranks a negative one; a tie counts as 1/2."""
    if np.isnan(values.max()):
        return np.nan

    positive = values[is_positive]
    negative = np.sort(values[~is_positive])
    wins = int(negative.searchsorted(positive, side="left").sum())
    wins_and_ties = int(negative.searchsorted(positive, side="right").sum())
    pairs = len(positive) * len(negative)
    return (wins + wins_and_ties) / (2 * pairs)


def _correct_by_class(outputs: Vector, labels: Vector) -> tuple[Indices, Indices]:
    """Count the correctly classified samples and all samples of each class; both of shape (K,)."""
    labels = np.maximum(labels, 0)  # logistic regression encodes class 0 as −1
    counts = np.bincount(labels, minlength=outputs.shape[1])
    is_correct = outputs.argmax(axis=1) == labels
    correct = np.bincount(labels[is_correct], minlength=len(counts))
    return correct, counts
