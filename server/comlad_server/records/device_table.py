"""Format the status of a run as a table with one row per device, for terminals and logs.

This module chooses the rows and fits the table to a width. device_columns.py lists the columns.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from textwrap import wrap
from typing import Any

from msgspec.structs import asdict, replace

from comlad.system.printable import printable
from comlad_server.records.device_columns import (
    NO_DEVICE,
    Group,
    columns_for,
    failure_reason,
    state_label,
)
from comlad_server.records.device_record import DeviceRecord
from comlad_server.records.status import RunStatus

_MAIN_GROUPS = ("state", "contribution")

_HEADER_LINES = 2
# Names are shortened to fit the table's width, but not below this length.
_MIN_NAME_LENGTH = 10
_MAX_NAME_LENGTH = 40
_GAP = 2
# Starts a line that continues the row above it.
_DETAIL_PREFIX = "        └ "


def device_table(
    status: RunStatus,
    groups: Sequence[Group],
    *,
    limit: int = 40,
    width: int | None = None,
    marked: Collection[int] = (),
) -> list[str]:
    """Format the table: two header lines, one row per device, and up to three lines of totals.

    Args:
        groups: The column groups. Empty columns are omitted. "contribution" also adds the names
            after the ids. "failure" comes last, and puts its details on further lines below each
            row.
        limit: The maximum number of device rows. Excluded, offline and late devices take priority,
            then those that have failed a check, and those with a rare script version. Ties are
            broken by the most faults, and then by the most bytes sent.
        width: The maximum line length. "state" and "contribution" are always shown, and "failure"
            moves below the rows if it does not fit. Other groups are omitted if they do not fit.
        marked: The ids of the devices to mark with an asterisk.
    """
    labeled_rows = _select_rows(status, limit, marked, with_totals="replies" in groups)
    rows = list(labeled_rows.values())

    failure_columns = list(_columns("failure", rows)) if "failure" in groups else []
    failure_width = len(_append_columns([""] * (_HEADER_LINES + len(rows)), failure_columns)[0])
    room = math.inf if width is None else width
    lines = _main_lines(labeled_rows, groups, room - failure_width)
    has_failure_columns = len(lines[0]) + failure_width <= room
    if has_failure_columns:
        room -= failure_width
    else:  # the failures go below the rows instead
        lines = _main_lines(labeled_rows, groups, room)

    for group in groups:
        wider_lines = _append_columns(lines, _columns(group, rows))
        if group not in (*_MAIN_GROUPS, "failure") and len(wider_lines[0]) <= room:
            lines = wider_lines
    if has_failure_columns:
        lines = _append_columns(lines, failure_columns)

    table = lines[:_HEADER_LINES]
    for row, line in zip(rows, lines[_HEADER_LINES:], strict=True):
        if line.strip() not in ("shared", "all"):  # totals without any column
            table.append(line)
        if "failure" in groups:
            table += _failure_details(row, width, with_reason=not has_failure_columns)
    return [line.rstrip() for line in table]


def shared_bytes(status: RunStatus) -> dict[str, dict[str, int]] | None:
    """The bytes that belong to no single device, by direction and layer; None if there are none."""
    shared = {}
    for direction, layers in _sum_devices(status.devices).bytes.items():
        run_bytes = status.bytes[direction]
        shared[direction] = {layer: run_bytes[layer] - count for layer, count in layers.items()}
    return shared if any(any(layers.values()) for layers in shared.values()) else None


def _main_lines(
    labeled_rows: Mapping[str, DeviceRecord], groups: Sequence[Group], width: float
) -> list[str]:
    """The lines with the labels and the `_MAIN_GROUPS`. Names are shortened to fit the width."""
    rows = list(labeled_rows.values())
    labels = ["", "device", *labeled_rows]
    lines = _append_columns([""] * len(labels), [labels], gap=0)

    columns: list[list[str]] = []
    for group in groups:
        if group in _MAIN_GROUPS:
            columns += _columns(group, rows)
    if "contribution" in groups:
        width_without_names = len(_append_columns(lines, columns)[0])
        max_length = int(min(width - width_without_names - _GAP, _MAX_NAME_LENGTH))
        names = [printable(row.name, max(max_length, _MIN_NAME_LENGTH)) for row in rows]
        columns.insert(0, _left_aligned(["", "name", *names]))
    return _append_columns(lines, columns)


def _select_rows(
    status: RunStatus, limit: int, marked: Collection[int], *, with_totals: bool
) -> dict[str, DeviceRecord]:
    """The rows by their label."""
    version_counts = Counter(device.version for device in status.devices)
    ranked = sorted(status.devices, key=lambda device: _attention_order(device, version_counts))
    rows = {}
    for row in sorted(ranked[:limit], key=lambda row: row.device):
        label = f"* {row.device}" if row.device in marked else str(row.device)
        rows[label] = row

    hidden = ranked[limit:]
    if hidden:
        rows[f"{len(hidden)} more"] = _sum_devices(hidden)
    if with_totals:
        rows.update(_total_rows(status))
    return rows


def _attention_order(device: DeviceRecord, version_counts: Counter[str]) -> tuple[float, ...]:
    """The sort key that puts the devices that need attention first."""
    is_healthy = state_label(device) not in ("excluded", "offline", "silent", "late")
    faults = device.missing + device.rejected + device.stray + (device.failure is not None)
    sent_bytes = device.bytes["up"]["message"]
    same_version = version_counts[device.version]
    return (is_healthy, not device.is_ignored, same_version, -faults, -sent_bytes)


def _failure_details(row: DeviceRecord, width: int | None, *, with_reason: bool) -> list[str]:
    """The lines below a row. They are indented, so that a device's text cannot pose as a row."""
    failure = row.failure
    if failure is None:
        label = failure_reason(row) or ""
        details = row.reason
    else:
        label = failure.description
        details = failure.text
    parts = [label, details] if with_reason else [details]
    text = ": ".join(printable(part) for part in parts if part)

    indent = " " * len(_DETAIL_PREFIX)
    line_length = max(width or len(indent + text), 2 * len(indent))
    return wrap(text, line_length, initial_indent=_DETAIL_PREFIX, subsequent_indent=indent)


