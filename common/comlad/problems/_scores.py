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
        return _class_scores(outputs, np.maximum(labels, 0))
    labels = labels.astype(np.float64)
    error = ((outputs[:, 0] - labels) ** 2).mean()
    unit = encoding.label_scale.deviations[0] if encoding and encoding.label_scale else 1
    explained = {"r2": float(1 - error / labels.var())} if np.ptp(labels) > 0 else {}
    return explained | {"rmse": float(np.sqrt(error) * unit)}


def recalls(outputs: Vector, labels: Vector, classes: Sequence[str]) -> dict[str, float]:
    """The recall of each class that occurs, by class name."""
    correct, counts = _correct_by_class(outputs, labels)
    return {classes[k]: float(correct[k] / counts[k]) for k in np.flatnonzero(counts).tolist()}


def _class_scores(logits: Vector, labels: Indices) -> dict[str, float]:
    correct, counts = _correct_by_class(logits, labels)
    predicted = np.bincount(logits.argmax(axis=1), minlength=len(counts))
    present = np.flatnonzero(counts)
    scored = [1] if len(counts) == 2 else present.tolist()
    metrics = {
        "accuracy": float(correct.sum() / len(labels)),
        "balanced_accuracy": float((correct[present] / counts[present]).mean()),
        "f1": float((2 * correct / np.maximum(counts + predicted, 1))[scored].mean()),
    }
    if len(present) > 1:
        columns = logits.T.astype(np.float64, order="C")
        if len(columns) == 2:  # unlike probabilities, log-odds do not saturate
            columns[1] -= columns[0]
        else:
            columns -= columns.max(axis=0)
            columns -= np.log(np.exp(columns).sum(axis=0))
        metrics["auc"] = sum(_auc(columns[k], labels == k) for k in scored) / len(scored)
    return metrics


def _auc(values: Vector, is_positive: Vector) -> float:
    """The probability that a positive sample outranks a negative one; a tie counts as 1/2."""
    positive = values[is_positive]
    negative = np.sort(values[~is_positive])
    below = negative.searchsorted(positive, "left") + negative.searchsorted(positive, "right")
    return np.nan if np.isnan(values.max()) else int(below.sum()) / (2 * len(below) * len(negative))


def _correct_by_class(outputs: Vector, labels: Vector) -> tuple[Indices, Indices]:
    """Count the correctly classified samples and all samples of each class; both of shape (K,)."""
    labels = np.maximum(labels, 0)  # logistic regression encodes class 0 as −1
    counts = np.bincount(labels, minlength=outputs.shape[1])
    return np.bincount(labels[outputs.argmax(axis=1) == labels], minlength=len(counts)), counts
