"""The per-device status table, as text for the server's log, `comlad watch` and the report."""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Literal

from comlad.runs._bytes import BYTE_UNITS, Bytes
from comlad.runs._status import DeviceStatus, RunStatus, printable
from comlad.runs._totals import REPLY_KINDS

# Column groups. "bytes" shows the outermost layer of each direction; "layers" shows all layers.
Group = Literal[
    "state",
    "replies",
    "staleness",
    "mean_staleness",
    "bytes",
    "layers",
    "claimed",
    "reported",
    "measured",
    "reason",
]

_CLAIM_FORMATS = {
    "samples": ",",
    "held_out": ",",
    "round": "",
    "cut_short": ",",
    "mean_steps": ".1f",
}
_MAX_METRICS, _MAX_NAME = 6, 20


def device_table(
    status: RunStatus,
    groups: Sequence[Group],
    *,
    limit: int = 40,
    width: int | None = None,
    marked: Collection[int] = (),
) -> list[str]:
    """Format the table: two header lines, one line per device, and up to three lines of totals.

    Args:
        groups: The column groups. Empty columns are omitted, and "reason" always comes last.
        limit: The maximum number of device rows. Excluded, offline and late devices take
            priority, then those with the most faults, the least counted, the stalest, and those
            that sent the most bytes.
        width: The maximum line length. Groups that do not fit are omitted; reasons are truncated.
        marked: The ids of the devices to mark with an asterisk.
    """
    ranked = sorted(status.devices, key=_rank)
    rows = {f"{'* ' * (row.device in marked)}{row.device}": row for row in sorted(ranked[:limit])}
    if "replies" in groups:
        rows.update(_sum_rows(status, ranked[limit:]))
    lines = _join([""] * (2 + len(rows)), [["", "device", *rows]], gap=0)
    for group in groups:
        longer = _join(lines, _columns(group, [*rows.values()]))
        if width is None or len(longer[0]) <= width:
            lines = longer
    has_room = width is None or len(f"{lines[0]}  last fault") <= width
    if "reason" in groups and has_room and any(row.reason for row in rows.values()):
        reasons = ["", "last fault", *(row.reason for row in rows.values())]
        lines = [f"{line}  {reason}"[:width] for line, reason in zip(lines, reasons, strict=True)]
    return [line.rstrip() for line in lines]


def _rank(device: DeviceStatus) -> tuple[float, ...]:
    faults = device.missing + device.rejected + device.stray
    return (
        _state(device) not in ("excluded", "offline", "late"),
        -faults,
        device.counted or 0,
        -(device.mean_staleness or 0),
        -device.bytes["up"]["message"],
    )


def _state(device: DeviceStatus) -> str:
    if device.caught:
        return "excluded"
    return "late" if device.late else {True: "online", False: "offline", None: ""}[device.connected]


def _sum_rows(
    status: RunStatus, hidden: Sequence[DeviceStatus]
) -> Iterator[tuple[str, DeviceStatus]]:
    """Yield the totals of the hidden devices, of the shared bytes, and of the whole run."""
    if hidden:
        yield f"{len(hidden)} more", _sum(hidden)
    own = _sum(status.devices)
    shared = {
        way: {layer: status.bytes[way][layer] - count for layer, count in layers.items()}
        for way, layers in own.bytes.items()
    }
    if any(layers["message"] for layers in shared.values()):
        yield "shared", DeviceStatus(-1, 0, 0, 0, 0, shared)
    yield "all", own._replace(bytes=status.bytes)


def _sum(devices: Sequence[DeviceStatus]) -> DeviceStatus:
    """The summed replies and bytes of several devices, as a row with the id −1."""
    accepted, missing, rejected, stray = (
        sum(getattr(device, kind) for device in devices) for kind in REPLY_KINDS
    )
    counts: Bytes = {
        way: {layer: sum(device.bytes[way][layer] for device in devices) for layer in layers}
        for way, layers in devices[0].bytes.items()
    }
    return DeviceStatus(-1, accepted, missing, rejected, stray, counts)


def _columns(group: Group, rows: Sequence[DeviceStatus]) -> Iterator[list[str]]:
    """Yield each column of a group: two header cells, then one cell per row."""
    match group:
        case "state":
            yield ["", "", *map(_state, rows)]
            yield ["last", "round", *(_cell(row.last_round) for row in rows)]
        case "replies":
            for kind in REPLY_KINDS:
                yield ["", kind, *(_cell(getattr(row, kind)) for row in rows)]
        case "staleness":
            yield ["", "counted", *(_cell(row.counted, ".0%") for row in rows)]
            yield ["", "staleness", *(_cell(row.staleness) for row in rows)]
        case "mean_staleness":  # separate, so that the other two fit in 80 columns
            yield ["mean", "staleness", *(_cell(row.mean_staleness, ".1f") for row in rows)]
        case "bytes" | "layers":
            for way in ("up", "down"):
                layers = [*rows[-1].bytes[way]] if group == "layers" else [*rows[0].bytes[way]][-1:]
                yield from _byte_columns(rows, way, layers)
        case "claimed":
            for name, form in _CLAIM_FORMATS.items():
                yield ["claimed", name, *(_cell(row.claimed.get(name), form) for row in rows)]
        case "reported":  # the most common metrics, so that attackers cannot displace them
            reports = [row.claimed.get("metrics", {}) for row in rows]
            for name, _ in Counter(name for x in reports for name in x).most_common(_MAX_METRICS):
                cells = (_cell(metrics.get(name), ".4g") for metrics in reports)
                yield ["claimed", printable(name, _MAX_NAME), *cells]
        case "measured":
            yield ["", "distance", *(_cell(row.distance, ".4g") for row in rows)]
            yield ["", "seconds", *(_cell(row.seconds, ".3g") for row in rows)]


def _byte_columns(
    rows: Sequence[DeviceStatus], way: str, layers: Sequence[str]
) -> Iterator[list[str]]:
    """Yield the byte columns of a direction, in the smallest unit that needs at most 4 digits."""
    largest = max(max(row.bytes[way].values()) for row in rows if row.device >= 0)
    unit = next((unit for unit, size in BYTE_UNITS.items() if largest < 10**4 * size), "TB")
    size, form = BYTE_UNITS[unit], ".0f" if unit == "B" else ".1f"
    for layer in layers:
        counts = (row.bytes[way].get(layer) for row in rows)
        heading = f"{way} {unit}" if layer == layers[0] else ""
        yield [heading, layer, *(_cell(count and count / size, form) for count in counts)]


def _cell(number: float | None, form: str = "") -> str:
    return "" if number is None else format(number, form)


def _join(lines: list[str], columns: Iterable[list[str]], gap: int = 2) -> list[str]:
    """Append the non-empty columns, right-aligned."""
    for column in columns:
        if any(column[2:]):
            width = gap + max(map(len, column))
            lines = [line + cell.rjust(width) for line, cell in zip(lines, column, strict=True)]
    return lines
