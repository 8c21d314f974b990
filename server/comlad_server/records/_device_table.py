"""Format the status of a run as a table with one row per device, for terminals and logs."""

import math
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from textwrap import wrap
from typing import Literal, NamedTuple

from comlad.system.printable import printable
from comlad.wire import BYTE_UNITS
from comlad_server.records._coverage import format_share
from comlad_server.records._site_checks import format_ratio
from comlad_server.records._sites import SiteRow
from comlad_server.records._status import DeviceStatus, RunStatus
from comlad_server.records._totals import REPLY_KINDS

# Column groups. "bytes" shows the outermost layer of each direction; "layers" shows all layers.
Group = Literal[
    "state",
    "site",
    "updates",
    "replies",
    "staleness",
    "mean_staleness",
    "bytes",
    "layers",
    "claimed",
    "reported",
    "measured",
    "failure",
]

_MAIN_GROUPS = ("state", "site")

# The format specification of each column of the group "claimed".
_CLAIM_FORMATS = {
    "held_out": ",",
    "cut_short": ",",
    "mean_steps": ".1f",
}
# The maximum number of columns in the group "reported", and the maximum length of their headings.
_MAX_METRICS = 6
_MAX_HEADING_LENGTH = 20

_HEADER_LINES = 2
# The device ID of a row of totals.
_NO_DEVICE = -1
# Names are shortened to fit the table's width, but not below this length.
_MIN_NAME_LENGTH = 10
_MAX_NAME_LENGTH = 40
_MAX_VERSION_LENGTH = 12
_GAP = 2
_INVALID_MESSAGE = "invalid message"  # stands for the failure of a device that has only faults
# Starts a line that continues the row above it.
_DETAIL_PREFIX = "        └ "


class _SiteColumn(NamedTuple):
    heading: tuple[str, str]
    cell: Callable[[SiteRow], str]


def _samples_cell(site: SiteRow) -> str:
    is_huge = site.samples is not None and site.samples >= 10**7
    return _cell(site.samples, ".2e" if is_huge else ",")


