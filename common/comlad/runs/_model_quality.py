"""The recall of each class after a run, and warnings of a model that has not learnt."""

from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.datasets import listed
from comlad.experiment import Prepared
from comlad.problems import PredictingObjective, Pretrained, recalls
from comlad.runs._metrics import Metrics
from comlad.runs._totals import Totals

# By how much the balanced accuracy may be below the accuracy.
_MAX_GAP = 0.1
# The least balanced accuracy, as a multiple of that of guessing.
_ABOVE_CHANCE = 1.1
# The highest loss on the way, as a multiple of the initial one.
_MAX_PEAK = 3
# By how much the loss may rise again, as a share of its lowest value and of its fall until then.
_MAX_REBOUND = 0.25


def diagnose(
    prepared: Prepared, model: NDArray[np.float64], initial: Metrics, totals: Totals
) -> dict[str, Any]:
    """The keys `recall` and `warnings` of summary.json, those that there are.

    Args:
        prepared: The experiment.
        model: x_T.
        initial: The metrics of x_0.
        totals: Of all rounds.
    """
    final = totals.metrics
    start, end = initial.get("loss"), final.get("loss")
    if start is None or end is None:
        return {}
    recall = _recall(prepared, model)
    warnings = []
    if end > start:
        warnings.append(f"the loss rose from {start:.3g} to {end:.3g}: {_remedies(prepared)}")
    elif end == start:
        warnings.append("the loss has not changed: the model has learnt nothing")
    else:
        if course := _unsteady_loss(start, end, totals):
            warnings.append(f"{course}: {_remedies(prepared)}")
        if (r2 := final.get("r2")) is not None and r2 <= 0:
            warnings.append("R² is not above 0: the model is no better than the mean of the labels")
        if recall:
            warnings += _recall_warnings(prepared, recall, final)
    return {key: value for key, value in (("recall", recall), ("warnings", warnings)) if value}


def _unsteady_loss(start: float, end: float, totals: Totals) -> str:
    """Describe a loss that ends below its start, but exploded or rose again; else empty."""
    lowest, highest = totals.loss_range or (end, end)
    if lowest < 0:  # multiples of such a loss mean nothing
        return ""
    if highest > _MAX_PEAK * start:
        return f"the loss exploded from {start:.3g} to {highest:.3g} before it fell to {end:.3g}"
    if end - lowest > _MAX_REBOUND * max(lowest, start - lowest):
        return f"the loss fell to {lowest:.3g}, but rose again to {end:.3g}"
    return ""


def _recall(prepared: Prepared, model: NDArray[np.float64]) -> dict[str, float]:
    """By class, the fraction of its held-out samples that the model classifies correctly."""
    objective, encoding = prepared.evaluated, prepared.data.encoding
    if not (encoding and encoding.classes and isinstance(objective, PredictingObjective)):
        return {}
    with np.errstate(over="ignore", invalid="ignore"):
        outputs = objective.outputs(model, objective.held_out["features"])
    labels = objective.held_out["labels"]
    return {} if outputs is None else recalls(outputs, labels, encoding.classes)


def _recall_warnings(
    prepared: Prepared, recall: Mapping[str, float], final: Metrics
) -> Iterator[str]:
    encoding, balanced = prepared.data.encoding, sum(recall.values()) / len(recall)
    classes = (encoding and encoding.classes) or ()
    if (final.get("accuracy") or 0) - balanced > _MAX_GAP:
        worst = min(recall, key=recall.__getitem__)
        remedy = '[problem] class_weights = "balanced" counts all alike'
        if getattr(prepared.experiment.problem, "class_weights", None):
            remedy = "it needs more samples, or a larger number in [problem] class_weights"
        yield (
            f"the accuracy is that of the frequent classes; the model finds {recall[worst]:.0%} of "
            f"the samples of class {worst}: {remedy}"
        )
    elif missed := listed([name for name, share in recall.items() if share == 0]):
        yield f"the model finds no held-out sample of class {missed}"
    elif balanced < _ABOVE_CHANCE / len(classes):
        yield f"the balanced accuracy is {balanced:.2f}: guessing has {1 / len(classes):.2f}"
    if untested := listed([name for name in classes if name not in recall]):
        yield f"no held-out sample is of class {untested}: the metrics say nothing about it"


def _remedies(prepared: Prepared) -> str:
    remedies, encoding = ["try a smaller learning rate"], prepared.data.encoding
    can_scale = not isinstance(prepared.experiment.problem, Pretrained)
    if can_scale and encoding and encoding.scales is None and prepared.data.held_out:
        features: NDArray[Any] = prepared.data.held_out["features"]
        if features.dtype != np.uint8 and np.abs(features).max() > 1:
            remedies.append("[problem] standardize = true")
    if prepared.experiment.devices.byzantine_count:
        remedies.append("a rule that withstands the attack")
    return ", or ".join(remedies)
