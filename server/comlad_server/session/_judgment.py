"""Judge whether a run has trained its model. These are pure functions: no I/O and no state.

`judge_run` makes the verdict of every run, in both engines. The first rule that applies decides:

1. The run ended early: "diverged", "stopped" or "failed".
2. The model, a loss or every metric is not finite: "diverged".
3. The run has no rounds by design: "evaluated".
4. Too many rounds were skipped: "skipped".
5. No training has changed the parameters: "untrained".
6. `_quality.py` decides between "worse", "unchecked", "not-improved" and "trained".

Up to f devices may lie. A bad finding therefore needs 2f + 1 devices, or all but f if there are
fewer. Attackers can then neither veto the honest devices, nor team up with one unusual device
against the others. `_metric_changes.py` decides whether a metric is better or worse.
"""

import math
from collections.abc import Collection, Iterator, Mapping, Sequence

from comlad.config import format_ids
from comlad.errors import Notice, RoundError
from comlad.rounds import LOCAL_PREFIX, SITE_PREFIX, Devices, is_local_metric
from comlad.system.printable import printable
from comlad_server.records import Symptom, Verdict
from comlad_server.session._metric_changes import (
    MetricChange,
    needed_witnesses,
    reported_changes,
    server_changes,
)
from comlad_server.session._metric_names import importance
from comlad_server.session._quality import judge_quality
from comlad_server.session._run_facts import Judgment, RunFacts
from comlad_server.session._training_evidence import MetricEnds, TrainingEvidence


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
        fix = f"; {run.advise(Symptom.DIVERGING)}" if run.rounds else ""
        return Judgment(Verdict.of("diverged", f"{problem} after {run.rounds} rounds{fix}"))

    warnings = [*_warn_of_other_metrics(finiteness), *_warn_of_devices_without_loss(run)]
    if run.rounds == 0:
        verdict = Verdict.of("evaluated", "the run has no rounds, so the model is unchanged")
    elif reason := _describe_too_many_skips(run):
        if run.devices.byzantine_count > f:
            reason += f"; {run.advise(Symptom.GUESSING)}"
        verdict = Verdict.of("skipped", reason)
    elif reason := _describe_missing_training(run):
        verdict = Verdict.of("untrained", reason)
    else:
        quality = judge_quality(run, _metric_changes(run, reported), names=finiteness.keys())
        return Judgment(quality.verdict, [*quality.warnings, *warnings])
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


def _metric_changes(
    run: RunFacts, reported: Mapping[str, Sequence[MetricEnds]]
) -> list[MetricChange]:
    """The changes of all comparable metrics by importance. In a tie, the server's come first."""
    on_devices = reported_changes(reported, run.evaluation, run.devices.tolerated)
    changes = [*server_changes(run), *on_devices]
    return sorted(changes, key=lambda change: importance(change.name, run.evaluation))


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


def _describe_missing_training(run: RunFacts) -> str | None:
    """Explain why no training has reached the parameters; None if any has.

    A changed model proves nothing by itself: weight decay or an attacker may have changed it.
    """
    evidence = run.evidence
    f = run.devices.tolerated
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
        fix = "check step.learning_rate, and whether the aggregator keeps any update"
        if run.devices.byzantine_count:
            fix = run.advise(Symptom.GUESSING)
        return f"the devices sent updates, but no step changed the parameters; {fix}"
    return None
