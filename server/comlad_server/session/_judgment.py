"""The rules that set a run's exit status. These are pure functions: no I/O and no state.

`judge_run` makes the verdict of every run, in both engines. The first rule that applies decides:

1. The run ended early: "diverged", "stopped" or "failed".
2. The model, a loss or every metric is not finite: "diverged".
3. The run has no rounds by design: "evaluated".
4. Too many rounds were skipped: "skipped".
5. No training has changed the parameters: "untrained".
6. Otherwise the run has succeeded. Its model is "unchecked" until `advice.after_run` grades it.
"""

from collections.abc import Collection, Mapping

from comlad.errors import RoundError
from comlad.rounds import LOCAL_PREFIX, SITE_PREFIX, Devices, is_local_metric
from comlad_server.records import Verdict
from comlad_server.records.metric_names import in_words
from comlad_server.session._run_facts import RunFacts, is_mostly_not_finite
from comlad_server.session._training_evidence import TrainingEvidence

_DIVERGENCE_FIX = "lower the learning rate, or choose a stronger defense if devices attack"


class DivergenceError(RoundError):
    """The failure with which the session ends a run whose loss or metrics are not finite."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"diverged: {reason}", code="diverged")
        self.reason = reason


def judge_run(run: RunFacts) -> Verdict:
    """Return the verdict on a run that has ended."""
    if run.failure is not None:
        return _judge_failure(run.failure, is_resumable=run.is_resumable)
    if not run.is_complete:
        return Verdict.of("stopped", f"the run has closed only {run.rounds} rounds")

    if problem := _describe_divergence(run.finiteness(), is_model_finite=run.is_model_finite):
        reason = f"{problem} after {run.rounds} rounds"
        # Without any rounds, training cannot be the cause.
        return Verdict.of("diverged", f"{reason}; {_DIVERGENCE_FIX}" if run.rounds else reason)
    if run.rounds == 0:
        return Verdict.of("evaluated", "the run has no rounds, so the model is unchanged")
    return _judge_training(run)


def _judge_training(run: RunFacts) -> Verdict:
    """Judge a complete run whose model is finite."""
    if reason := _describe_too_many_skips(run):
        return Verdict.of("skipped", reason)
    if reason := _describe_zero_updates(run):
        return Verdict.of("untrained", reason)
    if run.evidence.first_change is None:
        reason = "the devices sent updates, but no step changed the parameters"
        fix = "check step.learning_rate, and whether the aggregator keeps any honest update"
        return Verdict.of("untrained", f"{reason}; {fix}")
    return Verdict.of("unchecked", "the model's quality was not checked")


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
    if is_mostly_not_finite(values, devices, departed, from_round=1):
        return SITE_PREFIX + name
    return None


def _judge_failure(failure: RoundError, *, is_resumable: bool) -> Verdict:
    reason = failure.reason if isinstance(failure, DivergenceError) else str(failure)
    if failure.code == "diverged":
        return Verdict.of("diverged", f"{reason}; {_DIVERGENCE_FIX}")
    return Verdict.of("stopped" if is_resumable else "failed", reason)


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
            return f"the {in_words(name)} is not finite"
    return None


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
    return (
        f"{skipped} of {run.rounds} rounds were skipped, more than [devices] max_skipped = "
        f"{limit:g} allows (the last one because {cause}); fix the cause and start a new run, "
        "or raise max_skipped"
    )


def _describe_zero_updates(run: RunFacts) -> str | None:
    """Describe a run in which no honest device has trained; None if any has.

    A changed model proves nothing by itself: weight decay or an attacker may have changed it.
    """
    evidence = run.evidence
    f = run.devices.tolerated
    active_count = len(evidence.active)
    idle_count = len(evidence.idle)
    if not evidence.has_honest_update(f) and idle_count > active_count:
        return (
            f"{idle_count} of {idle_count + active_count} devices sent only zero updates, and up "
            f"to {f} may be attackers; check that local training steps the model, with a learning "
            "rate above 0"
        )
    return None
