"""The columns of the device table, for the server log, `comlad watch`, reports and the dashboard.

Each entry of `COLUMNS` takes a value from a `DeviceRecord`, and says how a terminal and the
dashboard show it. A column is hidden if no device has a value.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, Literal, NamedTuple

from comlad.system.printable import printable
from comlad.wire.byte_units import BYTE_UNITS
from comlad_server.records.coverage import format_share
from comlad_server.records.device_record import DeviceRecord

# The column groups of a terminal. "bytes" shows the outermost layer of each direction, and "layers"
# shows all layers.
Group = Literal[
    "state",
    "contribution",
    "updates",
    "replies",
    "bytes",
    "layers",
    "claimed",
    "reported",
    "measured",
    "failure",
]
# The keys of `FORMATS` in the dashboard's devices.js.
WebFormat = Literal[
    "id",
    "label",
    "text",
    "code",
    "error",
    "count",
    "number",
    "decimal",
    "percent",
    "whole_percent",
    "ratio",
    "milliseconds",
    "bytes",
    "metric",
    "bar",
]

# The device id of a row of totals.
NO_DEVICE = -1

_MAX_VERSION_LENGTH = 12
# The maximum number of columns with the devices' own metrics, and the length of their names.
_MAX_TERMINAL_METRICS = 6
_MAX_TERMINAL_METRIC_LENGTH = 20
_MAX_WEB_METRICS = 4
_MAX_WEB_METRIC_LENGTH = 24


class Terminal(NamedTuple):
    """The heading and the format of a column in a terminal."""

    group: Group  # each table selects some groups
    heading: tuple[str, str]  # two lines
    format: Callable[[Any], str] = str  # never receives None
    has_total: bool = False  # whether the rows of totals have a cell
    is_left_aligned: bool = False


class Web(NamedTuple):
    """The heading and the format of a column in the dashboard."""

    heading: str
    format: WebFormat
    # If the columns do not fit, the user chooses one of two sets. None belongs to both.
    set: Literal["contribution", "measured"] | None = None
    hint: str = ""
    is_low_unusual: bool = False  # sort in ascending order at the first click
    metric: str = ""  # the metric's name, for the format "metric"
    detail: Callable[[DeviceRecord], str] | None = None  # a second line
    sort_key: Callable[[DeviceRecord], float] | None = None  # instead of the value


class Column(NamedTuple):
    """A value of each device, or None if it has none. Without a style, that table omits it."""

    value: Callable[[DeviceRecord], Any]
    terminal: Terminal | None = None
    web: Web | None = None


def columns_for(rows: Sequence[DeviceRecord]) -> Iterator[Column]:
    """Yield all columns for a table with these rows, of which any rows of totals come last."""
    for entry in COLUMNS:
        if isinstance(entry, Column):
            yield entry
        else:
            yield from entry(rows)


def state_label(device: DeviceRecord) -> str:
    """The state of a device in one word, for a terminal."""
    if device.is_retired:
        return "retired"
    if device.caught:
        return "excluded"
    if device.is_silent:
        return "silent"
    if device.late:
        return "late"
    if device.connected is None:
        return ""
    return "online" if device.connected else "offline"


def failure_reason(device: DeviceRecord) -> str | None:
    """The reason for a device's latest failure, or a stand-in if it has only faults."""
    if device.failure is not None:
        return device.failure.reason.value
    return "invalid message" if device.reason else None


class _Condition(NamedTuple):
    text: str
    severity: int


def _format_ratio(ratio: float) -> str:
    """A relative norm or distance in few characters: 0.03, 1.2, 14, 1,200 or 3e+07."""
    if ratio >= 1e5 or 0 < ratio < 0.005:
        return f"{ratio:.0e}"
    if ratio >= 9.95:
        return f"{ratio:,.0f}"
    return f"{ratio:.2f}" if ratio < 0.095 else f"{ratio:.1f}"


def _condition(device: DeviceRecord) -> _Condition:
    """The state of a device, for the dashboard."""
    conditions = (
        (device.is_retired, "– retired", 0),
        (device.caught, "✕ out", 5),
        (device.connected is False, "○ not connected", 3),
        (device.is_silent, "○ silent", 3),
        (device.late, "◐ late", 2),
        (device.rejected and not device.accepted, "✕ rejected", 4),
        (device.missing and not device.accepted, "○ never replied", 3),
        (device.has_left and not device.connected, "○ dropped out", 3),
        (device.is_ignored, "△ almost ignored", 2),
        (device.connected, "● connected", 0),
        (device.accepted, "✓ replied", 0),
        ("metrics" in device.claimed, "✓ evaluated", 0),  # such as with rounds = 0
    )
    for applies, text, severity in conditions:
        if applies:
            return _Condition(text, severity)
    return _Condition("– no reply", 1)


