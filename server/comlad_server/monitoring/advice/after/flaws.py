"""Find the flaws that a good main metric can hide: lost classes, a backdoor, an unstable loss.

These are pure functions.
"""

from collections.abc import Sequence
from statistics import fmean

from comlad.errors import Notice, inflected, join_names
from comlad.rounds.evaluation import is_local_metric
from comlad.system.printable import printable
from comlad_server.monitoring.advice.after.grade_inputs import GradeInputs
from comlad_server.monitoring.advice.after.metric_changes import MetricChange, trimmed_mean
from comlad_server.records.metric_names import as_fraction, standard_name
from comlad_server.training.progress.judgment import needed_witnesses

# A class is lost if its recall is at most this value.
_MAX_LOST_RECALL = 0.05
# A good model can miss all samples of a class that has fewer held-out samples than this.
_MIN_CLASS_SIZE = 3
# The amount by which accuracy may exceed balanced accuracy.
_MAX_ACCURACY_GAP = 0.1

_SUCCESS_RATE = "attack_success_rate"
# The highest share of triggered samples that may get a backdoor's target class.
_MAX_SUCCESS_RATE = 0.5

# The highest loss during a run, as a multiple of the initial loss.
_MAX_LOSS_PEAK = 3
# How far the loss may rise again after its minimum, as a fraction of
# max(minimum, initial loss − minimum).
_MAX_LOSS_REBOUND = 0.25


def describe_flaws(run: GradeInputs) -> str:
    """The lost classes and the backdoor, for the verdict's line; empty if there are none."""
    flaws = []
    if lost := lost_classes(run):
        flaws.append(f"the model misses {_name_classes(lost)}")
    if (rate := _backdoor_rate(run)) is not None:
        flaws.append(f"the backdoor works on {rate:.0%} of triggered samples")
    return ", and ".join(flaws)


def warn_of_lost_classes(run: GradeInputs) -> Notice | None:
    """Name the classes that the model has not learned.

    Warns:
        classes-missed: The model almost never recognizes some classes. A robust aggregator can
            cause this on non-IID data.
            Fix: Try a higher `coding.load`, `problem.class_weights` or more `rounds`.
    """
    lost = lost_classes(run)
    if not lost:
        return None
    highest = max(run.recall[name] for name in lost)
    return Notice("classes-missed", f"recall is at most {highest:.0%} for {_name_classes(lost)}")


def warn_of_imbalance(run: GradeInputs) -> Notice | None:
    """Warn if the model's accuracy hides a low recall of the rare classes.

    Warns:
        classes-imbalanced: The accuracy mostly reflects the frequent classes, and hides a low
            recall of the rare classes.
            Fix: Set `problem.class_weights = "balanced"`, or add samples of the rare classes.
    """
    recall = run.recall
    accuracy = run.final.get("accuracy") or 0
    if not recall or accuracy - fmean(recall.values()) <= _MAX_ACCURACY_GAP:
        return None
    worst = min(recall, key=lambda name: recall[name])
    return Notice(
        "classes-imbalanced",
        f"the accuracy mostly reflects the frequent classes; recall is {recall[worst]:.0%} "
        f"for class {worst}",
    )


def warn_of_backdoor(run: GradeInputs) -> Notice | None:
    """Warn if the model has learned a backdoor.

    Warns:
        backdoor-succeeded: The model predicts the backdoor's target for most samples with the
            trigger.
            Fix: Do not deploy the model. Try a stronger defense, such as `[audit]` if the server
            has the training data and the devices are stateless, as with `preset = "com-lad"`.
    """
    rate = _backdoor_rate(run)
    if rate is None:
        return None
    text = f"the backdoor's target is predicted for {rate:.0%} of triggered samples"
    return Notice("backdoor-succeeded", text)


def warn_of_unstable_loss(run: GradeInputs, changes: Sequence[MetricChange]) -> Notice | None:
    """Warn if a loss has risen, or if the server's loss has exploded or rebounded on the way.

    Warns:
        loss-unstable: The loss has risen, or has exploded or rebounded during the run.
            Fix: Try a smaller `step.learning_rate`, or a stronger defense under an attack.
    """
    for change in changes:
        if standard_name(change.name) != "loss" or is_local_metric(change.name):
            continue
        is_training_loss = run.starts_untrained and change.name == "loss"
        has_multiplied = change.last > _MAX_LOSS_PEAK * abs(change.first)

        text = ""
        if change.is_clearly_worse and (is_training_loss or has_multiplied):
            text = f"the {printable(change.name)} rose from {change.first:.3g} to {change.last:.3g}"
        elif change.name == "loss" and change.last < change.first:
            text = _describe_detour(run, change)
        if text:
            return Notice("loss-unstable", text)
    return None


def _describe_detour(run: GradeInputs, loss: MetricChange) -> str:
    """Describe a loss that exploded or rebounded during the run; empty if it did neither."""
    lowest, highest = run.ranges.get(loss.name, (loss.last, loss.last))
    if lowest < 0:  # the thresholds are multiples of the loss, so they require a positive loss
        return ""
    if highest > _MAX_LOSS_PEAK * loss.first:
        return (
            f"the loss exploded from {loss.first:.3g} to {highest:.3g} "
            f"before it fell to {loss.last:.3g}"
        )
    # In fine-tuning, the whole gain can be as small as the noise.
    tolerated_rebound = _MAX_LOSS_REBOUND * max(lowest, loss.first - lowest)
    if run.starts_untrained and loss.last - lowest > tolerated_rebound:
        return f"the loss fell to {lowest:.3g}, but rose again to {loss.last:.3g}"
    return ""


def misses_half_of_classes(run: GradeInputs) -> bool:
    """Return True if the model has lost at least half of the classes that can be judged."""
    judged_count = sum(size >= _MIN_CLASS_SIZE for size in run.class_sizes.values())
    return judged_count > 0 and len(lost_classes(run)) >= judged_count / 2


def lost_classes(run: GradeInputs) -> list[str]:
    """The classes that the model almost never recognizes."""
    return [
        name
        for name, share in run.recall.items()
        if share <= _MAX_LOST_RECALL and run.class_sizes[name] >= _MIN_CLASS_SIZE
    ]


def _name_classes(names: Sequence[str]) -> str:
    return f"{inflected('class', len(names))} {join_names(names)}"


def _backdoor_rate(run: GradeInputs) -> float | None:
    """The attack success rate between 0 and 1 if the backdoor works; otherwise None."""
    # The server cannot lie, so its measurement replaces those of the devices.
    f = 0
    values = [run.final.get(_SUCCESS_RATE)]
    if values == [None]:
        f = run.devices.tolerated
        reported = run.evidence.by_metric(run.departed).get(_SUCCESS_RATE, [])
        values = [ends.last for ends in reported if run.is_recent(ends.last_round)]

    rates = [as_fraction(value) for value in values if value is not None]
    witness_count = sum(rate > _MAX_SUCCESS_RATE for rate in rates)
    if witness_count < needed_witnesses(len(rates), f):
        return None
    rate = trimmed_mean(rates, f)
    return rate if rate > _MAX_SUCCESS_RATE else None
