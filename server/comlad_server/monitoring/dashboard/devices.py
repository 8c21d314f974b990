"""The data of the device table. The browser formats and sorts it, but knows no column."""

from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from comlad_server.records.device_columns import columns_for
from comlad_server.records.device_record import DeviceRecord
from comlad_server.records.round_line import ReplyMeasures
from comlad_server.records.status import RunState, RunStatus

_ENDED_STATES = (RunState.FINISHED, RunState.STOPPED, RunState.FAILED)


def describe_devices(status: RunStatus, means: ReplyMeasures) -> dict[str, Any]:
    """Return the columns in which any device has a value, and the set of columns to show first.

    A column has the fields of a `Web` style. Its "values", "details" and "sort_keys" are lists by
    device id; the last two may be None.

    Args:
        status: The status of the run.
        means: The devices' mean distances and reply times, which replace the latest ones.
    """
    devices = [_as_shown(device, status.state, means) for device in status.devices]
    columns = []
    for column in columns_for(devices):
        if column.web is None:
            continue
        values = [column.value(device) for device in devices]
        if all(value is None for value in values):
            continue

        keys = column.web._asdict()
        detail = keys.pop("detail")
        sort_key = keys.pop("sort_key")
        keys["values"] = values
        keys["details"] = detail and [detail(device) for device in devices]
        keys["sort_keys"] = sort_key and [sort_key(device) for device in devices]
        columns.append(keys)

    has_names_or_versions = any(device.name or device.version for device in devices)
    return {
        "columns": columns,
        "first_set": "contribution" if has_names_or_versions else "measured",
    }


def _as_shown(device: DeviceRecord, state: RunState, means: ReplyMeasures) -> DeviceRecord:
    shown = replace(
        device,
        distance=_value_of(device.device, means.get("distance", ())),
        seconds=_value_of(device.device, means.get("seconds", ())),
    )
    if state in _ENDED_STATES:  # the devices are expected to disconnect
        shown.connected = None
        shown.late = False
    return shown


def _value_of(device: int, values: Sequence[float | None]) -> float | None:
    """The list lacks the devices that were added after the last measurement."""
    return values[device] if device < len(values) else None
