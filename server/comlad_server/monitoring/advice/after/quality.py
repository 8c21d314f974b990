"""Grade the quality of a model that training has changed. These are pure functions.

The held-out task metrics decide. The losses decide if there are none, or if the model is too poor
for overconfidence to explain a higher loss. The first rule that applies holds:

1. A deciding metric is clearly worse than at the start, or the main one has collapsed: "worse".
2. No recent metric describes the global model: "unchecked".
3. The model is at chance level, or misses half of the classes: "not-improved".
4. The main metric is better, or it is flat and the loss is better: "trained".
5. Otherwise: "not-improved".

The verdict's line also names the flaws that these metrics hide, such as a lost class. Each problem
gets one warning.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from comlad.errors import Notice
from comlad.rounds.evaluation import is_local_metric
from comlad.system.printable import printable
from comlad_server.monitoring.advice.after.chance_level import warn_of_chance_level
from comlad_server.monitoring.advice.after.flaws import (
    describe_flaws,
    lost_classes,
    misses_half_of_classes,
    warn_of_backdoor,
    warn_of_imbalance,
    warn_of_lost_classes,
    warn_of_unstable_loss,
)
from comlad_server.monitoring.advice.after.grade_inputs import GradeInputs
from comlad_server.monitoring.advice.after.metric_changes import MetricChange, metric_changes
from comlad_server.records.metric_names import (
    HIGHER_IS_BETTER,
    format_score,
    full_score,
    in_words,
    is_loss,
    sign_of_worsening,
    standard_name,
    uses_training_samples,
)
from comlad_server.records.summary import BestModel, RunAdvice
from comlad_server.records.verdict import Grade

_REMEDY = 'see "The model is bad" in docs/guides/troubleshooting.md'
# Overconfidence excuses a higher loss only above this share of a perfect score.
_MIN_SCORE_FOR_HIGHER_LOSS = 1 / 2
_MIN_SCORE_FOR_DOUBLED_LOSS = 2 / 3

_HOW_TO_CHECK = "pass evaluate= to comlad.join, or give the server or the devices test samples"


class _Decline(NamedTuple):
    """The metric that makes a model "worse", and its warning."""

    change: MetricChange
    warning: Notice


def grade_model(run: GradeInputs) -> RunAdvice:
    """Grade a model by the changes of its metrics."""
    changes = metric_changes(run)
    # Local metrics can reveal a divergence, but not that the global model is good.
    scores = [change for change in changes if not is_local_metric(change.name)]
    recent = [change for change in scores if run.is_recent(change.rounds)]
    guessing = warn_of_chance_level(run, recent)
    decline = _find_decline(run, scores or changes, recent, is_guessing=bool(guessing))

    if decline is not None:
        grade = Grade("worse", _describe_changes(decline.change, scores, run.rounds))
    elif not recent:
        grade = Grade("unchecked", _describe_missing_score(run, scores))
    elif guessing is not None or misses_half_of_classes(run):
        grade = Grade("not-improved", _describe_changes(recent[0], recent, run.rounds))
    else:
        grade = _grade_gain(run, recent)

    # A guessing model misses most classes, and may predict the backdoor's target for any input.
    flaws = "the model does not clearly beat chance level" if guessing else describe_flaws(run)
    if flaws:
        separator = ", but " if grade.kind == "trained" else "; "
        grade = Grade(grade.kind, grade.reason + separator + flaws)
    warnings = _warnings(run, changes, decline, guessing)
    return RunAdvice(grade=grade, notices=list(warnings))


def _find_decline(
    run: GradeInputs,
    changes: Sequence[MetricChange],
    recent: Sequence[MetricChange],
    *,
    is_guessing: bool,
) -> _Decline | None:
    """Find the metric that makes the model "worse"; None if there is none.

    Warns:
        worse-than-at-start: The final model is clearly worse than the initial model on the metric
            that the message names.
            Fix: Try a smaller `step.learning_rate`, or a stronger defense under an attack.
        model-collapsed: The main metric has ended far worse than its best value during the run.
            Fix: Try a smaller `step.learning_rate`, or a stronger defense under an attack.
            `evaluation.maximize` or `evaluation.minimize` keeps the best model.
    """

    def worse_than_at_start(change: MetricChange) -> _Decline:
        course = _describe_course(change.name, change.first, change.last)
        text = f"the final model is worse than the initial one: {course}"
        return _Decline(change, Notice("worse-than-at-start", text))

    losses = [change for change in changes if is_loss(change.name)]
    tasks = [change for change in changes if not is_loss(change.name)]
    # A classifier's loss can rise with its confidence, even while its accuracy improves.
    has_learned_nothing = is_guessing and not _fits_only_training_samples(changes)
    held_out = [each for each in tasks if each in recent and not uses_training_samples(each.name)]
    do_losses_decide = has_learned_nothing or not held_out
    # A few samples of a small test set can flip, which changes the accuracy but hardly the loss.
    is_loss_steady = bool(losses) and not any(change.is_clearly_worse for change in losses)

    for change in changes:
        if is_loss(change.name):
            is_deciding = do_losses_decide or change.name == run.evaluation.monitored
            is_worse = is_deciding and change.is_clearly_worse
        else:
            is_worse = change.is_far_worse if is_loss_steady else change.is_clearly_worse
        if is_worse:
            return worse_than_at_start(change)

    watched = tasks[:1] + (losses[:1] if do_losses_decide else [])
    for change in watched:
        if change.has_collapsed and not is_local_metric(change.name):
            course = _describe_course(change.name, change.best, change.last)
            text = f"the model has collapsed during the run: {course}"
            return _Decline(change, Notice("model-collapsed", text))

    if held_out and _is_confidently_wrong(run, held_out[0], losses):
        return worse_than_at_start(next(loss for loss in losses if loss.is_clearly_worse))
    return None


def _is_confidently_wrong(
    run: GradeInputs, score: MetricChange, losses: Sequence[MetricChange]
) -> bool:
    """Return True if the loss has risen, and the model is too poor to be merely overconfident."""
    risen = [loss for loss in losses if loss.is_clearly_worse]
    if not risen or any(loss.is_better for loss in losses):
        return False
    if misses_half_of_classes(run):
        return True
    if standard_name(score.name) not in HIGHER_IS_BETTER:  # such as a reward, which has no scale
        return False

    share = score.last / full_score(score.name, score.best)
    has_doubled = any(loss.last > 2 * abs(loss.first) for loss in risen)
    if has_doubled:
        return share <= _MIN_SCORE_FOR_DOUBLED_LOSS or bool(lost_classes(run))
    return share <= _MIN_SCORE_FOR_HIGHER_LOSS


def _grade_gain(run: GradeInputs, changes: Sequence[MetricChange]) -> Grade:
    """Grade a model that is neither worse nor guessing."""
    main, *others = changes
    reason = _describe_changes(main, changes, run.rounds)
    if main.is_better:
        return Grade("trained", reason)

    # A loss measures smaller gains than an accuracy does. A monitored metric is the user's choice,
    # so only a clear gain can overrule it.
    is_monitored = main.name == run.evaluation.monitored
    for other in others:
        breaks_tie = other.is_better and is_loss(other.name) and not is_monitored
        if main.is_flat_or_better and (breaks_tie or other.is_clearly_better):
            shown = changes if _companion(main, changes).is_better else [other]
            return Grade("trained", _describe_changes(main, shown, run.rounds))

    if run.best is not None and run.best.rounds > 0:
        return Grade("trained", f"{reason}; {_describe_best(run.best)}")
    return Grade("not-improved", reason)


def _warnings(
    run: GradeInputs,
    changes: Sequence[MetricChange],
    decline: _Decline | None,
    guessing: Notice | None,
) -> Iterator[Notice]:
    instability = warn_of_unstable_loss(run, changes)
    imbalance = warn_of_imbalance(run)
    # An imbalance explains both findings, and a guessing model misses nearly all classes.
    missed = None if imbalance or guessing else warn_of_lost_classes(run)
    if decline is not None:
        problems = [_with_best_model(decline.warning, run.best), missed]
    else:
        problems = [None if imbalance else guessing, missed, instability]

    for problem in (*problems, imbalance):
        if problem is not None:
            yield replace(problem, text=f"{problem}; {_REMEDY}")
    if guessing is None and (backdoor := warn_of_backdoor(run)):
        yield backdoor


def _with_best_model(warning: Notice, best: BestModel | None) -> Notice:
    """Add the score of a trained model that the run has kept before its decline."""
    if best is None or best.rounds == 0:
        return warning
    return replace(warning, text=f"{warning}; {_describe_best(best)}")


def _fits_only_training_samples(changes: Sequence[MetricChange]) -> bool:
    by_name = {change.name: change for change in changes}
    if "loss" not in by_name or "held_out_loss" not in by_name:
        return False
    return by_name["loss"].is_clearly_better and not by_name["held_out_loss"].is_better


def _companion(main: MetricChange, changes: Sequence[MetricChange]) -> MetricChange:
    """The metric to show after `main`, or `main` itself if there is no other."""
    if changes and changes[0] is not main:
        return changes[0]
    others = changes[1:]
    tasks = [change for change in others if not is_loss(change.name)]
    plain_losses = [change for change in others if standard_name(change.name) == "loss"]
    preferred = tasks if is_loss(main.name) else plain_losses
    return (preferred or others or [main])[0]


def _describe_changes(main: MetricChange, changes: Sequence[MetricChange], rounds: int) -> str:
    """Describe the main metric and one other. The summary has all of them."""
    texts = []
    for change in dict.fromkeys([main, _companion(main, changes)]):
        if change.has_collapsed and change.best != change.first:
            text = _describe_course(change.name, change.first, change.best)
            text += f" and ended at {format_score(change.name, change.last)}"
        else:
            text = _describe_course(change.name, change.first, change.last)
        if change.rounds < rounds:
            text += f" after {change.rounds} rounds"
        texts.append(text)
    return ", and ".join(texts)


def _describe_course(name: str, start: float, end: float) -> str:
    first = format_score(name, start)
    last = format_score(name, end)
    if first == last:
        return f"the {in_words(name)} began and ended at {last}"
    verb = "rose" if end > start else "fell"
    return f"the {in_words(name)} {verb} from {first} to {last}"


def _describe_best(best: BestModel) -> str:
    score = f"{in_words(best.metric)} {format_score(best.metric, best.value)}"
    return f"the model in best/ has {score}, after {best.rounds} rounds"


def _describe_missing_score(run: GradeInputs, scores: Sequence[MetricChange]) -> str:
    global_names = [name for name in run.finiteness() if not is_local_metric(name)]
    if scores:
        cause = f"its last evaluation came after {scores[0].rounds} of {run.rounds} rounds"
    elif not global_names:
        cause = f"no metric describes the global model; {_HOW_TO_CHECK}"
    elif any(sign_of_worsening(name, run.evaluation) for name in global_names):
        cause = "too few devices have evaluated both an early model and a later one"
    else:
        cause = (
            f"comlad does not know whether a higher {printable(global_names[0])} is better; name "
            "it in evaluation.minimize or evaluation.maximize"
        )
    return f"the model's quality was not checked, because {cause}"
