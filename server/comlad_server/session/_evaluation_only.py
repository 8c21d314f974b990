"""Judge a run with `rounds = 0`, whose only result is the devices' evaluation of one model."""

from comlad.errors import RoundError
from comlad.rounds import Devices
from comlad_server.records import DeviceEvaluation, name_devices

_HOW_TO_REPORT = (
    "a script needs comlad.join(model, evaluate=function), and a device with --data needs "
    "--report; "
    "if the devices need more time, list them in [devices] always_await"
)


def evaluation_failure(evaluation: DeviceEvaluation, devices: Devices) -> RoundError | None:
    """The error if the devices' reports do not suffice. [devices] quorum and always_await apply."""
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