# The columns of the group "site".
_SITE_COLUMNS = (
    _SiteColumn(("rounds", "counted"), lambda site: str(site.counted)),
    _SiteColumn(("last", "counted"), lambda site: _cell(site.last_counted)),
    _SiteColumn(("claimed", "samples"), _samples_cell),
    _SiteColumn(("", "weight"), lambda site: format_share(site.weight) if site.weight else ""),
    _SiteColumn(("script", "version"), lambda site: printable(site.version, _MAX_VERSION_LENGTH)),
)
# The columns of the group "updates".
_UPDATE_COLUMNS = (
    _SiteColumn(("", "influence"), lambda site: _optional(format_share, site.influence)),
    _SiteColumn(("relative", "norm"), lambda site: _optional(format_ratio, site.norm)),
    _SiteColumn(("relative", "distance"), lambda site: _optional(format_ratio, site.distance)),
)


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
        groups: The column groups. Empty columns are omitted. "site" also adds the names after the
            ids. "failure" comes last, and puts its details on further lines below each row.
        limit: The maximum number of device rows. Excluded, offline and late devices take priority,
            then those that have failed a check, and those with a rare script version. Ties are
            broken by the most faults, the fewest used updates, the highest staleness, and the most
            bytes sent, in that order.
        width: The maximum line length. "state" and "site" are always shown, and "failure" moves
            below the rows if it does not fit. Other groups are omitted if they do not fit.
        marked: The ids of the devices to mark with an asterisk.
    """
    labeled_rows = _select_rows(status, limit, marked, with_totals="replies" in groups)
    rows = list(labeled_rows.values())

    failure_columns = list(_failure_columns(rows)) if "failure" in groups else []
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
        if group not in _MAIN_GROUPS and len(wider_lines[0]) <= room:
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


def _main_lines(
    labeled_rows: Mapping[str, DeviceStatus], groups: Sequence[Group], width: float
) -> list[str]:
    """The lines with the labels and the `_MAIN_GROUPS`. Names are shortened to fit the width."""
    rows = list(labeled_rows.values())
    labels = ["", "device", *labeled_rows]
    lines = _append_columns([""] * len(labels), [labels], gap=0)

    columns: list[list[str]] = []
    for group in groups:
        if group in _MAIN_GROUPS:
            columns += _columns(group, rows)
    if "site" in groups:
        width_without_names = len(_append_columns(lines, columns)[0])
        max_length = int(min(width - width_without_names - _GAP, _MAX_NAME_LENGTH))
        names = [printable(row.site.name, max(max_length, _MIN_NAME_LENGTH)) for row in rows]
        columns.insert(0, _left_aligned(["", "name", *names]))
    return _append_columns(lines, columns)


def _select_rows(
    status: RunStatus, limit: int, marked: Collection[int], *, with_totals: bool
) -> dict[str, DeviceStatus]:
    """The rows by their label."""
    version_counts = Counter(device.site.version for device in status.devices)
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


def _attention_order(device: DeviceStatus, version_counts: Counter[str]) -> tuple[float, ...]:
    """The sort key that puts the devices that need attention first."""
    is_healthy = _state_label(device) not in ("excluded", "offline", "late")
    faults = device.missing + device.rejected + device.stray + (device.site.failure is not None)
    counted = device.counted or 0
    staleness = device.mean_staleness or 0
    sent_bytes = device.bytes["up"]["message"]
    same_version = version_counts[device.site.version]
    return (
        is_healthy,
        not device.site.concern,
        same_version,
        -faults,
        counted,
        -staleness,
        -sent_bytes,
    )


def _state_label(device: DeviceStatus) -> str:
    if device.site.is_retired:
        return "retired"
    if device.caught:
        return "excluded"
    if device.late:
        return "late"
    if device.connected is None:
        return ""
    return "online" if device.connected else "offline"


def _failure_columns(rows: Sequence[DeviceStatus]) -> Iterator[list[str]]:
    reasons = []
    rounds = []
    for row in rows:
        failure = row.site.failure
        if failure is None:
            reasons.append(_INVALID_MESSAGE if row.reason else "")
            rounds.append("")
        else:
            reasons.append(printable(failure.reason))
            rounds.append("final" if failure.round is None else _cell(failure.round, "d"))
    yield _left_aligned(["latest", "failure", *reasons])
    yield ["in", "round", *rounds]


def _failure_details(row: DeviceStatus, width: int | None, *, with_reason: bool) -> list[str]:
    """The lines below a row. They are indented, so that a site's text cannot pose as a row."""
    failure = row.site.failure
    if failure is None:
        label = _INVALID_MESSAGE if row.reason else ""
        details = row.reason
    else:
        label = failure.description
        details = failure.text
    parts = [label, details] if with_reason else [details]
    text = ": ".join(printable(part) for part in parts if part)

    indent = " " * len(_DETAIL_PREFIX)
    line_length = max(width or len(indent + text), 2 * len(indent))
    return wrap(text, line_length, initial_indent=_DETAIL_PREFIX, subsequent_indent=indent)


def _total_rows(status: RunStatus) -> Iterator[tuple[str, DeviceStatus]]:
    """Yield the totals of the shared bytes, and of the whole run."""
    total = _sum_devices(status.devices)
    shared = {}
    for direction, layers in total.bytes.items():
        run_bytes = status.bytes[direction]
        shared[direction] = {layer: run_bytes[layer] - count for layer, count in layers.items()}
    if any(layers["message"] for layers in shared.values()):
        yield "shared", total._replace(accepted=0, missing=0, rejected=0, stray=0, bytes=shared)

    yield "all", total._replace(bytes=status.bytes)


def _sum_devices(devices: Sequence[DeviceStatus]) -> DeviceStatus:
    """The summed replies and bytes of several devices, as a row of totals."""
    counts = {}
    for direction, layers in devices[0].bytes.items():
        counts[direction] = {
            layer: sum(device.bytes[direction][layer] for device in devices) for layer in layers
        }
    return DeviceStatus(
        device=_NO_DEVICE,
        site=SiteRow(_NO_DEVICE),
        accepted=sum(device.accepted for device in devices),
        missing=sum(device.missing for device in devices),
        rejected=sum(device.rejected for device in devices),
        stray=sum(device.stray for device in devices),
        bytes=counts,
    )


