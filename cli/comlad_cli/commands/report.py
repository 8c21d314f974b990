"""`comlad report`: summarize a finished run, and optionally replay it."""

import json
import shutil
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict
from functools import partial
from io import StringIO
from ipaddress import ip_address
from pathlib import Path
from textwrap import wrap
from typing import Any

from rich.console import Console

from comlad.config.arguments import format_ids
from comlad.errors import ComladError
from comlad.system.files import write_file
from comlad.system.printable import printable
from comlad.wire.byte_units import readable_bytes
from comlad.wire.program_claim import UNKNOWN
from comlad_cli.engines.replay import ReplayResult, replay_run
from comlad_cli.output.tables import Table
from comlad_cli.output.text import describe_faults, describe_outcome
from comlad_cli.output.traffic import (
    explain_figure_marks,
    explain_tunnel_mark,
    figure_marks,
    format_range,
    marked_layer,
)
from comlad_server.ledger.accounts import DIRECTIONS, Purpose
from comlad_server.ledger.byte_count import Overhead
from comlad_server.ledger.figures import Figure
from comlad_server.monitoring.console.closing import outcome_lines, read_outcome
from comlad_server.monitoring.dashboard.contents import RunContents, write_contents
from comlad_server.records.device_table import device_table, shared_bytes
from comlad_server.records.joins import JOIN_WARNING_CODES
from comlad_server.records.outcome import Outcome
from comlad_server.records.reader import RunReader, translate_read_errors
from comlad_server.records.round_record import RoundRecord
from comlad_server.records.status import RunStatus
from comlad_server.records.summary import Summary

_MAX_DEVICE_ROWS = 100
_MIN_WIDTH = 80
_MAX_WIDTH = 100
# An attacker can cause any number of distinct reasons for rejected replies, so their number is
# limited in report.json.
_MAX_REASONS = 50
_MAX_PRINTED_REASONS = 12  # the limit in report.txt

Reason = dict[str, Any]  # an entry of "reasons" in report.json
ReplayOutcome = ReplayResult | str  # the result of a replay, or the reason why there is none


def report(directory: Path, out: Path | None, *, replay: bool, as_json: bool) -> None:
    """Write report.txt, report.json and dashboard.html, and print the report.

    Args:
        directory: The run's output directory.
        out: The directory for the report; None for the run's directory.
        replay: Also replay the run in this process, and compare the models.
        as_json: Print JSON instead of text.

    Raises:
        ConfigError: The directory does not contain a finished run.
        ComladError: The replay produced a different model.
    """
    outcome = _replay(directory) if replay else None
    write_report(directory, out, replay_outcome=outcome, as_json=as_json)


def write_report(
    directory: Path, out: Path | None, *, replay_outcome: ReplayOutcome | None, as_json: bool
) -> None:
    """Like `report`, but include the outcome of an earlier replay, or None if none was wanted."""
    run_contents = RunContents(directory)
    run = run_contents.reader
    out = out or directory
    reasons = _count_reasons(run_contents.read())
    summary = run.final_summary()
    status = run_contents.status()

    replayed = replay_outcome if isinstance(replay_outcome, ReplayResult) else None
    replay_text = None if replay_outcome is None else str(replay_outcome)

    with translate_read_errors(directory / "summary.json"):
        outcome = read_outcome(summary, directory)
        text = _format_report(summary, outcome, status, reasons, replay_text)
    write_file(out / "report.txt", text)
    dashboard = write_contents([run_contents], out)

    contents = {"name": status.name, "directory": str(directory), **summary.to_json()}
    contents["by_device"] = status.to_json()["devices"]
    contents["reasons"] = reasons
    if replayed is not None:
        contents["replay"] = asdict(replayed)
    elif replay_text is not None:
        contents["replay"] = {"equal": None, "reason": replay_text}
    contents["dashboard"] = str(dashboard)
    encoded = json.dumps(contents, indent=2)
    write_file(out / "report.json", encoded + "\n")

    print(encoded if as_json else f"{text}\ndashboard: {dashboard}")
    if replayed is not None and not replayed.equal:
        message = f"the replay of {directory} produced a different model"
        raise ComladError(message, code="mismatch")


def _replay(directory: Path) -> ReplayOutcome:
    run = RunReader.of_all_rounds(directory)
    run.final_summary()  # raises ConfigError unless the run has finished
    return replay_run(run)


