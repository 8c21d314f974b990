"""Advice about devices: the flags in the device table, and the warnings below it.

The summary, `comlad report`, `comlad watch` and the dashboard all show this advice.

No warning asks the user to check an attacker that the experiment has configured. Only the
experiment decides who is such an attacker; the role that a device states does not.
"""

from collections.abc import Mapping
from typing import NamedTuple

from msgspec.structs import replace

from comlad.errors import Notice
from comlad_server.advice._devices._checks import find_concerns
from comlad_server.advice._devices._missing import missing_device_warnings
from comlad_server.advice._devices._unusual import unusual_device_warnings
from comlad_server.advice._devices._versions import version_warnings
from comlad_server.advice._lasting_problems import lasting_warnings
from comlad_server.records import DeviceReview, RunState, RunStatus

__all__ = ["DeviceAdvice", "check_devices", "with_device_advice"]


class DeviceAdvice(NamedTuple):
    """The result of `check_devices`."""

    concerns: Mapping[int, str]  # the kind of check that each flagged device has failed
    warnings: list[Notice]


def check_devices(review: DeviceReview, *, is_over: bool = True) -> DeviceAdvice:
    """Flag the unusual devices, and list the caveats of the run's result."""
    records = review.totals.by_device
    samples = {device: records[device].samples for device in review.participating}
    concerns = find_concerns(
        records, samples, review.experiment, review.attackers, f=review.devices.tolerated
    )
    return DeviceAdvice(
        concerns={device: concern.kind for device, concern in concerns.by_device.items()},
        warnings=[
            *version_warnings(review),
            *missing_device_warnings(review, is_over=is_over),
            *lasting_warnings(records, review.devices),
            *unusual_device_warnings(review, concerns),
        ],
    )


def with_device_advice(status: RunStatus, review: DeviceReview) -> RunStatus:
    """Add the flags and the warnings to a status that was built from this review."""
    is_over = status.state not in (RunState.WAITING, RunState.TRAINING, RunState.UNKNOWN)
    advice = check_devices(review, is_over=is_over)

    devices = list(status.devices)
    for device, concern in advice.concerns.items():
        devices[device] = replace(devices[device], concern=concern)
    return replace(status, devices=tuple(devices), site_warnings=tuple(advice.warnings))
