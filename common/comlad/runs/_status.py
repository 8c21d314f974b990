"""The status of a run: as JSON for `comlad watch` and the dashboard, and as a table of devices."""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from enum import StrEnum
from types import MappingProxyType
from typing import Any, Literal, NamedTuple

from comlad.runs._bytes import BYTE_UNITS, Bytes
from comlad.runs._metrics import Metrics
from comlad.runs._records import Finding, RollbackRecord
from comlad.runs._totals import REPLY_KINDS, Totals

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

# The format specification of each column of the group "claimed".
_CLAIM_FORMATS = {
    "samples": ",",
    "held_out": ",",
    "round": "",
    "cut_short": ",",
    "mean_steps": ".1f",
}
# The maximum number of columns in the group "reported", and the maximum length of their headings.
_MAX_METRICS = 6
_MAX_HEADING_LENGTH = 20

_HEADER_LINES = 2
# The device ID of a row of totals.
_NO_DEVICE = -1


class RunState(StrEnum):
    WAITING = "waiting"
    TRAINING = "training"
    FINISHED = "finished"
    STOPPED = "stopped"  # ended early; can be resumed
    FAILED = "failed"  # ended early; cannot be resumed


class DeviceStatus(NamedTuple):
    """The status of a device. Only a running server knows `connected`, `late` and `peer`."""

    device: int
    accepted: int
    missing: int
    rejected: int
    stray: int
    bytes: Bytes  # excluding the bytes shared with other devices
    last_round: int | None = None  # the last round in which its reply was accepted
    reason: str = ""  # the reason for its last rejected or stray reply
    claimed: Mapping[str, Any] = MappingProxyType({})  # its self-reported counts and metrics
    distance: float | None = None  # between its last measured update and the aggregate
    seconds: float | None = None  # the response time of that update
    mismatched_build: str = ""  # its build, if its floating-point results differ from the server's
    caught: str = ""  # when and why an audit excluded it
    # The next four are None in a synchronous run. Rounds without a step are left out.
    counted_rounds: int | None = None  # the number of rounds whose step used its update
    counted: float | None = None  # that number as a fraction of the rounds
    staleness: int | None = None  # the age in rounds of its update in the last step, if it had one
    mean_staleness: float | None = None  # over the rounds in which it counted
    connected: bool | None = None  # it has the dataset and is participating
    late: bool = False  # it is connected but missed the last deadline
    peer: str = ""  # the address of its last connection, as reported by gRPC


class RunStatus(NamedTuple):
    """The status of a run.

    Only a running server knows `rounds_per_second`, `checkpoint_round` and `certificates`.
    """

    name: str
    state: RunState
    reason: str  # why the run ended early or is currently stalled; otherwise empty
    rounds: int  # the planned total, including the rounds that rollbacks have discarded
    closed_rounds: int
    loss: float | None  # from the last evaluation; None if there was none, or if not finite
    accuracy: float | None
    metrics: Metrics  # the latest values of all metrics, including the combined site metrics
    seconds: float  # the total duration of the closed rounds
    phases: Mapping[str, float]  # the total seconds spent in each phase of the rounds
    bytes: Bytes
    faults: Mapping[str, int]  # counts for `FAULTS` and for server-specific kinds
    devices: tuple[DeviceStatus, ...]
    audited: int  # the number of recomputed replies
    rollbacks: tuple[str, ...]  # one sentence for each rollback
    rounds_per_second: float | None  # averaged over about ten seconds
    checkpoint_round: int | None  # the round at which the newest checkpoint resumes
    certificates: Mapping[str, float]  # expiry as Unix time, by certificate holder

    @classmethod
    def from_totals(
        cls, totals: Totals, name: str, rounds: int, state: RunState, reason: str
    ) -> "RunStatus":
        """The status after the rounds in `totals`; `rounds` is the experiment's setting."""
        findings = [Finding(**fields) for fields in totals.findings]
        caught = {finding.device: finding.description for finding in findings if finding.is_ban}
        rollbacks = [RollbackRecord(**fields) for fields in totals.rollbacks]
        devices = [
            _device_status(totals, device, caught=caught.get(device, ""))
            for device in range(totals.devices)
        ]
        return cls(
            name=printable(name),
            state=state,
            reason=printable(reason),
            rounds=max(rounds + totals.discarded, totals.rounds),  # audits can add rounds
            closed_rounds=totals.rounds,
            loss=totals.metrics.get("loss"),
            accuracy=totals.metrics.get("accuracy"),
            metrics=totals.all_metrics,
            seconds=totals.seconds,
            phases=dict(totals.phases),
            bytes=totals.bytes,
            faults=totals.faults,
            devices=tuple(devices),
            audited=totals.audited,
            rollbacks=tuple(rollback.sentence for rollback in rollbacks if rollback.discarded),
            rounds_per_second=None,
            checkpoint_round=None,
            certificates={},
        )

    @property
    def connected(self) -> int:
        """The number of connected devices."""
        return sum(1 for device in self.devices if device.connected)

    def to_json(self) -> dict[str, Any]:
        """The object that `comlad watch --json` prints."""
        return self._asdict() | {"devices": [device._asdict() for device in self.devices]}

    @classmethod
    def from_json(cls, table: Mapping[str, Any]) -> "RunStatus":
        """The inverse of `to_json`; invalid input raises KeyError, TypeError or ValueError."""
        devices = tuple(DeviceStatus(**device) for device in table["devices"])
        state = RunState(table["state"])
        rollbacks = tuple(table["rollbacks"])
        return cls(**table)._replace(state=state, devices=devices, rollbacks=rollbacks)