def _count_reasons(records: Iterable[RoundRecord]) -> list[Reason]:
    """Count rejected and stray (late or duplicate) replies by device and reason.

    The most frequent reasons come first.
    """
    rounds: dict[tuple[int, str, str], list[int]] = defaultdict(list)
    for record in records:
        for device, reason in record.participation.rejected.items():
            rounds[device, "rejected", reason].append(record.round)
        for device, reason in record.stray:
            rounds[device, "stray", reason].append(record.round)

    by_frequency = sorted(rounds, key=lambda key: len(rounds[key]), reverse=True)
    entries = []
    for device, kind, reason in by_frequency[:_MAX_REASONS]:
        occurrences = rounds[device, kind, reason]
        entry = {
            "device": device,
            "kind": kind,
            "reason": reason,
            "times": len(occurrences),
            "rounds": (occurrences[0], occurrences[-1]),
        }
        entries.append(entry)
    return entries


def _format_report(
    summary: Summary,
    outcome: Outcome,
    status: RunStatus,
    reasons: Sequence[Reason],
    replay: str | None,
) -> str:
    lines = [describe_outcome(summary), *outcome_lines(summary, outcome)]
    lines.append(f"  model     sha256 {summary.model_sha256}")
    if replay is not None:
        lines.append(f"  replay    {replay}")
    lines += ["", *_device_table_lines(summary, status)]

    if summary.traffic.purposes:
        lines += ["", _rendered(_bytes_table(summary)), *_byte_notes(summary)]
    if summary.traffic.purposes.keys() - {Purpose.ROUNDS}:
        lines += ["", _rendered(_purposes_table(summary))]
    lines += _device_tables(summary, status)
    lines += _joined_lines(summary)

    lines += ["", f"faults: {describe_faults(summary.faults)}"]
    if reasons:
        lines.append(_rendered(_reasons_table(reasons[:_MAX_PRINTED_REASONS])))
    text = "\n".join(lines)
    return "\n".join(line.rstrip() for line in text.splitlines()) + "\n"


def _rendered(table: Table) -> str:
    """The text of a table, wrapped to the width of the report."""
    stream = StringIO()
    console = Console(file=stream, width=_MAX_WIDTH, highlight=False, no_color=True, markup=False)
    table.print(console)
    return stream.getvalue().removesuffix("\n")


def _device_table_lines(summary: Summary, status: RunStatus) -> list[str]:
    """Return the lines of the device table, for the width of the terminal."""
    width = min(shutil.get_terminal_size((_MAX_WIDTH, 0)).columns, _MAX_WIDTH)
    table = partial(
        device_table,
        status,
        limit=_MAX_DEVICE_ROWS,
        width=max(width, _MIN_WIDTH),
        marked=summary.configured_byzantine or (),
    )
    lines = table(["state", "contribution", "updates", "failure"])
    without_updates = table(["state", "contribution", "failure"])
    is_measured = any(device.relative_norm is not None for device in status.devices)
    if is_measured and lines == without_updates:  # these columns did not fit
        lines += ["", *table(["updates"])]
    return lines


def _device_tables(summary: Summary, status: RunStatus) -> list[str]:
    """Return the lines of the tables of traffic and of claims. An empty line precedes each."""
    byzantine = summary.configured_byzantine or ()
    table = partial(device_table, status, limit=_MAX_DEVICE_ROWS, marked=byzantine)

    lines = ["", *table(["replies", "layers"])] if status.rounds > 0 else []
    if status.rounds > 0 and shared_bytes(status) is not None:
        lines.append("shared: bytes of several devices, such as a process's model, or of no device")
    if byzantine:
        lines.append("* configured as Byzantine")

    # In these tables, a title replaces the first of the two heading lines.
    if any("cut_short" in device.claimed for device in status.devices):
        lines += ["", "claimed by the devices, not verified:"]
        lines += table(["claimed"])[1:]
    if any("metrics" in device.claimed for device in status.devices):
        lines += ["", "latest metrics of the devices, not verified:"]
        lines += table(["reported"])[1:]
    return lines


def _joined_lines(summary: Summary) -> list[str]:
    """Return the lines that say who took part; empty for an ordinary run on one machine."""
    addresses = {address for group in summary.joined for address in group.addresses}
    is_loopback = all(each != UNKNOWN and ip_address(each).is_loopback for each in addresses)
    is_local = is_loopback or summary.network is not None
    has_warning = any(notice.code in JOIN_WARNING_CODES for notice in summary.notices)
    if not summary.joined or (is_local and not has_warning):
        return []

    lines = ["", "joined (versions and roles are not verified):"]
    shown = summary.joined[:_MAX_DEVICE_ROWS]
    labels = [format_ids(group.devices) for group in shown]
    width = max(len(label) for label in labels)
    for label, group in zip(labels, shown, strict=True):
        origin = ", ".join(group.addresses)
        program = f"version {', '.join(group.versions)}; role {', '.join(group.roles)}"
        lines.append(f"  {label:<{width}}  from {origin}; {program}")
    if hidden := len(summary.joined) - len(shown):
        lines.append(f"  and {hidden} more in summary.json")
    return lines


