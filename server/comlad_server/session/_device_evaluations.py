"""Collect the devices' reports on one model, and check that they suffice."""

from collections.abc import Mapping

from comlad.errors import RoundError
from comlad.rounds import Devices, MetricReport
from comlad_server.records import DeviceEvaluation, name_devices
from comlad_server.session._round_phases import DeviceIds, OpenRound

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
    silent = set(devices.members).difference(evaluation.reports)
    shortfall = _shortfall(evaluation, devices, silent)
    if shortfall is None:
        return None
    reason = f"the evaluation has failed, because {shortfall}; {_HOW_TO_REPORT}"
    return RoundError(reason, code="too-few-replies")


def _shortfall(evaluation: DeviceEvaluation, devices: Devices, silent: set[int]) -> str | None:
    """The reason why the reports do not suffice; None if they do."""
    if not evaluation.reports:
        return "no device reported metrics"

    coverage = f"only {len(evaluation.reports)} of {devices.member_count} devices reported metrics"
    if devices.quorum is not None and len(evaluation.reports) < devices.quorum:
        return f"{coverage}, but the quorum is {devices.quorum}"
    required = silent.intersection(devices.always_await)
    if required:
        return f"{name_devices(required, devices)} of [devices] always_await reported no metrics"
    if not evaluation.combined():
        return f"no metric has the {2 * evaluation.f + 1} reports that f = {evaluation.f} requires"
    return None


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
