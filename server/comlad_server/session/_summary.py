"""Assemble summary.json from the facts of the job, the rounds, the engine and the recorder."""

from copy import deepcopy

from msgspec import structs

from comlad_server.records import (
    DeviceReview,
    EngineFacts,
    JobSummary,
    RecorderFacts,
    Summary,
    Totals,
    Verdict,
)
from comlad_server.session._progress import Progress
from comlad_server.session._recording import Recording


def build_summary(
    *,
    job: JobSummary,
    verdict: Verdict,
    totals: Totals,
    review: DeviceReview,
    recording: Recording,
    progress: Progress,
    engine: EngineFacts,
    recorder: RecorderFacts,
) -> Summary:
    """The summary without any advice. It shares values with `totals`, which must be a copy."""
    in_records = totals.ledger.recorded()
    return Summary(
        **structs.asdict(job),
        verdict=verdict,
        best=recording.last.selection.summary(),
        sites=review.reported_metrics(),
        site_table=review.rows,
        claimed=totals.claim_summary(),
        joined=list(engine.joined),
        mismatched_builds=totals.mismatched_builds(),
        skipped=totals.skip_summary(),
        accepted=totals.accepted,
        faults=totals.fault_summary(engine.strangers),
        attack=deepcopy(recording.attack) if recording.attack.expected else None,
        utilization=totals.utilization,
        traffic=review.traffic,
        bytes=in_records.bytes,
        devices=in_records.devices,
        streams=in_records.streams,
        overhead=totals.ledger.overhead(),
        final_model=engine.final_model,
        engine=engine.engine,
        transport=engine.transport,
        hosts=list(recorder.hosts),
        versions=recorder.versions,
        wall_seconds=engine.wall_seconds,
        simulated_seconds=totals.simulated_seconds,
        simulated_setup_seconds=engine.simulated_setup_seconds,
        run_id=recorder.run_id,
        script_history=list(recorder.script_history),
        resumed=list(recorder.resumed),
        checkpoint_interval_s=recorder.checkpoint_interval_s,
        provisional=engine.provisional,
        absent_at_end=list(engine.absent_at_end),
        stopped=None if progress.failure is None else str(progress.failure),
        stopped_early=progress.failure is None and progress.stops_early,
    )
