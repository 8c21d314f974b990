"""Judge whether a run has trained its model. These are pure functions: no I/O and no state.

`judge_run` makes the verdict of every run, in both engines. The first rule that applies decides:

1. The run ended early: "diverged", "stopped" or "failed".
2. The model, a loss or every metric is not finite: "diverged".
3. The run has no rounds by design: "evaluated".
4. Too many rounds were skipped: "skipped".
5. No training has changed the parameters: "untrained".
6. The metrics decide between "worse", "trained" and "not-improved". Without any, it is "unchecked".

Up to f devices may lie. A bad finding therefore needs 2f + 1 devices, or all but f if there are
fewer. Attackers can then neither veto the honest devices, nor team up with one unusual device
against the others. `_metric_changes.py` decides whether a metric is better or worse.
"""

import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from comlad.config import format_ids
from comlad.errors import Notice, RoundError
from comlad.rounds import LOCAL_PREFIX, SITE_PREFIX, Devices, Evaluation, is_local_metric
from comlad.system.printable import printable
from comlad_server.records import BestModel, Metrics, SkippedRounds, Verdict
from comlad_server.session._metric_changes import (
    MetricChange,
    needed_witnesses,
    reported_changes,
    server_changes,
    sign_of_worsening,
)
from comlad_server.session._training_evidence import MetricEnds, TrainingEvidence

# A good score counts only if its model has at least this share of the run's rounds.
_MIN_EVALUATED_SHARE = 0.5

_HOW_TO_CHECK = "pass evaluate= to comlad.join, or give the server or the devices test samples"


class RunFacts(NamedTuple):
    """Everything from which a run is judged.

    Attributes:
        devices: The [devices] table.
        evaluation: The [evaluation] table.
        rounds: The number of closed rounds.
        is_complete: Whether the run has closed all its rounds, or has stopped early by design.
        failure: The error that has ended the run, if any.
        is_resumable: Whether the run can continue after that error.
        skipped: The skipped rounds; None if there are none.
        evidence: The facts about the updates, the steps and the devices' metrics.
        departed: The banned and retired devices, whose metrics do not count.
        initial: The server's metrics of the initial model.
        final: The server's metrics of the final model.
        best: The selected model, if there is one.
        is_model_finite: Whether all parameters of the final model are finite.
        starts_untrained: Whether the initial model is known to be untrained.
        remedies: The advice for a model that has become worse.
        attackers: The configured attackers. They only affect warnings, never the verdict.
    """

    devices: Devices
    evaluation: Evaluation
    rounds: int
    evidence: TrainingEvidence
    initial: Metrics
    final: Metrics
    is_complete: bool = True
    failure: RoundError | None = None
    is_resumable: bool = True
    skipped: SkippedRounds | None = None
    departed: Collection[int] = ()
    best: BestModel | None = None
    is_model_finite: bool = True
    starts_untrained: bool = False
    remedies: str = "try a smaller learning rate"
    attackers: frozenset[int] = frozenset()


class Judgment(NamedTuple):
    """A verdict, and the warnings that belong to it."""

    verdict: Verdict
    warnings: Sequence[Notice] = ()


def judge_run(run: RunFacts) -> Judgment:
    """Return the verdict on a run that has ended."""
    if run.failure is not None:
        return Judgment(_judge_failure(run.failure, is_resumable=run.is_resumable))
    if not run.is_complete:
        return Judgment(Verdict.of("stopped", f"the run has closed only {run.rounds} rounds"))

    f = run.devices.tolerated
    reported = {
        SITE_PREFIX + name: _most_recent(values, f)
        for name, values in run.evidence.by_metric(run.departed).items()
        if len(values) > f
    }
    finiteness = _finiteness(run, reported)
    if problem := _describe_divergence(finiteness, is_model_finite=run.is_model_finite):
        fix = f"; {run.remedies}" if run.rounds else ""
        return Judgment(Verdict.of("diverged", f"{problem} after {run.rounds} rounds{fix}"))

    warnings = [*_warn_of_other_metrics(finiteness), *_warn_of_devices_without_loss(run)]
    if run.rounds == 0:
        verdict = Verdict.of("evaluated", "the run has no rounds, so the model is unchanged")
    elif reason := _describe_too_many_skips(run):
        verdict = Verdict.of("skipped", reason)
    elif reason := _describe_missing_training(run.evidence, f):
        verdict = Verdict.of("untrained", reason)
    else:
        changes = _metric_changes(run, reported)
        verdict = _judge_quality(run, changes, names=finiteness.keys())
        if verdict.kind == "worse":
            warnings.insert(0, _warn_of_worse_model(run, changes))
    return Judgment(verdict, warnings)


