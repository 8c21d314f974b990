"""Warnings about script versions that differ between devices, or between rounds."""

from collections import defaultdict

from comlad.errors import Notice, join_names
from comlad.system.printable import printable
from comlad_server.records.device_review import MAX_DESCRIBED, DeviceReview, name_devices
from comlad_server.records.events.script_versions import describe_versions


def version_warnings(review: DeviceReview) -> list[Notice]:
    """Warn if the honest devices have not all run the same script throughout."""
    honest = review.active - review.attackers
    versions = {device: review.records[device].version for device in honest}
    warnings = [describe_versions(versions, review.devices), _version_change_warning(review)]
    return [warning for warning in warnings if warning]


def _version_change_warning(review: DeviceReview) -> Notice | None:
    """Name the devices that have returned with a different script.

    Warns:
        run-mixes-script-versions: A device's script has changed during the run, so several versions
            have trained the model.
            Fix: If the change was unintended, restore the script and start a new run.
    """
    devices_by_change = defaultdict(list)
    for device, record in enumerate(review.totals.by_device):
        change = record.sums.version_change
        if change is None or device in review.attackers:
            continue
        versions = f"from {printable(change.previous)} to {review.records[device].version}"
        devices_by_change[f"{versions} in round {change.round}"].append(device)
    if not devices_by_change:
        return None

    changes = [
        f"{name_devices(devices, review.devices)} {change}"
        for change, devices in devices_by_change.items()
    ]
    changed = sorted(device for devices in devices_by_change.values() for device in devices)
    return Notice(
        "run-mixes-script-versions",
        f"the script's version changed during the run: {join_names(changes, MAX_DESCRIBED)}",
        devices=tuple(changed),
    )