def _severity(device: DeviceRecord) -> float:
    """The severity of a device's condition. The number of faults breaks ties."""
    faults = sum(device.faults.values())
    return _condition(device).severity + faults / (1 + faults)


def _describe_faults(device: DeviceRecord) -> str:
    if device.caught:
        return device.caught

    parts = [f"{kind} replies: {count:,}" for kind, count in device.faults.items() if count]
    if device.reason and device.reason != _failure_text(device):
        parts.append(f"last: {device.reason}")
    return "; ".join(parts)


def _failure_text(device: DeviceRecord) -> str:
    return "" if device.failure is None else device.failure.text


def _failure_round(device: DeviceRecord) -> int | str | None:
    if device.failure is None:
        return None
    return "final" if device.failure.round is None else device.failure.round


def _format_samples(count: int) -> str:
    return f"{count:.2e}" if count >= 10**7 else f"{count:,}"


def _metric_columns(rows: Sequence[DeviceRecord]) -> Iterator[Column]:
    """Yield a column for each of the most commonly reported metrics.

    Choosing by the number of reporters keeps a few attackers from filling the table with junk.
    """
    reporters: Counter[str] = Counter()
    for row in rows:
        if "metrics" in row.claimed:
            reporters.update(row.claimed["metrics"].keys())

    for rank, (name, _) in enumerate(reporters.most_common(_MAX_TERMINAL_METRICS)):
        heading = ("claimed", printable(name, _MAX_TERMINAL_METRIC_LENGTH))
        web = Web(
            f"Claimed {name[:_MAX_WEB_METRIC_LENGTH].replace('_', ' ')}",
            "metric",
            set="measured",
            hint="The latest value that the device reported; the server cannot verify it",
            metric=name,
        )
        yield Column(
            partial(_claimed_metric, name),
            Terminal("reported", heading, "{:.4g}".format),
            web if rank < _MAX_WEB_METRICS else None,
        )


def _claimed_metric(name: str, device: DeviceRecord) -> float | None:
    return device.claimed.get("metrics", {}).get(name)


def _byte_columns(rows: Sequence[DeviceRecord]) -> Iterator[Column]:
    """Yield the byte columns of a terminal, in the smallest unit that needs at most 4 digits."""
    device_rows = [row for row in rows if row.device != NO_DEVICE]
    for direction in ("up", "down"):
        largest = max(max(row.bytes[direction].values()) for row in device_rows)
        fitting_units = (unit for unit, size in BYTE_UNITS.items() if largest < 10**4 * size)
        unit = next(fitting_units, "TB")
        layers_by_group: dict[Group, list[str]] = {
            "bytes": list(rows[0].bytes[direction])[-1:],
            "layers": list(rows[-1].bytes[direction]),  # the last row has the totals
        }

        for group, layers in layers_by_group.items():
            for layer in layers:
                heading = (f"{direction} {unit}" if layer == layers[0] else "", layer)
                style = Terminal(group, heading, partial(_format_bytes, unit), has_total=True)
                yield Column(partial(_layer_bytes, direction, layer), style)


def _layer_bytes(direction: str, layer: str, device: DeviceRecord) -> int | None:
    return device.bytes[direction].get(layer)


def _format_bytes(unit: str, count: int) -> str:
    return format(count / BYTE_UNITS[unit], ".0f" if unit == "B" else ".1f")


