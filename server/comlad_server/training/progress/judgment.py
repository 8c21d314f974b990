"""The verdict on a run, which sets its exit status, and the evidence on which it rests.

`TrainingEvidence` grows with each round, and is saved in checkpoints. `judge_run` gives the verdict
once the run has ended, and `diverged_reported_loss` can end it early. Up to f devices may be
Byzantine, so a finding that rests on the devices' reports needs more than f of them.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple, Self

from msgspec import Struct
from msgspec.structs import replace

from comlad.errors import RoundError
from comlad.rounds.device_settings import Devices
from comlad.rounds.evaluation import SITE_PREFIX, MetricReport, is_local_metric
from comlad.rounds.script_reports import LOCAL_PREFIX
from comlad_server.records.metric_names import in_words
from comlad_server.records.metrics import Metrics
from comlad_server.records.summary import SkippedRounds
from comlad_server.records.verdict import Verdict
from comlad_server.training.round_phases import ClosedRound

# An attacker can invent new names in every report, so only this many are kept for each device.
_MAX_NAMES = 64

_DIVERGENCE_FIX = "lower the learning rate, or choose a stronger defense if devices attack"


class MetricEnds(NamedTuple):
    """A device's first, latest and extreme values of one metric.

    None stands for NaN or infinity. Checkpoints store the fields by position.
    """

    first_round: int
    first: float | None
    last_round: int
    last: float | None
    extremes: tuple[float, ...] = ()  # the lowest and the highest finite value before the last one

    @property
    def finite_values(self) -> list[float]:
        return [value for value in (self.first, self.last, *self.extremes) if value is not None]

    def after_report(self, round: int, value: float | None) -> MetricEnds:
        earlier = self.finite_values
        extremes = (min(earlier), max(earlier)) if earlier else ()
        return MetricEnds(self.first_round, self.first, round, value, extremes)


class TrainingEvidence(Struct, frozen=True):
    """Every change returns a new object. The field names are keys in checkpoints.

    Attributes:
        first_change: The number of rounds in the model when its parameters first changed; None if
            they never have. Rolled-back rounds do not count.
        active: The devices that have sent an update that is not zero. Updates are examined only
            until there are more than f such devices.
        idle: The devices that have sent only zeros so far.
        metrics: The reported metrics, by device id and then by name.
    """

    first_change: int | None = None
    active: tuple[int, ...] = ()
    idle: tuple[int, ...] = ()
    metrics: Mapping[int, Mapping[str, MetricEnds]] = {}

    def has_honest_update(self, f: int) -> bool:
        """Return True if more devices than the f attackers have sent a nonzero update."""
        return len(self.active) > f

    def after_round(self, closed: ClosedRound, reports: Mapping[int, MetricReport], f: int) -> Self:
        """Add a closed round, and those of its reports that count for the verdict."""
        opened = closed.opened
        state = closed.state
        kept_rounds = state.round - state.discarded
        if closed.rolled_back:
            return self.after_rollback(kept_rounds)

        evidence = self
        accepted = opened.cohort.accepted
        if not evidence.has_honest_update(f):
            evidence = evidence.after_updates(accepted, opened.replies.nonzero)
        if evidence.first_change is None and closed.outcome.update_norm > 0:
            evidence = replace(evidence, first_change=kept_rounds)
        if reports:
            evidence = evidence.after_reports(reports, trained=accepted)
        return evidence

    def after_updates(self, accepted: Collection[int], nonzero: Collection[int]) -> Self:
        """Add the devices whose updates a round has accepted, of which some were not zero."""
        active = {*self.active, *nonzero}
        idle = {*self.idle, *accepted} - active
        return replace(self, active=tuple(sorted(active)), idle=tuple(sorted(idle)))

    def after_rollback(self, rounds: int) -> Self:
        """Forget the facts about discarded models. The restored model has this many rounds."""
        is_change_kept = self.first_change is not None and self.first_change <= rounds
        metrics = {
            device: {
                name: ends._replace(last_round=ends.first_round, last=ends.first, extremes=())
                for name, ends in by_name.items()
                if ends.first_round <= rounds
            }
            for device, by_name in self.metrics.items()
        }
        first_change = self.first_change if is_change_kept else None
        return replace(self, first_change=first_change, metrics=metrics)

    def after_reports(self, reports: Mapping[int, MetricReport], trained: Collection[int]) -> Self:
        """Add the devices' reports.

        Local metrics count only for the `trained` devices. The training of any other device, such
        as one that has dropped an update with NaN, has no effect on the model.
        """
        metrics = dict(self.metrics)
        for device, report in reports.items():
            by_name = dict(metrics.get(device, {}))
            values = {**report.metrics, **dict.fromkeys(report.not_finite)}
            for name, value in values.items():
                if name.startswith(LOCAL_PREFIX) and device not in trained:
                    continue
                if ends := by_name.get(name):
                    by_name[name] = ends.after_report(report.round, value)
                elif len(by_name) < _MAX_NAMES:
                    by_name[name] = MetricEnds(report.round, value, report.round, value)
            metrics[device] = by_name
        return replace(self, metrics=metrics)

    def by_metric(self, departed: Collection[int]) -> dict[str, list[MetricEnds]]:
        """The values of the remaining devices, in the order of their ids, by sorted name."""
        by_metric: dict[str, list[MetricEnds]] = {}
        for device in sorted(self.metrics.keys() - set(departed)):
            for name, ends in self.metrics[device].items():
                by_metric.setdefault(name, []).append(ends)
        return dict(sorted(by_metric.items()))


class VerdictInputs(Struct, frozen=True, kw_only=True):
    """Everything on which the exit status depends.

    Attributes:
        devices: The [devices] table.
        rounds: The number of closed rounds.
        evidence: The facts about the updates, the steps and the devices' metrics.
        final: The server's metrics of the final model.
        is_complete: Whether the run has closed all its rounds, or has stopped early by design.
        failure: The error that has ended the run, if any.
        is_resumable: Whether the run can continue after that error.
        skipped: The skipped rounds; None if there are none.
        departed: The banned and retired devices, whose metrics do not count.
        is_model_finite: Whether all parameters of the final model are finite.
    """

    devices: Devices
    rounds: int
    evidence: TrainingEvidence
    final: Metrics
    is_complete: bool = True
    failure: RoundError | None = None
    is_resumable: bool = True
    skipped: SkippedRounds | None = None
    departed: Collection[int] = ()
    is_model_finite: bool = True

    def reported_metrics(self) -> dict[str, list[MetricEnds]]:
        """The devices' values of each site metric that has more than f reporters."""
        f = self.devices.tolerated
        return {
            SITE_PREFIX + name: _most_recent(values, f)
            for name, values in self.evidence.by_metric(self.departed).items()
            if len(values) > f
        }

    def finiteness(self) -> dict[str, bool]:
        """Map the name of each metric to whether its final value is finite."""
        finiteness = {name: value is not None for name, value in self.final.items()}
        from_round = min(self.rounds, 1)  # training may well begin with an infinite loss
        for name, values in self.reported_metrics().items():
            finiteness[name] = not is_mostly_not_finite(
                values, self.devices, self.departed, from_round=from_round
            )
        return finiteness


