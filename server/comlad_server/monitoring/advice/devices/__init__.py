"""Advice about devices: the flags in the device table, and the warnings below it.

The summary, `comlad report`, `comlad watch` and the dashboard all show this advice.

No warning asks the user to check an attacker that the experiment has configured. Only the
experiment decides who is such an attacker; the role that a device states does not.
"""

from typing import NamedTuple

from msgspec.structs import replace

from comlad.errors import Notice
from comlad_server.monitoring.advice.devices.ignored import ignored_device_warnings
from comlad_server.monitoring.advice.devices.missing import missing_device_warnings
from comlad_server.monitoring.advice.devices.versions import version_warnings
from comlad_server.monitoring.advice.lasting_problems import unsaved_state_warnings
from comlad_server.records.device_review import DeviceReview
from comlad_server.records.status import RunState, RunStatus

__all__ = ["DeviceAdvice", "check_devices", "with_device_advice"]


class DeviceAdvice(NamedTuple):
    """The result of `check_devices`."""

    ignored: tuple[int, ...]  # the devices that the aggregator has almost ignored
    warnings: list[Notice]


def check_devices(review: DeviceReview, *, is_over: bool = True) -> DeviceAdvice:
    """Flag the ignored devices, and list the caveats of the run's result."""
    on_ignored = ignored_device_warnings(review)
    return DeviceAdvice(
        ignored=tuple(device for notice in on_ignored for device in notice.devices),
        warnings=[
            *version_warnings(review),
            *missing_device_warnings(review, is_over=is_over),
            *unsaved_state_warnings(review.totals.by_device, review.devices),
            *on_ignored,
        ],
    )


def with_device_advice(status: RunStatus, review: DeviceReview) -> RunStatus:
    """Add the flags and the warnings to a status that was built from this review."""
    is_over = status.state not in (RunState.WAITING, RunState.TRAINING, RunState.UNKNOWN)
    advice = check_devices(review, is_over=is_over)

    devices = list(status.devices)
    for device in advice.ignored:
        devices[device] = replace(devices[device], is_ignored=True)
    return replace(status, devices=tuple(devices), site_warnings=tuple(advice.warnings))
