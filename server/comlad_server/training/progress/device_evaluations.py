"""Collect the devices' reports on one model, and check that they suffice."""

from collections.abc import Mapping

from comlad.config.arguments import format_ids
from comlad.errors import RoundError
from comlad.rounds.device_settings import Devices
from comlad.rounds.evaluation import MetricReport
from comlad_server.records.metrics import DeviceEvaluation
from comlad_server.training.round_phases import DeviceIds, OpenRound

_HOW_TO_REPORT = (
    "a script needs comlad.join(model, evaluate=function); "
    "if the devices need more time, list them in [devices] always_await"
)


def round_evaluation(
    opened: OpenRound, reports: Mapping[int, MetricReport], devices: Devices
) -> DeviceEvaluation | None:
    """The devices' evaluation of the model that a round started from; None if none reported."""
    if not reports:
        return None
    cohort = opened.cohort
    asked = set(cohort.devices)
    return DeviceEvaluation(
        reports=_metrics_of(opened.plan.round, reports, asked - cohort.excluded),
        expected=_expected_reporters(asked, cohort.missing, devices),
        f=devices.tolerated_in_draw(cohort.absent_at_draw),
    )


def final_evaluation(
    rounds: int,
    reports: Mapping[int, MetricReport],
    devices: Devices,
    *,
    excluded: DeviceIds,
    missing: DeviceIds,
) -> DeviceEvaluation:
    """The devices' evaluation of the final model, which has this number of rounds.

    Args:
        reports: The reports by device id.
        excluded: The devices whose reports do not count.
        missing: The devices whose reports may be absent because they are late.
    """
    asked = set(devices.members)
    return DeviceEvaluation(
        reports=_metrics_of(rounds, reports, asked.difference(excluded)),
        expected=_expected_reporters(asked, missing, devices),
        f=devices.tolerated,
    )


def departed_devices(devices: Devices, excluded: DeviceIds) -> set[int]:
    """The banned and the retired devices, whose earlier reports no longer count."""
    return {*excluded, *devices.retired}


def evaluation_failure(evaluation: DeviceEvaluation, devices: Devices) -> RoundError | None:
    """The error of a run with `rounds = 0` if the reports, its only result, do not suffice.

    [devices] quorum and always_await apply.
    """
    reporters = evaluation.reports.keys()
    silent = set(devices.members).difference(reporters)
    has_quorum = len(reporters) >= (devices.quorum or 1)
    if has_quorum and silent.isdisjoint(devices.always_await) and evaluation.combined():
        return None
    reason = (
        f"the evaluation has failed, because {len(reporters)} of {devices.member_count} devices "
        f"reported metrics (missing: {format_ids(silent) or 'none'}). It needs [devices] quorum "
        f"and always_await to be met, and {2 * evaluation.f + 1} or more reports of one metric; "
        f"{_HOW_TO_REPORT}"
    )
    return RoundError(reason, code="too-few-replies")


def _metrics_of(
    round: int, reports: Mapping[int, MetricReport], eligible: DeviceIds
) -> dict[int, Mapping[str, float]]:
    return {
        device: report.metrics
        for device, report in reports.items()
        if report.round == round and device in eligible and report.metrics
    }


def _expected_reporters(asked: DeviceIds, missing: DeviceIds, devices: Devices) -> frozenset[int]:
    stragglers = missing if devices.missing == "slow" else ()
    return frozenset(asked).difference(stragglers)
