"""Judge a run with `rounds = 0`, whose only result is the devices' evaluation of one model."""

from collections.abc import Collection
from typing import NamedTuple

from comlad.errors import Notice, RoundError
from comlad.rounds import Devices
from comlad_server.records import DeviceEvaluation, name_devices

_HOW_TO_REPORT = (
    "a script needs comlad.join(model, evaluate=function), and a device with --data needs "
    "--report; "
    "if the devices need more time, raise [devices] final_wait_s"
)


class EvaluationResult(NamedTuple):
    """The error of a failed evaluation, and the warnings about its result."""

    failure: RoundError | None
    warnings: list[Notice]


def judge_evaluation(
    evaluation: DeviceEvaluation, devices: Devices, with_local_tensors: Collection[int]
) -> EvaluationResult:
    """Decide whether the devices' reports suffice. [devices] quorum and always_await apply.

    Args:
        evaluation: The reports on the model.
        devices: The [devices] table.
        with_local_tensors: The devices whose scripts keep tensors local.
    """
    silent = set(devices.members).difference(evaluation.reports)
    shortfall = _shortfall(evaluation, devices, silent)
    if shortfall:
        reason = f"the evaluation has failed, because {shortfall}; {_HOW_TO_REPORT}"
        return EvaluationResult(RoundError(reason, code="too-few-replies"), warnings=[])

    warnings = []  # `DeviceReview` names the devices without metrics, as in any run
    personalized = evaluation.reports.keys() & set(with_local_tensors)
    if personalized:
        names = name_devices(personalized, devices)
        warnings.append(
            Notice(
                "evaluated-without-local-tensors",
                f"the evaluated model lacks the keep_local tensors of {names}; the "
                "metrics are those of untrained tensors, unless each script loads its own",
                devices=tuple(sorted(personalized)),
            )
        )
    return EvaluationResult(failure=None, warnings=warnings)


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