def _bytes_table(summary: Summary) -> Table:
    """The traffic by layer and direction: in total, and for the median device."""
    traffic = summary.traffic
    setup = traffic.per_device.get(Purpose.SETUP, {})

    rows = []
    for layer in traffic.total.bytes["up"]:
        row = [marked_layer(layer, summary)]
        ranges = ["  range"]
        for direction in DIRECTIONS:
            figure = traffic.per_round.get(direction, {}).get(layer)
            row += [f"{traffic.total.bytes[direction][layer]:,}", _format_median(figure)]
            ranges += ["", format_range(figure) if figure else ""]
        row += [_format_median(setup.get(direction, {}).get(layer)) for direction in DIRECTIONS]
        rows.append(row)
        if any(ranges[1:]):
            rows.append([*ranges, "", ""])

    headings = [
        "\nlayer",
        "up:\ntotal",
        "per round\nand device",
        "down:\ntotal",
        "per round\nand device",
        "setup per\ndevice: up",
        "\ndown",
    ]
    return Table(headings, rows)


def _format_median(figure: Figure | None) -> str:
    return "–" if figure is None else f"{figure_marks(figure)}{figure.median:,.0f}"


def _byte_notes(summary: Summary) -> Iterator[str]:
    """Yield the lines below `_bytes_table`."""
    traffic = summary.traffic
    yield "per device: the median of the devices, without configured attackers"
    for direction, layers in traffic.per_device.get(Purpose.SETUP, {}).items():
        layer = "tcp" if "tcp" in layers else "message"
        if layer in layers and (extent := format_range(layers[layer])):
            yield f"range of the setup {direction}: {extent} {marked_layer(layer, summary)} bytes"
    shown = [*traffic.per_round.values(), *traffic.per_device.get(Purpose.SETUP, {}).values()]
    yield from explain_figure_marks(figure_marks(*layers.values()) for layers in shown)
    if summary.tunneled_hosts:
        yield explain_tunnel_mark(summary.tunneled_hosts)
    for direction, overhead in summary.overhead.items():
        text = f"overhead {direction} in rounds, {_describe_overhead(overhead)}"
        yield from wrap(text, _MIN_WIDTH, subsequent_indent="  ")


def _describe_overhead(overhead: Overhead) -> str:
    text = (
        f"{overhead.messages} messages: gRPC {readable_bytes(overhead.grpc_prefix)}, "
        f"HTTP/2 frames about {readable_bytes(overhead.http2_frames)}, "
        f"other {readable_bytes(overhead.rest)}"
    )
    if lost := overhead.retransmitted:
        text += f", retransmitted {readable_bytes(lost)} (reported by devices)"
    if overhead.packet_headers is not None:
        headers = readable_bytes(overhead.packet_headers)
        text += f"; at least {overhead.packets} packets: headers {headers}"
    return text


def _purposes_table(summary: Summary) -> Table:
    """The bytes of all devices by purpose. The table omits the payload, to fit a terminal."""
    total = summary.traffic.total
    columns = [
        (direction, layer)
        for direction, layers in total.bytes.items()
        for layer in layers
        if layer != "payload"
    ]
    counts = {str(purpose): account.bytes for purpose, account in summary.traffic.purposes.items()}
    counts["total"] = total.bytes
    if total.no_device:
        counts["  unattributed"] = total.no_device

    headings = [f"{direction}\n{marked_layer(layer, summary)}" for direction, layer in columns]
    rows = [
        [label, *(f"{sizes[direction].get(layer, 0):,}" for direction, layer in columns)]
        for label, sizes in counts.items()
    ]
    return Table(["\npurpose", *headings], rows)


def _reasons_table(reasons: Iterable[Reason]) -> Table:
    rows = []
    for entry in reasons:
        first, last = entry["rounds"]
        text = f"{entry['kind']}: {printable(entry['reason'])}"
        rows.append([text, str(entry["device"]), str(entry["times"]), f"{first}–{last}"])
    return Table(["reason", "device", "times", "rounds"], rows)
