"""The result with which a session ends, including the contents of summary.json."""

from collections.abc import Mapping
from copy import deepcopy
from dataclasses import dataclass

from msgspec import structs

from comlad_server.coordinator.outputs import DelayMeasured
from comlad_server.records.device_review import DeviceReview
from comlad_server.records.summary import EngineSummary, JobSummary, StorageSummary, Summary
from comlad_server.records.totals import Totals
from comlad_server.records.verdict import Verdict
from comlad_server.training.hooks import HookFindings
from comlad_server.training.progress.best_model import Selection
from comlad_server.training.progress.judgment import VerdictInputs
from comlad_server.training.progress.progress import Progress


@dataclass(frozen=True, kw_only=True, eq=False)
class SessionResult:
    """The result of the recorded rounds, which a program passes to `advice.after_run`.

    Attributes:
        summary: The summary without any advice. Its exit status is final.
        verdict_inputs: The inputs of the verdict.
        selection: The selection after the reports on the final model.
        has_scored_rounds: Whether there was a best model before these reports.
        reported_names: The names of the last combined site metrics before these reports.
        samples: The sample count that each device had claimed by the last recorded round.
        delay: The devices that have at least doubled the duration of the run, if any.
        with_local_tensors: The devices that have evaluated the final model, and whose scripts keep
            tensors local.
    """

    summary: Summary
    verdict_inputs: VerdictInputs
    totals: Totals
    review: DeviceReview
    selection: Selection
    has_scored_rounds: bool
    reported_names: frozenset[str]
    samples: Mapping[int, int]
    delay: DelayMeasured | None
    with_local_tensors: frozenset[int]
    hook_findings: HookFindings
    engine: EngineSummary


def build_summary(
    *,
    job: JobSummary,
    verdict: Verdict,
    totals: Totals,
    review: DeviceReview,
    progress: Progress,
    engine: EngineSummary,
    storage: StorageSummary,
) -> Summary:
    """The summary without any advice. It shares values with `totals`, which must be a copy."""
    in_records = totals.ledger.recorded()
    return Summary(
        **structs.asdict(job),
        verdict=verdict,
        best=progress.last.selection.summary(),
        sites=review.reported_metrics(),
        site_table=review.rows,
        claimed={each.device: each.claimed for each in totals.by_device if each.claimed},
        joined=list(engine.joined),
        mismatched_builds=totals.mismatched_builds(),
        skipped=totals.skip_summary(),
        accepted=totals.accepted,
        faults=totals.fault_summary(engine.strangers),
        attack=deepcopy(progress.attack) if progress.attack.expected else None,
        utilization=totals.utilization,
        traffic=review.traffic,
        bytes=in_records.bytes,
        devices=in_records.devices,
        streams=in_records.streams,
        overhead=totals.ledger.overhead(),
        final_model=engine.final_model,
        engine=engine.engine,
        transport=engine.transport,
        hosts=list(storage.hosts),
        versions=storage.versions,
        wall_seconds=engine.wall_seconds,
        simulated_seconds=totals.simulated_seconds,
        simulated_setup_seconds=engine.simulated_setup_seconds,
        run_id=storage.run_id,
        script_history=list(storage.script_history),
        resumed=list(storage.resumed),
        checkpoint_interval_s=storage.checkpoint_interval_s,
        provisional=engine.provisional,
        absent_at_end=list(engine.absent_at_end),
        stopped=None if progress.failure is None else str(progress.failure),
        stopped_early=progress.failure is None and progress.stops_early,
    )
