"""Evaluate models, and diagnose a run whose model has not learned."""

from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np

from comlad.datasets import listed
from comlad.engine import byzantine_devices
from comlad.estimators import ESTIMATE, Vector
from comlad.experiment._experiment import Experiment
from comlad.experiment._loaded import Loaded
from comlad.problems import Data, Objective, PredictingObjective, Pretrained, recalls
from comlad.runs import Estimates, Metrics, Totals, finite

# The largest gap between accuracy and balanced accuracy that raises no warning.
_MAX_GAP = 0.1
# The lowest acceptable balanced accuracy, as a multiple of chance level.
_ABOVE_CHANCE = 1.1
# The highest acceptable loss during a run, as a multiple of the initial loss.
_MAX_PEAK = 3
# The largest acceptable rebound of the loss, relative to its minimum and to its drop until then.
_MAX_REBOUND = 0.25
# The highest attack success rate that raises no warning.
_MAX_SUCCESS = 0.5


@np.errstate(over="ignore", invalid="ignore")
def evaluate_model(run: Loaded, model: Vector, estimates: Estimates | None) -> Metrics:
    """The metrics of a model, including the gradient metrics if they are requested."""
    metrics = dict(run.evaluated.evaluate(model))
    if (trigger := run.experiment.trigger) is not None:
        metrics["attack_success_rate"] = trigger.success_rate(run.evaluated, model)
    if run.experiment.evaluation.gradients:
        metrics.update(_gradient_metrics(run.experiment, run.objective, model, estimates))
    return {name: finite(float(value)) for name, value in metrics.items()}


def _gradient_metrics(
    experiment: Experiment, objective: Objective, model: Vector, estimates: Estimates | None
) -> Iterator[tuple[str, float]]:
    """The norm of the mean gradient, and the mean squared error of the server's estimates.

    If each device keeps one subset and the attackers are fixed, only honest devices' data counts.
    """
    subsets = np.arange(experiment.devices.count)
    is_fixed = (
        getattr(experiment.coding, "tasks", None) == "fixed" and not experiment.devices.redraw
    )
    if is_fixed and experiment.coding.subsets(subsets, subsets).shape[1] == 1:
        byzantine = byzantine_devices(experiment.devices, experiment.seed)
        subsets = np.array([device for device in subsets if device not in byzantine])
        states = {} if estimates is None else estimates.states
        vectors = [states.get(device, {}).get(ESTIMATE) for device in subsets.tolist()]
        if estimates is not None and all(vector is not None for vector in vectors):
            errors = np.array(vectors) - objective.gradients(estimates.model, subsets)
            yield "estimate_error", float((errors**2).sum(axis=1).mean())
    mean = objective.gradients(model, subsets).mean(axis=0, dtype=np.float64)
    yield "gradient_norm", float(np.sqrt((mean**2).sum()))


def diagnose(run: Loaded, model: Vector, initial: Metrics, totals: Totals) -> dict[str, Any]:
    """The keys `recall` and `warnings` of summary.json for the final model, if they apply."""
    experiment, data, final = run.experiment, run.data, totals.metrics
    start, end = initial.get("loss"), final.get("loss")
    if start is None or end is None:
        return {}
    recall = _recall(data, run.evaluated, model)
    warnings = []
    if end > start:
        warnings.append(
            f"the loss rose from {start:.3g} to {end:.3g}: {_remedies(experiment, data)}"
        )
    elif end == start:
        warnings.append("the loss has not changed: the model has learned nothing")
    else:
        if course := _unsteady_loss(start, end, totals):
            warnings.append(f"{course}: {_remedies(experiment, data)}")
        if (r2 := final.get("r2")) is not None and r2 <= 0:
            warnings.append("R² is not above 0: the model is no better than predicting the mean")
        if recall:
            warnings += _recall_warnings(experiment, data, recall, final)
    if (success := final.get("attack_success_rate") or 0) > _MAX_SUCCESS:
        warnings.append(
            f"the backdoor's target is predicted for {success:.0%} of triggered samples"
        )
    return {key: value for key, value in (("recall", recall), ("warnings", warnings)) if value}


def _unsteady_loss(start: float, end: float, totals: Totals) -> str:
    """Describe a loss that exploded or rebounded during the run; empty if it did neither."""
    lowest, highest = totals.loss_range or (end, end)
    if lowest < 0:  # multiples of such a loss mean nothing
        return ""
    if highest > _MAX_PEAK * start:
        return f"the loss exploded from {start:.3g} to {highest:.3g} before it fell to {end:.3g}"
    if end - lowest > _MAX_REBOUND * max(lowest, start - lowest):
        return f"the loss fell to {lowest:.3g}, but rose again to {end:.3g}"
    return ""


def _recall(data: Data, objective: Objective, model: Vector) -> dict[str, float]:
    """The recall of each class on the held-out samples."""
    encoding = data.encoding
    if not (encoding and encoding.classes and isinstance(objective, PredictingObjective)):
        return {}
    with np.errstate(over="ignore", invalid="ignore"):
        outputs = objective.outputs(model, objective.held_out["features"])
    labels = objective.held_out["labels"]
    return {} if outputs is None else recalls(outputs, labels, encoding.classes)


def _recall_warnings(
    experiment: Experiment, data: Data, recall: Mapping[str, float], final: Metrics
) -> Iterator[str]:
    encoding, balanced = data.encoding, sum(recall.values()) / len(recall)
    classes = (encoding and encoding.classes) or ()
    if (final.get("accuracy") or 0) - balanced > _MAX_GAP:
        worst = min(recall, key=recall.__getitem__)
        remedy = 'set [problem] class_weights = "balanced"'
        if getattr(experiment.problem, "class_weights", None):
            remedy = "add samples, or raise its weight in [problem] class_weights"
        yield (
            f"the accuracy mostly reflects the frequent classes; recall is {recall[worst]:.0%} "
            f"for class {worst}: {remedy}"
        )
    elif missed := listed([name for name, share in recall.items() if share == 0]):
        yield f"recall is 0 for class {missed}"
    elif balanced < _ABOVE_CHANCE / len(classes):
        yield f"the balanced accuracy is {balanced:.2f}, and chance level is {1 / len(classes):.2f}"
    if untested := listed([name for name in classes if name not in recall]):
        yield f"class {untested} has no held-out samples, so the metrics do not cover it"


def _remedies(experiment: Experiment, data: Data) -> str:
    remedies, encoding = ["try a smaller learning rate"], data.encoding
    can_scale = not isinstance(experiment.problem, Pretrained)
    if can_scale and encoding and encoding.scales is None and data.held_out:
        features = data.held_out["features"]
        if features.dtype != np.uint8 and np.abs(features).max() > 1:
            remedies.append("[problem] standardize = true")
    if experiment.devices.byzantine_count:
        remedies.append("a more robust aggregator")
    return ", or ".join(remedies)