def _columns(group: Group, rows: Sequence[DeviceStatus]) -> Iterator[list[str]]:
    """Yield each column of a group: two header cells, then one cell per row."""
    match group:
        case "state":
            yield ["", "", *(_state_label(row) for row in rows)]
        case "site" | "updates":
            yield from _site_columns(rows, _SITE_COLUMNS if group == "site" else _UPDATE_COLUMNS)
        case "replies":
            for kind in REPLY_KINDS:
                yield ["", kind, *(_cell(getattr(row, kind)) for row in rows)]
        case "staleness":
            yield ["share", "counted", *(_cell(row.counted, ".0%") for row in rows)]
            yield ["", "staleness", *(_cell(row.staleness) for row in rows)]
        case "mean_staleness":  # separate, so that the other two fit in 80 columns
            yield ["mean", "staleness", *(_cell(row.mean_staleness, ".1f") for row in rows)]
        case "bytes" | "layers":
            for direction in ("up", "down"):
                all_layers = list(rows[-1].bytes[direction])  # the last row has the totals
                outermost = list(rows[0].bytes[direction])[-1:]
                layers = all_layers if group == "layers" else outermost
                yield from _byte_columns(rows, direction, layers)
        case "claimed":
            for name, format_spec in _CLAIM_FORMATS.items():
                yield [
                    "claimed",
                    name,
                    *(_cell(row.claimed.get(name), format_spec) for row in rows),
                ]
        case "reported":
            yield ["claimed", "round", *(_cell(row.claimed.get("round")) for row in rows)]
            yield from _metric_columns(rows)
        case "measured":
            yield ["", "distance", *(_cell(row.distance, ".4g") for row in rows)]
            yield ["", "seconds", *(_cell(row.seconds, ".3g") for row in rows)]


def _site_columns(
    rows: Sequence[DeviceStatus], columns: Sequence[_SiteColumn]
) -> Iterator[list[str]]:
    for heading, cell in columns:
        cells = ["" if row.device == _NO_DEVICE else cell(row.site) for row in rows]
        yield [*heading, *cells]


def _metric_columns(rows: Sequence[DeviceStatus]) -> Iterator[list[str]]:
    """Yield a column for each of the most commonly reported metrics.

    Choosing by the number of reporters keeps a few attackers from filling the table with junk.
    """
    reports = [row.claimed.get("metrics", {}) for row in rows]
    reporters: Counter[str] = Counter()
    for metrics in reports:
        reporters.update(metrics.keys())

    for name, _ in reporters.most_common(_MAX_METRICS):
        cells = [_cell(metrics.get(name), ".4g") for metrics in reports]
        yield ["claimed", printable(name, _MAX_HEADING_LENGTH), *cells]


def _byte_columns(
    rows: Sequence[DeviceStatus], direction: str, layers: Sequence[str]
) -> Iterator[list[str]]:
    """Yield the byte columns of a direction, in the smallest unit that needs at most 4 digits."""
    device_rows = [row for row in rows if row.device != _NO_DEVICE]
    largest = max(max(row.bytes[direction].values()) for row in device_rows)
    fitting_units = (unit for unit, size in BYTE_UNITS.items() if largest < 10**4 * size)
    unit = next(fitting_units, "TB")
    format_spec = ".0f" if unit == "B" else ".1f"

    for layer in layers:
        heading = f"{direction} {unit}" if layer == layers[0] else ""
        column = [heading, layer]
        for row in rows:
            count = row.bytes[direction].get(layer)
            column.append("" if count is None else format(count / BYTE_UNITS[unit], format_spec))
        yield column


def _cell(number: float | None, format_spec: str = "") -> str:
    return "" if number is None else format(number, format_spec)


def _optional(format_number: Callable[[float], str], number: float | None) -> str:
    return "" if number is None else format_number(number)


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
