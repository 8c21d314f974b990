"""Warnings about devices that stay true for the rest of a run, so the log shows them at once."""

from comlad.errors import Notice, join_names
from comlad.rounds import Devices
from comlad_server.records import MAX_DESCRIBED, DeviceRecords, IdenticalUpdates, name_devices


def lasting_warnings(records: DeviceRecords, devices: Devices) -> list[Notice]:
    """Warn about identical updates, and about devices that have failed to save their state.

    Warns:
        devices-cannot-save-state: A device has failed to save its state, so a restart may lose it.
            Fix: Free some disk space on the device, or pass a writable `--state` directory.
    """
    warnings = []
    if records.identical is not None:
        warnings.append(_describe_identical(records.identical, devices))

    unsaved = [record.device for record in records if record.sums.has_unsaved_state]
    if unsaved:
        text = (
            f"{name_devices(unsaved, devices)} reported that saving the state has failed, so a "
            "restart may lose it; free some disk space there, or pass a writable --state directory"
        )
        warnings.append(Notice("devices-cannot-save-state", text, devices=tuple(unsaved)))
    return warnings


def _describe_identical(identical: IdenticalUpdates, devices: Devices) -> Notice:
    """Name the groups of devices that have sent the same update.

    Warns:
        identical-updates: Several devices have sent the same update. They may be training on the
            same samples, or an attacker may be copying a device.
            Fix: Give each device its own data, or seed a script with `round.seed` in every round.
    """
    groups = [name_devices(group, devices) for group in identical.groups]
    text = (
        f"{join_names(groups, MAX_DESCRIBED)} sent identical updates in round {identical.round}, "
        "so they may be training on the same samples"
    )
    fix = "give each device its own data, or seed a script with round.seed in every round"
    if identical.copies <= devices.tolerated:
        text += (
            ". This does not show that any one of them is at fault, because attackers can collude, "
            f"or copy an honest device. If they do share their samples, {fix}"
        )
    else:
        text += f"; {fix}"
    named = sorted(device for group in identical.groups for device in group)
    return Notice("identical-updates", text, devices=tuple(named))