def diverged_reported_loss(
    evidence: TrainingEvidence,
    *,
    has_server_loss: bool,
    devices: Devices,
    departed: Collection[int],
) -> str | None:
    """Return the name of a reported loss that must end the run at once; None if there is none.

    Args:
        evidence: Has the devices' latest metrics.
        has_server_loss: Whether the server measures a loss itself.
        devices: The [devices] table.
        departed: The devices whose metrics do not count.
    """
    by_metric = evidence.by_metric(departed)
    # The loss of the devices' own weights matters only if nothing measures the global model's.
    has_global_loss = has_server_loss or len(by_metric.get("loss", ())) > devices.tolerated
    name = "loss" if has_global_loss else f"{LOCAL_PREFIX}loss"

    values = by_metric.get(name, [])
    if any(ends.last is not None for ends in values):
        # A loss that was never finite may have a harmless cause, such as an empty test set.
        values = [ends for ends in values if ends.first is not None or ends.last is not None]
    if _is_mostly_not_finite(values, devices, departed, from_round=1):
        return SITE_PREFIX + name
    return None


def _judge_failure(failure: RoundError, *, is_resumable: bool) -> Verdict:
    reason = str(failure)
    if failure.code == "diverged":
        return Verdict.of("diverged", reason.removeprefix("diverged: "))
    return Verdict.of("stopped" if is_resumable else "failed", reason)


def _most_recent(values: Sequence[MetricEnds], f: int) -> list[MetricEnds]:
    """Drop the devices that stopped reporting early, but keep enough for an honest majority."""
    newest_first = sorted((ends.last_round for ends in values), reverse=True)
    oldest_kept = newest_first[: 2 * f + 1][-1]
    return [ends for ends in values if ends.last_round >= oldest_kept]


# Metrics that are not finite.


def _is_mostly_not_finite(
    values: Collection[MetricEnds], devices: Devices, departed: Collection[int], *, from_round: int
) -> bool:
    """Return True if enough devices, and a majority of the reporters, end with NaN or infinity."""
    not_finite = sum(ends.last is None and ends.last_round >= from_round for ends in values)
    finite = sum(ends.last is not None for ends in values)
    remaining_count = len(set(devices.members).difference(departed))
    needed = needed_witnesses(remaining_count, devices.tolerated)
    return not_finite >= needed and not_finite > finite


def _finiteness(run: RunFacts, reported: Mapping[str, Sequence[MetricEnds]]) -> dict[str, bool]:
    """Map the name of each metric to whether its final value is finite."""
    finiteness = {name: value is not None for name, value in run.final.items()}
    from_round = min(run.rounds, 1)  # training may well begin with an infinite loss
    for name, values in reported.items():
        finiteness[name] = not _is_mostly_not_finite(
            values, run.devices, run.departed, from_round=from_round
        )
    return finiteness


def _describe_divergence(finiteness: Mapping[str, bool], *, is_model_finite: bool) -> str | None:
    """Name a loss that is not finite, or any metric if none is; None if the model is usable."""
    if not is_model_finite:
        return "the model is not finite"

    losses = [name for name in finiteness if name.endswith("loss")]
    global_losses = [name for name in losses if not is_local_metric(name)]
    decisive = global_losses or losses
    if not any(finiteness.values()):
        decisive += finiteness
    for name in decisive:
        if not finiteness[name]:
            return f"{printable(name)} is not finite"
    return None


def _warn_of_other_metrics(finiteness: Mapping[str, bool]) -> Iterator[Notice]:
    """Warn about metrics such as a precision, which can be NaN even if the model is usable."""
    names = [printable(name) for name, is_finite in finiteness.items() if not is_finite]
    if names:
        yield Notice(
            "final-metric-not-finite",
            f"the final value of {', '.join(names)} is not finite; check how it is computed",
        )


def _warn_of_devices_without_loss(run: RunFacts) -> Iterator[Notice]:
    """Name the devices whose latest loss is not finite, if they are too few for a bad verdict."""
    from_round = min(run.rounds, 1)
    named = []
    for device, by_name in sorted(run.evidence.metrics.items()):
        losses = [ends for name, ends in by_name.items() if name.endswith("loss")]
        lacks_loss = any(ends.last is None and ends.last_round >= from_round for ends in losses)
        if lacks_loss and device not in run.departed and device not in run.attackers:
            named.append(device)

    if named:
        noun = "device" if len(named) == 1 else "devices"
        yield Notice(
            "device-loss-not-finite",
            f"{noun} {printable(format_ids(named), max_length=60)} reported a loss that is not "
            "finite; check the data and the evaluation there",
            devices=tuple(named),
        )


# Models that were not trained.


def _describe_too_many_skips(run: RunFacts) -> str | None:
    """Describe a run that skipped all rounds, or more than [devices] max_skipped."""
    if run.skipped is None:
        return None
    cause = run.skipped.last
    if run.skipped.rounds == run.rounds:
        return f"every round was skipped, so the model is untrained: {cause}"

    skipped = run.skipped.rounds
    limit = run.devices.max_skipped
    if skipped <= limit * run.rounds:
        return None
    fix = "fix the cause and start a new run"
    if limit > 0:
        fix = f"fix the cause and resume with rounds = {math.ceil(skipped / limit)}"
    return (
        f"{skipped} of {run.rounds} rounds were skipped, more than [devices] max_skipped = "
        f"{limit:g} allows (the last one because {cause}); {fix}, or raise max_skipped"
    )


