"""Warnings about the devices that have failed a check of `_checks.py`."""

from collections.abc import Iterator

from comlad.errors import Notice, join_names
from comlad_server.advice._devices._checks import Concerns, has_script_problem
from comlad_server.records import MAX_DESCRIBED, DeviceReview, name_devices

# The usual causes of each kind of concern about a device that may be broken.
_CAUSES = {
    "large": "a wrong learning rate, unnormalized inputs or wrong labels can cause this",
    "small": "it may not be training",
    "loss": "unnormalized inputs can cause this",
    "opposed": "wrong labels or unusual data can cause this",
    "worse": "wrong labels or unusual data can cause this",
}
# Unlike a built-in training loop, a script chooses its own number of steps.
_SCRIPT_CAUSES = _CAUSES | {
    "large": (
        "unequal step counts can cause this, so take the same number of steps per round on every "
        "device; otherwise, check its learning rate, input normalization and labels"
    ),
}


def unusual_device_warnings(review: DeviceReview, concerns: Concerns) -> list[Notice]:
    """Warn about the devices that may be broken, or that the aggregator has ignored."""
    # If the attackers are redrawn, the updates of any device may include attacks.
    if review.devices.redraw and review.devices.byzantine_count:
        return []
    warnings = [
        _group_warning(concerns),
        *_broken_device_warnings(review, concerns),
        _ignored_device_warning(review, concerns),
    ]
    return [warning for warning in warnings if warning]


def _group_warning(concerns: Concerns) -> Notice | None:
    """Warn if too many devices stand out to name any of them.

    Warns:
        updates-form-groups: The updates form groups that differ strongly, because of attackers,
            non-IID data or different settings.
            Fix: Compare the devices' settings, and test the model on data that you trust.
    """
    if not concerns.has_groups:
        return None
    return Notice(
        "updates-form-groups",
        "the updates form groups that differ strongly from each other, and the server cannot "
        "tell which group is right; attackers, non-IID data or different settings can cause "
        "this, so compare the devices' settings, and test the model on data that you trust",
    )


def _broken_device_warnings(review: DeviceReview, concerns: Concerns) -> Iterator[Notice]:
    """Ask the user to check each device whose updates or loss stand out."""
    devices = [
        device
        for device, concern in concerns.by_device.items()
        if concern.kind in _CAUSES and device not in review.attackers
    ]
    causes = _SCRIPT_CAUSES if has_script_problem(review.experiment) else _CAUSES
    for device in devices[:MAX_DESCRIBED]:
        kind, evidence, _ = concerns.by_device[device]
        text = f"check {name_devices([device], review.devices)}: {evidence}; {causes[kind]}"
        yield _broken_device_notice(text, devices=(device,))
    if others := devices[MAX_DESCRIBED:]:
        text = f"also check {name_devices(others, review.devices)}; see comlad report"
        yield _broken_device_notice(text, devices=tuple(others))


def _broken_device_notice(text: str, devices: tuple[int, ...]) -> Notice:
    """The warning about one device with its evidence, or about all remaining devices.

    Warns:
        device-may-be-broken: A device's updates or loss differ strongly from those of the other
            devices.
            Fix: Check its number of steps per round, learning rate, input normalization and labels.
            `comlad report` compares the devices.
    """
    return Notice("device-may-be-broken", text, devices)


def _ignored_device_warning(review: DeviceReview, concerns: Concerns) -> Notice | None:
    """Name the devices with far less influence than their weight suggests.

    Warns:
        devices-ignored: The aggregator has almost ignored some devices, so the model may be worse
            on their data.
            Fix: Evaluate the model on their data. Lower `devices.tolerate` if you expect fewer
            attackers.
    """
    ignored = {
        device: concern.evidence
        for device, concern in concerns.by_device.items()
        if concern.kind == "ignored"
    }
    if not ignored:
        return None
    shares = join_names(list(ignored.values()), MAX_DESCRIBED)
    pronoun = "its" if len(ignored) == 1 else "their"
    return Notice(
        "devices-ignored",
        f"the aggregator has almost ignored {name_devices(ignored, review.devices)}, so the "
        f"model may be worse on {pronoun} data: influence {shares}",
        devices=tuple(ignored),
    )