class DivergenceError(RoundError):
    """The failure with which the session ends a run whose loss or metrics are not finite."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"diverged: {reason}", code="diverged")
        self.reason = reason


def judge_run(run: VerdictInputs) -> Verdict:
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


def needed_witnesses(device_count: int, f: int) -> int:
    """The number of devices, out of `device_count`, that must agree on a bad finding."""
    return max(min(2 * f + 1, device_count - f), f + 1)


def is_mostly_not_finite(
    values: Collection[MetricEnds], devices: Devices, departed: Collection[int], *, from_round: int
) -> bool:
    """Return True if enough devices, and a majority of the reporters, end with NaN or infinity."""
    not_finite = sum(ends.last is None and ends.last_round >= from_round for ends in values)
    finite = sum(ends.last is not None for ends in values)
    remaining_count = len(set(devices.members).difference(departed))
    needed = needed_witnesses(remaining_count, devices.tolerated)
    return not_finite >= needed and not_finite > finite


def _judge_training(run: VerdictInputs) -> Verdict:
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


def _describe_too_many_skips(run: VerdictInputs) -> str | None:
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


def _describe_zero_updates(run: VerdictInputs) -> str | None:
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


def _most_recent(values: Sequence[MetricEnds], f: int) -> list[MetricEnds]:
    """Drop the devices that stopped reporting early, but keep enough for an honest majority."""
    newest_first = sorted((ends.last_round for ends in values), reverse=True)
    oldest_kept = newest_first[: 2 * f + 1][-1]
    return [ends for ends in values if ends.last_round >= oldest_kept]