# The dashboard shows the columns in this order, and so does a terminal within each group. A
# function yields the columns that depend on the rows. A terminal table starts with the ids and
# the names, which it marks and shortens itself.
COLUMNS: tuple[Column | Callable[[Sequence[DeviceRecord]], Iterator[Column]], ...] = (
    Column(lambda device: device.device, web=Web("Device", "id", is_low_unusual=True)),
    Column(lambda device: device.name or None, web=Web("Name", "label")),
    Column(state_label, Terminal("state", ("", ""))),
    Column(
        lambda device: _condition(device).text,
        web=Web("State", "text", detail=_describe_faults, sort_key=_severity),
    ),
    Column(
        lambda device: device.kept_rounds,
        Terminal("contribution", ("rounds", "counted")),
        Web(
            "Rounds counted",
            "count",
            set="contribution",
            hint="The rounds whose step used this device's update, without rolled-back rounds",
            is_low_unusual=True,
        ),
    ),
    Column(
        lambda device: device.last_counted,
        Terminal("contribution", ("last", "counted")),
        Web(
            "Last counted",
            "count",
            set="contribution",
            hint="The last round that used an update from this device",
            is_low_unusual=True,
        ),
    ),
    Column(
        lambda device: device.samples,
        Terminal("contribution", ("claimed", "samples"), _format_samples),
        Web(
            "Claimed samples",
            "count",
            set="contribution",
            hint="The number of training samples that the device reported",
        ),
    ),
    Column(
        lambda device: device.weight,
        Terminal(
            "contribution", ("", "weight"), lambda share: format_share(share) if share else ""
        ),
        Web(
            "Weight",
            "whole_percent",
            set="contribution",
            hint="The share of the total weight, after any cap",
        ),
    ),
    Column(
        lambda device: device.influence,
        Terminal("updates", ("", "influence"), format_share),
        Web(
            "Influence",
            "percent",
            hint="The share of the aggregates that came from this device's updates",
            is_low_unusual=True,
        ),
    ),
    Column(
        lambda device: device.relative_norm,
        Terminal("updates", ("relative", "norm"), _format_ratio),
        Web(
            "Relative norm",
            "ratio",
            hint="The norm of its latest updates, as a multiple of the median",
        ),
    ),
    Column(
        lambda device: device.relative_distance,
        Terminal("updates", ("relative", "distance"), _format_ratio),
        Web(
            "Relative distance",
            "ratio",
            set="contribution",
            hint=(
                "The distance of its latest updates from the aggregate, as a multiple of the median"
            ),
        ),
    ),
    Column(
        lambda device: device.version or None,
        Terminal(
            "contribution",
            ("script", "version"),
            partial(printable, max_length=_MAX_VERSION_LENGTH),
        ),
        Web(
            "Version",
            "code",
            set="contribution",
            hint="The version of the script, as the device reported it",
        ),
    ),
    Column(failure_reason, Terminal("failure", ("latest", "failure"), is_left_aligned=True)),
    Column(_failure_round, Terminal("failure", ("in", "round"))),
    Column(
        lambda device: device.failure and device.failure.description,
        web=Web(
            "Latest failure",
            "error",
            set="contribution",
            hint="A device states the reason itself if its script has failed",
            detail=_failure_text,
        ),
    ),
    Column(lambda device: device.accepted, Terminal("replies", ("", "accepted"), has_total=True)),
    Column(lambda device: device.missing, Terminal("replies", ("", "missing"), has_total=True)),
    Column(lambda device: device.rejected, Terminal("replies", ("", "rejected"), has_total=True)),
    Column(lambda device: device.stray, Terminal("replies", ("", "stray"), has_total=True)),
    Column(
        lambda device: device.distance,
        Terminal("measured", ("", "distance"), "{:.4g}".format),
        Web("Distance", "bar", set="measured"),
    ),
    Column(
        lambda device: device.seconds,
        Terminal("measured", ("", "seconds"), "{:.3g}".format),
        Web("Reply time", "milliseconds", set="measured"),
    ),
    Column(
        lambda device: device.utilization,
        web=Web(
            "Computing",
            "whole_percent",
            set="measured",
            hint="The share of its time that the device spends computing, as it reported it",
        ),
    ),
    Column(
        lambda device: device.claimed.get("cut_short"),
        Terminal("claimed", ("claimed", "cut_short"), "{:,}".format),
    ),
    Column(
        lambda device: device.claimed.get("mean_steps"),
        Terminal("claimed", ("claimed", "mean_steps"), "{:.1f}".format),
    ),
    Column(lambda device: device.claimed.get("round"), Terminal("reported", ("claimed", "round"))),
    _metric_columns,
    _byte_columns,
    Column(
        partial(_layer_bytes, "up", "message"), web=Web("Message bytes up", "bytes", set="measured")
    ),
    Column(
        partial(_layer_bytes, "down", "message"),
        web=Web("Message bytes down", "bytes", set="measured"),
    ),
)
