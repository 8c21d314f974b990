"""Fill a `RoundRecord`, the line of rounds.jsonl, from a closed round and its hooks."""

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from numbers import Integral, Real

from comlad_server.coordinator import ReplyStatus
from comlad_server.ledger.accounts import Purpose, total_of
from comlad_server.records.assignment import AssignmentRecord
from comlad_server.records.metrics import finite
from comlad_server.records.round_line import InfluenceSample, ReplyMeasures
from comlad_server.records.round_record import Participation, RoundRecord
from comlad_server.training.hooks import RoundHook
from comlad_server.training.round import RoundOutcome
from comlad_server.training.round_phases import ClosedRound


def new_record(
    closed: ClosedRound,
    hooks: Sequence[RoundHook],
    *,
    seconds: float,
    simulated_seconds: float | None,
) -> RoundRecord:
    """Create the record of the last closed round.

    `Progress` and the server's `RoundRecorder` add the fields that are known only later: `metrics`,
    `stops_early`, `phases` and `mismatched_builds`.

    The hooks describe only that round, so call this before the next one closes.
    """
    opened = closed.opened
    method = opened.replies.method
    outcome = closed.outcome
    evaluation = closed.device_evaluation
    byte_count = opened.byte_count
    accounts = byte_count.accounts()
    total = total_of(accounts, method.device_count)

    measurements: ReplyMeasures = {}
    assignment = None
    if opened.is_measured:
        assignment = AssignmentRecord.of_plan(opened.plan, method, method.seed)
        measurements = measure_replies(
            method.device_count, opened.cohort.accepted, outcome, opened.reply_seconds
        )

    sample = None
    if opened.sample_weight and outcome.influences:
        sampled = measure_replies(method.device_count, opened.cohort.accepted, outcome, {})
        sample = InfluenceSample(opened.sample_weight, sampled["norm"], sampled["influence"])

    return RoundRecord(
        round=closed.state.round - 1,
        update_norm=finite(outcome.update_norm),
        participation=_participation(closed, hooks),
        bytes=total.bytes,
        device_bytes=total.devices,
        stream_bytes=total.streams,
        purposes={} if accounts.keys() == {Purpose.ROUNDS} else accounts,
        framing=byte_count.framing() if "tcp" in total.bytes["up"] else {},
        replies=measurements,
        assignment=assignment,
        influence_sample=sample,
        skipped=outcome.skipped,
        decode_failed=outcome.decode_failed,
        suspects=outcome.suspects,
        stray=tuple(opened.replies.stray),
        seconds=seconds,
        simulated_seconds=simulated_seconds,
        sites={} if evaluation is None else evaluation.combined(),
        failures=closed.notes.failures,
        versions=closed.notes.versions,
        weights=closed.notes.weights,
        utilization=closed.notes.utilization,
        hooks=_hook_numbers(hooks),
    )


def _participation(closed: ClosedRound, hooks: Sequence[RoundHook]) -> Participation:
    """The record of what each device did, including the fields that hooks set."""
    cohort = closed.opened.cohort
    participation = Participation(
        missing=frozenset(cohort.missing),
        left_out=frozenset(cohort.left_out),
        declined=frozenset(cohort.with_status(ReplyStatus.DECLINED)),
        rejected=dict(cohort.rejected),
        recovered=frozenset(cohort.recovered),
        participants=cohort.participants,
        absent_at_draw=cohort.absent_at_draw,
        samples=closed.claims.samples,
        excluded=frozenset(cohort.excluded),
        steps=cohort.steps,
        too_late=cohort.too_late,
        reports=closed.claims.reports,
    )
    for hook in hooks:
        participation = hook.add_to(participation)
    return participation


def measure_replies(
    devices: int,
    accepted: Collection[int],
    outcome: RoundOutcome,
    stream_seconds: Mapping[tuple[int, ...], float],
) -> ReplyMeasures:
    """Arrange the measurements of a round's updates by device.

    Args:
        devices: The number of devices in the run.
        accepted: The devices whose reply was accepted.
        outcome: Has the measurements of the aggregated updates.
        stream_seconds: The reply time of each stream, keyed by its device ids; may be empty.
    """
    seconds: dict[int, float] = {}
    for stream, reply_seconds in stream_seconds.items():
        for device in stream:
            seconds[device] = reply_seconds if device in accepted else math.nan

    by_name = {
        "distance": outcome.distances,
        "norm": outcome.norms,
        "influence": outcome.influences,
        "seconds": seconds,
    }
    return {
        name: [finite(numbers.get(device, math.nan)) for device in range(devices)]
        for name, numbers in by_name.items()
        if numbers
    }


def _hook_numbers(hooks: Iterable[RoundHook]) -> dict[str, float | None]:
    """Collect the numbers that hooks record for the last closed round.

    Raises:
        TypeError: A hook has recorded a value that is not a number.
        ValueError: Two hooks have recorded numbers with the same name.
    """
    numbers: dict[str, float | None] = {}
    for hook in hooks:
        method = f"{type(hook).__name__}.record"
        for name, value in hook.record().items():
            if name in numbers:
                raise ValueError(f"another hook records {name!r} too; rename it in {method}")
            if not isinstance(value, Real):
                problem = f"{method} returned a {type(value).__name__} for {name!r}"
                raise TypeError(f"{problem}; return one int or float for each name")
            numbers[name] = int(value) if isinstance(value, Integral) else finite(float(value))
    return numbers