def _describe_missing_training(evidence: TrainingEvidence, f: int) -> str | None:
    """Explain why no training has reached the parameters; None if any has.

    A changed model proves nothing by itself: weight decay or an attacker may have changed it.
    """
    active_count = len(evidence.active)
    idle_count = len(evidence.idle)
    if not evidence.has_honest_update(f) and idle_count > active_count:
        problem = "every device sent only zero updates"
        if active_count:
            problem = (
                f"{idle_count} of {idle_count + active_count} devices sent only zero updates, and "
                "the others could all be attackers"
            )
        if evidence.has_changed_buffers:
            problem += ", although the buffers changed"
        return f"{problem}; check that local training steps the model, with a learning rate above 0"
    if evidence.first_change is None:
        return (
            "the devices sent updates, but no step changed the parameters; check "
            "step.learning_rate, and whether the aggregator keeps any update"
        )
    return None


# The quality of a trained model.


def _metric_changes(
    run: RunFacts, reported: Mapping[str, Sequence[MetricEnds]]
) -> list[MetricChange]:
    """The changes of all comparable metrics, the main one first."""
    on_server = server_changes(
        run.initial,
        run.final,
        run.evaluation,
        rounds=run.rounds,
        starts_untrained=run.starts_untrained,
    )
    on_devices = reported_changes(reported, run.evaluation, run.devices.tolerated)
    changes = [*on_server, *on_devices]
    return sorted(changes, key=lambda change: change.name != run.evaluation.monitored)


def _judge_quality(
    run: RunFacts, changes: Sequence[MetricChange], names: Collection[str]
) -> Verdict:
    """Judge a model that has changed. `names` are those of all its metrics."""
    if worse := _clearly_worse(changes):
        better = [change for change in changes if change.is_clearly_better]
        return Verdict.of("worse", _describe_changes([worse[0], *better, *worse[1:]], run.rounds))

    # Local metrics can reveal a divergence, but not that the global model is good.
    scores = [change for change in changes if not is_local_metric(change.name)]
    recent = [change for change in scores if change.rounds >= _MIN_EVALUATED_SHARE * run.rounds]
    if not recent:
        cause = _describe_missing_score(run.evaluation, names)
        if scores:
            cause = f"its last evaluation came after {scores[0].rounds} of {run.rounds} rounds"
        return Verdict.of("unchecked", f"the model's quality was not checked, because {cause}")

    # The main metric decides. A different one can overrule it only with a clear gain.
    main, *others = recent
    if main.is_better:
        return Verdict.of("trained", _describe_changes(recent, run.rounds))
    if better := [change for change in others if change.is_clearly_better]:
        return Verdict.of("trained", _describe_changes([main, *better], run.rounds))

    reason = _describe_changes(recent, run.rounds)
    if run.best is not None and run.best.rounds > 0:
        return Verdict.of("trained", f"{reason}; {_describe_best(run.best)}")
    return Verdict.of("not-improved", reason)


def _clearly_worse(changes: Sequence[MetricChange]) -> list[MetricChange]:
    """The metrics that are clearly worse. Local ones count only if there are no others."""
    scores = [change for change in changes if not is_local_metric(change.name)]
    return [change for change in scores or changes if change.is_clearly_worse]


def _warn_of_worse_model(run: RunFacts, changes: Sequence[MetricChange]) -> Notice:
    change = _clearly_worse(changes)[0]
    verb = "rose" if change.last > change.first else "fell"
    text = (
        f"the final model is worse than the initial one: the {printable(change.name)} {verb} from "
        f"{change.first:.3g} to {change.last:.3g}; {run.remedies}"
    )
    if run.best is not None and run.best.rounds > 0:
        text += f"; {_describe_best(run.best)}"
    return Notice("worse-than-at-start", text)


def _describe_best(best: BestModel) -> str:
    return f"best/ has {best.metric} {best.value:.4g}, after {best.rounds} rounds"


def _describe_changes(changes: Sequence[MetricChange], rounds: int) -> str:
    """Describe the first two metrics. The summary has all of them."""
    texts = []
    for change in changes[:2]:
        text = f"{printable(change.name)} {change.first:.4g} -> {change.last:.4g}"
        if change.rounds < rounds:
            text += f" after {change.rounds} rounds"
        texts.append(text)
    return ", ".join(texts)


def _describe_missing_score(evaluation: Evaluation, names: Collection[str]) -> str:
    scores = [name for name in names if not is_local_metric(name)]
    if not scores:
        return f"no metric describes the global model; {_HOW_TO_CHECK}"
    if any(sign_of_worsening(name, evaluation) for name in scores):
        return "too few devices have evaluated both an early model and a later one"
    return (
        f"comlad does not know whether a higher {printable(scores[0])} is better; name it in "
        "evaluation.minimize or evaluation.maximize"
    )