def _total_rows(status: RunStatus) -> Iterator[tuple[str, DeviceRecord]]:
    """Yield the totals of the shared bytes, and of the whole run."""
    if shared := shared_bytes(status):
        yield "shared", DeviceRecord(NO_DEVICE, bytes=shared)
    yield "all", replace(_sum_devices(status.devices), bytes=status.bytes)


def _sum_devices(devices: Sequence[DeviceRecord]) -> DeviceRecord:
    """The summed numbers of several devices. Only columns with `has_total` show them."""
    counts = {}
    for direction, layers in devices[0].bytes.items():
        counts[direction] = {
            layer: sum(device.bytes[direction][layer] for device in devices) for layer in layers
        }

    # Summing every number gives a new column its total without a change here.
    sums: dict[str, Any] = defaultdict(int)
    for device in devices:
        for name, value in asdict(device).items():
            if isinstance(value, int | float):
                sums[name] += value
    return replace(DeviceRecord(**sums), device=NO_DEVICE, bytes=counts)


def _columns(group: Group, rows: Sequence[DeviceRecord]) -> Iterator[list[str]]:
    """Yield each column of a group: two header cells, then one cell per row."""
    for column in columns_for(rows):
        style = column.terminal
        if style is None or style.group != group:
            continue
        cells = list(style.heading)
        for row in rows:
            has_cell = row.device != NO_DEVICE or style.has_total
            value = column.value(row) if has_cell else None
            cells.append("" if value is None else style.format(value))
        yield _left_aligned(cells) if style.is_left_aligned else cells


def _append_columns(lines: list[str], columns: Iterable[list[str]], gap: int = _GAP) -> list[str]:
    """Append the non-empty columns, right-aligned."""
    for column in columns:
        if any(cell.strip() for cell in column[_HEADER_LINES:]):
            width = gap + max(len(cell) for cell in column)
            lines = [line + cell.rjust(width) for line, cell in zip(lines, column, strict=True)]
    return lines


def _left_aligned(column: list[str]) -> list[str]:
    width = max(len(cell) for cell in column)
    return [cell.ljust(width) for cell in column]
