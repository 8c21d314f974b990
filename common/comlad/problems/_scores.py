"""Evaluation metrics for classification and regression."""

import math
from collections.abc import Sequence

import numpy as np

from comlad.problems._interface import Indices, Vector
from comlad.problems.datasets import Encoding

# The name of the mean loss on the held-out samples, which excludes any regularizer.
HELD_OUT_LOSS = "held_out_loss"


def scores(outputs: Vector, labels: Vector, encoding: Encoding | None = None) -> dict[str, float]:
    """Score a model's outputs for m samples against their labels.

    Args:
        outputs: Logits of shape (m, K), or regression outputs of shape (m, 1).
        labels: Integer classes 0 … K−1, or floats on the scale of the outputs; shape (m,).
        encoding: Provides the original unit of regression targets.

    Returns:
        The metrics by name. A classification has "accuracy", "balanced_accuracy" (the mean recall)
        and "f1". If at least two classes occur, it also has "auc", the area under the ROC curve.
        With K = 2, "f1" and "auc" refer to class 1. With more classes, they are one-vs-rest means
        over the classes that occur.

        A regression has "rmse" in the original unit, and "r2" unless the labels are constant.
    """
    if labels.dtype.kind != "f":
        return _class_scores(outputs, labels)

    labels = labels.astype(np.float64)
    mean_squared_error = ((outputs[:, 0] - labels) ** 2).mean()
    metrics = {}
    if np.ptp(labels) > 0:
        metrics["r2"] = float(1 - mean_squared_error / labels.var())
    unit = encoding.label_scale.deviations[0] if encoding and encoding.label_scale else 1
    metrics["rmse"] = float(np.sqrt(mean_squared_error) * unit)
    return metrics


def recalls(outputs: Vector, labels: Vector, classes: Sequence[str]) -> dict[str, float]:
    """Map the name of each class that occurs in `labels` to its recall.

    `outputs` has the logits, shape (m, K), and `classes` has the K names.
    """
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
        confidences = _ranking_scores(logits)
        areas = [_auc(confidences[k], labels == k) for k in scored_classes]
        metrics["auc"] = sum(areas) / len(areas)
    return metrics


def _ranking_scores(logits: Vector) -> Vector:
    """Return a (K, m) array whose row k ranks the samples by their probability of class k.

    The values are log-probabilities. With two classes, row 1 contains the log-odds instead, and row
    0 must not be used.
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
    ascending = np.sort(values)
    if math.isnan(ascending[-1]):  # NaN sorts last
        return math.nan

    # The Mann–Whitney statistic, doubled so that ties count as integers.
    positive = values[is_positive]
    below = ascending.searchsorted(positive, side="left")
    not_above = ascending.searchsorted(positive, side="right")
    among_positives = len(positive) ** 2
    doubled_wins = int((below + not_above).sum()) - among_positives
    pairs = len(positive) * (len(values) - len(positive))
    return doubled_wins / (2 * pairs)


def _correct_by_class(outputs: Vector, labels: Vector) -> tuple[Indices, Indices]:
    """Count the correctly classified samples and all samples of each class; both of shape (K,)."""
    labels = np.maximum(labels, 0)  # logistic regression encodes class 0 as −1
    counts = np.bincount(labels, minlength=outputs.shape[1])
    is_correct = outputs.argmax(axis=1) == labels
    correct = np.bincount(labels[is_correct], minlength=len(counts))
    return correct, counts