def _device_status(totals: Totals, device: int, caught: str) -> DeviceStatus:
    status = DeviceStatus(
        device,
        accepted=totals.replies["accepted"][device],
        missing=totals.replies["missing"][device],
        rejected=totals.replies["rejected"][device],
        stray=totals.replies["stray"][device],
        bytes={
            direction: {layer: counts[device] for layer, counts in layers.items()}
            for direction, layers in totals.device_bytes.items()
        },
        last_round=totals.last_accepted[device],
        reason=printable(totals.reasons[device]),
        claimed=dict(totals.claimed[device]),
        distance=totals.measured["distance"][device],
        seconds=totals.measured["seconds"][device],
        mismatched_build=printable(totals.mismatched_builds.get(str(device), "")),
        caught=printable(caught),
    )
    if not totals.is_asynchronous:
        return status
    usage = totals.usage(device)
    return status._replace(
        counted_rounds=totals.counted[device],
        counted=usage["counted"],
        staleness=totals.staleness[device],
        mean_staleness=usage["mean"],
    )


def printable(text: str, max_length: int = 200) -> str:
    """Sanitize untrusted text: truncate it and replace control characters."""
    if len(text) > max_length:
        text = f"{text[: max_length - 1]}…"
    if text.isprintable():
        return text
    return "".join(character if character.isprintable() else "�" for character in text)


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
            priority. Ties are broken by the most faults, the fewest used updates, the highest
            staleness, and the most bytes sent, in that order.
        width: The maximum line length. Groups that do not fit are omitted; reasons are truncated.
        marked: The ids of the devices to mark with an asterisk.
    """
    ranked = sorted(status.devices, key=_attention_order)
    rows = {}  # by label
    for row in sorted(ranked[:limit], key=lambda row: row.device):
        label = f"* {row.device}" if row.device in marked else str(row.device)
        rows[label] = row
    if "replies" in groups:
        rows.update(_total_rows(status, hidden=ranked[limit:]))

    empty_lines = [""] * (_HEADER_LINES + len(rows))
    labels = ["", "device", *rows]
    lines = _append_columns(empty_lines, [labels], gap=0)
    for group in groups:
        columns = _columns(group, list(rows.values()))
        wider_lines = _append_columns(lines, columns)
        if width is None or len(wider_lines[0]) <= width:
            lines = wider_lines

    has_room = width is None or len(f"{lines[0]}  last fault") <= width
    reasons = [row.reason for row in rows.values()]
    if "reason" in groups and has_room and any(reasons):
        cells = ["", "last fault", *reasons]
        lines = [f"{line}  {cell}"[:width] for line, cell in zip(lines, cells, strict=True)]
    return [line.rstrip() for line in lines]


def _attention_order(device: DeviceStatus) -> tuple[float, ...]:
    """The sort key that puts the devices that need attention first."""
    is_healthy = _state_label(device) not in ("excluded", "offline", "late")
    faults = device.missing + device.rejected + device.stray
    counted = device.counted or 0
    staleness = device.mean_staleness or 0
    sent_bytes = device.bytes["up"]["message"]
    return is_healthy, -faults, counted, -staleness, -sent_bytes


def _state_label(device: DeviceStatus) -> str:
    if device.caught:
        return "excluded"
    if device.late:
        return "late"
    if device.connected is None:
        return ""
    return "online" if device.connected else "offline"


def _total_rows(
    status: RunStatus, hidden: Sequence[DeviceStatus]
) -> Iterator[tuple[str, DeviceStatus]]:
    """Yield the totals of the hidden devices, of the shared bytes, and of the whole run."""
    if hidden:
        yield f"{len(hidden)} more", _sum_devices(hidden)

    total = _sum_devices(status.devices)
    shared = {}
    for direction, layers in total.bytes.items():
        run_bytes = status.bytes[direction]
        shared[direction] = {layer: run_bytes[layer] - count for layer, count in layers.items()}
    if any(layers["message"] for layers in shared.values()):
        row = DeviceStatus(_NO_DEVICE, accepted=0, missing=0, rejected=0, stray=0, bytes=shared)
        yield "shared", row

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
            yield from _metric_columns(rows)
        case "measured":
            yield ["", "distance", *(_cell(row.distance, ".4g") for row in rows)]
            yield ["", "seconds", *(_cell(row.seconds, ".3g") for row in rows)]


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


def _append_columns(lines: list[str], columns: Iterable[list[str]], gap: int = 2) -> list[str]:
    """Append the non-empty columns, right-aligned."""
    for column in columns:
        if any(column[_HEADER_LINES:]):
            width = gap + max(len(cell) for cell in column)
            lines = [line + cell.rjust(width) for line, cell in zip(lines, column, strict=True)]
    return lines
