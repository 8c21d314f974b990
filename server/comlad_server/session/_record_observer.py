"""The observer that turns closed rounds into the lines of rounds.jsonl."""

from collections.abc import Mapping, Sequence

from comlad.rounds import RoundPlan
from comlad.rounds.stages import compares_updates
from comlad_server.coordinator import Coordinator, ReplyStatus
from comlad_server.ledger import Purpose, total_of
from comlad_server.records import (
    AssignmentRecord,
    Participation,
    RoundRecord,
    finite,
    hook_numbers,
    measure_replies,
    replayable,
)
from comlad_server.rounds import RoundHook
from comlad_server.session._device_evaluations import round_evaluation
from comlad_server.session._device_notes import DeviceNotes, RoundNotes
from comlad_server.session._job import Job
from comlad_server.session._round_phases import ClosedRound, Measurement, RoundObserver


class RecordObserver(RoundObserver):
    """Builds each round's record. A round must be recorded before the next one closes."""

    def __init__(self, job: Job, coordinator: Coordinator, device_notes: DeviceNotes) -> None:
        self._device_notes = device_notes
        self._method = job.method
        self._evaluation = job.evaluation
        self._rounds = job.rounds
        self._has_device_data = job.has_device_data
        self._coordinator = coordinator
        # The facts about the last closed round that the next round would overwrite.
        self._notes = RoundNotes()
        self._identical: Sequence[Sequence[int]] = []
        self._sites: Mapping[str, float] = {}

    def measurements(self, plan: RoundPlan) -> Measurement:
        wanted = Measurement.NONE
        measures_replies = self._evaluation.measures_replies(
            plan.round + 1,
            self._rounds,
            dimension=self._method.local.objective.dimension,
            devices=self._method.device_count,
        )
        if measures_replies:
            wanted |= Measurement.REPLIES
        # If the server splits the data itself, no device can have the wrong data or seed.
        if self._has_device_data and compares_updates(plan.round):
            wanted |= Measurement.IDENTICAL_UPDATES
        return wanted

    def after_round(self, closed: ClosedRound) -> None:
        opened = closed.opened
        lost_state = () if self._method.state.is_recoverable else opened.cohort.recovered
        self._notes = self._device_notes.take(opened.cohort, self._coordinator, lost_state)
        self._identical = opened.replies.identical_devices(self._device_notes.take_digests())

        evaluation = round_evaluation(closed, self._coordinator.devices)
        self._sites = {} if evaluation is None else evaluation.combined()

    def new_record(
        self,
        closed: ClosedRound,
        hooks: Sequence[RoundHook],
        *,
        seconds: float,
        simulated_seconds: float | None,
    ) -> RoundRecord:
        """Create the record of the last closed round, without the server's metrics."""
        opened = closed.opened
        outcome = closed.outcome
        byte_count = opened.byte_count
        accounts = byte_count.accounts()
        total = total_of(accounts, self._method.device_count)

        measurements: Mapping[str, list[float | None]] = {}
        assignment = None
        if opened.is_measured:
            assignment = AssignmentRecord.of_plan(opened.plan, self._method)
            measurements = measure_replies(
                self._method.device_count, opened.cohort.accepted, outcome, opened.reply_seconds
            )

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
            skipped=outcome.skipped,
            decode_failed=outcome.decode_failed,
            suspects=outcome.suspects,
            stray=tuple(opened.replies.stray),
            seconds=seconds,
            simulated_seconds=simulated_seconds,
            sites=self._sites,
            failures=self._notes.failures,
            versions=self._notes.versions,
            weights=self._notes.weights,
            utilization=self._notes.utilization,
            identical=self._identical,
            hooks=hook_numbers(hooks),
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
        held_out=closed.claims.held_out,
        excluded=frozenset(cohort.excluded),
        steps=cohort.steps,
        too_late=cohort.too_late,
        reports=closed.claims.reports,
    )
    for hook in replayable(hooks):
        participation = hook.add_to(participation)
    return participation
