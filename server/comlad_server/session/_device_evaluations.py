"""Collect the devices' reports on one model, for the records and for model selection."""

from collections.abc import Mapping

from comlad.rounds import Devices, MetricReport
from comlad_server.records import DeviceEvaluation
from comlad_server.session._round_phases import ClosedRound, DeviceIds


def round_evaluation(closed: ClosedRound, devices: Devices) -> DeviceEvaluation | None:
    """The devices' evaluation of the model that a round started from; None if none reported."""
    if not closed.claims.reports:
        return None
    opened = closed.opened
    cohort = opened.cohort
    asked = set(cohort.devices)
    return DeviceEvaluation(
        reports=_metrics_of(opened.plan.round, closed.claims.reports, asked - cohort.excluded),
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
