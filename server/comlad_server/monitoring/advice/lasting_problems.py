"""Warnings about devices that stay true for the rest of a run, so the log shows them at once."""

from comlad.errors import Notice
from comlad.rounds.device_settings import Devices
from comlad_server.records.device_record import DeviceRecords
from comlad_server.records.device_review import name_devices


def unsaved_state_warnings(records: DeviceRecords, devices: Devices) -> list[Notice]:
    """Warn about devices that have failed to save their state.

    Warns:
        devices-cannot-save-state: A device has failed to save its state, so a restart may lose it.
            Fix: Free some disk space on the device, or pass a writable `--state` directory.
    """
    unsaved = [record.device for record in records if record.sums.has_unsaved_state]
    if not unsaved:
        return []
    text = (
        f"{name_devices(unsaved, devices)} reported that saving the state has failed, so a "
        "restart may lose it; free some disk space there, or pass a writable --state directory"
    )
    return [Notice("devices-cannot-save-state", text, devices=tuple(unsaved))]
