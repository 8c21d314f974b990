"""Decide whether the final model is no better than guessing. These are pure functions.

If the server has held-out samples with classes, it knows chance level. With K classes, a guess has
the balanced accuracy 1/K, and so has a model that always predicts the majority class.

A script does not reveal its classes. Chance level then has to be inferred from the course of its
metrics, which cannot expose a majority-class model if the only task metric is the plain accuracy.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from comlad.errors import Notice
from comlad.rounds.evaluation import SITE_PREFIX
from comlad.system.printable import printable
from comlad_server.monitoring.advice.after.grade_inputs import GradeInputs
from comlad_server.monitoring.advice.after.metric_changes import MetricChange
from comlad_server.records.metric_names import full_score, is_loss, standard_name
from comlad_server.training.progress.judgment import needed_witnesses

# An accuracy within this distance of chance level may be luck.
_LUCK = 0.05
# Luck goes further on a small test set, but at most this far.
_MAX_LUCK = 0.15
# With many classes, even a low accuracy shows skill if it is this multiple of chance level.
_CLEAR_MULTIPLE = 3
# Two classes have the highest chance level.
_HIGHEST_CHANCE = 0.5
# It takes skill to push the cross-entropy below this share of a uniform guess's.
_MIN_SHARE_OF_GUESS_LOSS = 0.95
# Above this accuracy, a small gain together with a better loss is more likely fine-tuning.
_MIN_FINE_TUNING_ACCURACY = 0.25
# The highest value of each of these metrics that shows no skill, as a share of a perfect score.
_WITHOUT_SKILL = {"r2": 0.0, "f1": 0.0, "auc": 0.52}


class _Ends(NamedTuple):
    """The first and the last value of a metric from one source."""

    first: float
    last: float


def warn_of_chance_level(run: GradeInputs, changes: Sequence[MetricChange]) -> Notice | None:
    """Return a warning if the model is no better than guessing.

    `changes` describe recent evaluations of the global model, the most important one first.

    Warns:
        near-chance-level: The model is not clearly better than guessing, or than predicting the
            mean.
            Fix: Try more `rounds`, a different `step.learning_rate`, or a stronger defense under an
            attack.
    """
    balanced = run.final.get("balanced_accuracy")
    if balanced is not None and len(run.class_sizes) > 1:
        chance = 1 / len(run.class_sizes)
        if balanced >= chance + _luck(chance, sample_count=sum(run.class_sizes.values())):
            return None
        text = f"the balanced accuracy is {balanced:.2f}, and chance level is {chance:.2f}"
    else:
        change = _find_sign_of_guessing(run, changes)
        if change is None:
            return None
        name = printable(change.name)
        text = f"the {name} is {change.last:.3g}, which looks like chance level"
    return Notice("near-chance-level", text)


def _find_sign_of_guessing(
    run: GradeInputs, changes: Sequence[MetricChange]
) -> MetricChange | None:
    """Examine the most important metric of each kind. The server's overrule the devices'."""
    tasks = [change for change in changes if not is_loss(change.name)]
    on_server = [change for change in tasks if change.name in run.final]
    by_kind: dict[str | None, MetricChange] = {}
    for change in on_server or tasks:
        by_kind.setdefault(standard_name(change.name), change)

    for change in by_kind.values():
        if _shows_guessing(run, change.name, changes):
            return change
    return None


def _luck(chance: float, sample_count: int) -> float:
    """The amount by which a guessing model may exceed chance level."""
    standard_error = math.sqrt(chance * (1 - chance) / sample_count)
    on_large_test_set = min(_LUCK, (_CLEAR_MULTIPLE - 1) * chance)
    return max(on_large_test_set, min(2 * standard_error, _MAX_LUCK))


def _shows_guessing(run: GradeInputs, name: str, changes: Sequence[MetricChange]) -> bool:
    """Return True if a metric fits a guessing model on the server, or on enough devices."""
    losses = [each.name for each in changes if standard_name(each.name) in ("loss", "perplexity")]
    if name in run.final:
        on_server = {
            each.name: _Ends(each.first, each.last) for each in changes if each.name in run.final
        }
        return _fits_guessing(name, on_server, losses)

    votes = [_fits_guessing(name, ends, losses) for ends in _ends_by_device(run) if name in ends]
    needed = needed_witnesses(len(votes), run.devices.tolerated)
    return sum(votes) >= needed and sum(votes) > len(votes) / 2


def _ends_by_device(run: GradeInputs) -> list[dict[str, _Ends]]:
    """The metrics for which each remaining device has two finite values, by name."""
    return [
        {
            SITE_PREFIX + name: _Ends(ends.first, ends.last)
            for name, ends in by_name.items()
            if ends.first is not None and ends.last is not None
            if ends.first_round < ends.last_round and run.is_recent(ends.last_round)
        }
        for device, by_name in run.evidence.metrics.items()
        if device not in run.departed
    ]


def _fits_guessing(name: str, metrics: Mapping[str, _Ends], losses: Collection[str]) -> bool:
    """Judge one metric of one source, whose loss has the first of these names that occurs."""
    standard = standard_name(name)
    unit = full_score(name, max(metrics[name]))
    score = _Ends(first=metrics[name].first / unit, last=metrics[name].last / unit)
    if standard in _WITHOUT_SKILL:
        return score.last <= _WITHOUT_SKILL[standard]
    if standard not in ("accuracy", "balanced_accuracy"):
        return False

    # Always predicting one of K classes gives exactly 1/K.
    if standard == "balanced_accuracy" and 0 < score.last <= _HIGHEST_CHANCE:
        class_count = 1 / score.last
        if class_count < 1 / _LUCK and math.isclose(class_count, round(class_count), rel_tol=1e-6):
            return True
    loss = next((_cross_entropy(each, metrics[each]) for each in losses if each in metrics), None)
    return _accuracy_fits_guessing(score, loss)


def _cross_entropy(name: str, loss: _Ends) -> _Ends:
    if standard_name(name) != "perplexity":
        return loss
    return _Ends(first=math.log(max(loss.first, 1)), last=math.log(max(loss.last, 1)))


def _accuracy_fits_guessing(accuracy: _Ends, loss: _Ends | None) -> bool:
    """Judge an accuracy between 0 and 1, without knowing the number of classes."""
    gain = accuracy.last - accuracy.first
    has_multiplied = accuracy.last >= _CLEAR_MULTIPLE * accuracy.first and gain > _LUCK / 2
    if accuracy.last > _HIGHEST_CHANCE + _LUCK or has_multiplied:
        return False
    if loss is None:
        return gain < _LUCK

    # An unlucky initial model is only slightly below chance level.
    if gain < _MAX_LUCK and _is_uniform_guess(accuracy.last, loss.last):
        return True
    are_both_better = gain > 0 and loss.last < loss.first
    is_fine_tuning = are_both_better and accuracy.last > _MIN_FINE_TUNING_ACCURACY
    return gain < _LUCK and not is_fine_tuning


def _is_uniform_guess(accuracy: float, loss: float) -> bool:
    """A uniform guess among K classes has the accuracy 1/K and the cross-entropy ln K."""
    accuracy_of_guess = math.exp(-max(loss, 0))
    if abs(accuracy - accuracy_of_guess) >= min(_LUCK, accuracy_of_guess):
        return False
    class_count = max(round(1 / max(accuracy_of_guess, _LUCK)), 2)
    return loss >= _MIN_SHARE_OF_GUESS_LOSS * math.log(class_count)
