"""`comlad watch`: show the status of a running server as lines, or as a live table."""

import asyncio
import json
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from datetime import UTC, datetime
from importlib.util import find_spec
from pathlib import Path
from textwrap import wrap
from typing import TYPE_CHECKING, Final

import grpc
import grpc.aio
from msgspec import structs

from comlad.config.arguments import check_address
from comlad.errors import ComladError, join_names
from comlad.system.printable import printable
from comlad.system.programs import run_coroutine
from comlad.system.tls import EXPIRY_WARNING_S, WATCHER_IDENTITY
from comlad.v1 import watch_pb2 as pb
from comlad.wire.byte_units import readable_bytes
from comlad_cli.output.progress import logging_above_display
from comlad_cli.output.traffic import describe_layers
from comlad_device.cli import key_directory
from comlad_device.connection.reconnect import (
    Connector,
    NoServerError,
    ServerRefusedError,
    is_transient,
)
from comlad_server.records.coverage import describe_covered
from comlad_server.records.device_table import device_table
from comlad_server.records.events.text import MAX_WARNING_LENGTH
from comlad_server.records.status import RunState, RunStatus

if TYPE_CHECKING:  # rich is optional
    from rich.console import RenderableType
    from rich.text import Text

_SERVICE = pb.DESCRIPTOR.services_by_name["WatchService"]
_METHOD = f"/{_SERVICE.full_name}/Watch"
# STOPPED is not final: another server may resume the run.
_FINAL_STATES = (RunState.FINISHED, RunState.FAILED)
# With --once, the server's answer must begin within the first limit, and the complete status must
# arrive within the second.
_ONCE_TIMEOUT_S = 5.0
_ONCE_STATUS_TIMEOUT_S = 120.0
_LINE_INTERVAL_S = 2.0

_STATE_COLORS = {"waiting": "yellow", "training": "green", "stopped": "yellow", "failed": "red"}
_CONNECTION_COLORS = {
    "online": "green",
    "late": "yellow",
    "silent": "red",
    "offline": "red",
    "excluded": "red",
}
_FAULT_NAMES = {
    "stranger": "rejected connections",
    "cut_off": "closed connections",
    "repeated": "extended rounds",
}
# The column groups of the device table.
_COUNT_COLUMNS: Final = ("state", "contribution", "replies", "bytes")
_DETAIL_COLUMNS: Final = ("reported", "updates", "claimed", "measured", "failure")
# Lines reserved for the title, the headings and totals of the device table, and the cursor.
_RESERVED_LINES = 7
_HEADING_LINES = 2
_TOTAL_LINES = 3
_WARNINGS_HEIGHT_DIVISOR = 4  # the warnings about devices take at most a quarter of the screen
_SCRIPT_FAILURES = ("exception", "signal", "exited", "non-finite update", "skipped")

# Called with each status, and with None when the connection is lost.
Show = Callable[[RunStatus | None], None]


class WatchError(ComladError):
    """The server is unreachable or rejects the watcher, or the watched run failed."""


def watch(server: str, keys: Path | None, *, insecure: bool, once: bool, as_json: bool) -> None:
    """Show the status of a run until it ends. If the server has not started yet, wait for it.

    Args:
        server: The server's address as HOST:PORT.
        keys: The directory with the watcher's key and certificate, if any.
        insecure: Whether to allow a connection to a remote server without TLS.
        once: Whether to show a single status and return.
        as_json: Whether to print each status as a line of JSON.

    Raises:
        WatchError: The server is unreachable or rejects the watcher, or the run failed.
    """
    check_address("the server address", server)
    keys = key_directory(server, keys, WATCHER_IDENTITY, insecure=insecure)

    is_live = not as_json and sys.stdout.isatty() and find_spec("rich") is not None
    display = live_table(once) if is_live else nullcontext(line_printer(as_json))
    with display as show:
        last = run_coroutine(_follow(server, keys, show, once=once))
    if last.state == RunState.FAILED and not once:
        raise WatchError(f"the run failed: {_verdict_text(last) or last.reason}")


async def _follow(server: str, keys: Path | None, show: Show, *, once: bool) -> RunStatus:
    """Show each status until the run ends, and return the last one; reconnects if necessary."""
    timeout_s = _ONCE_TIMEOUT_S if once else None
    status_timeout_s = _ONCE_STATUS_TIMEOUT_S if once else None
    connector = Connector(server, keys, timeout_s, server_start_s=0)
    while True:
        reason = "the server ended the call"
        try:
            async with connector.connected() as channel:
                call = channel.unary_stream(
                    _METHOD, pb.WatchRequest.SerializeToString, pb.WatchResponse.FromString
                )
                responses = call(pb.WatchRequest(), timeout=status_timeout_s)
                await asyncio.wait_for(responses.initial_metadata(), timeout_s)
                async for response in responses:
                    connector.admitted()
                    status = _read_status(response)
                    show(status)
                    if once or status.state in _FINAL_STATES:
                        return status
        except ServerRefusedError as error:
            raise WatchError(f"the server at {server} refused the connection: {error}") from error
        except (NoServerError, TimeoutError) as error:
            reason = str(error) or f"the server at {server} did not answer in time"
            raise WatchError(reason, code="unavailable") from error
        except grpc.aio.AioRpcError as error:
            if once or not is_transient(error):
                reason = f"{error.code().name}: {error.details()}"
                raise WatchError(f"the request to {server} failed: {reason}") from error
            reason = str(error.details())

        if once:
            raise WatchError(f"the server at {server} is shutting down", code="unavailable")
        show(None)
        connector.failed(reason)


def _read_status(response: pb.WatchResponse) -> RunStatus:
    try:
        return RunStatus.from_json(json.loads(response.json))
    except (RecursionError, ValueError) as error:
        message = "cannot read the server's status; use the same comlad version as the server"
        raise WatchError(message, code="mismatch") from error


def line_printer(as_json: bool) -> Show:
    """Return a callback that prints statuses as lines.

    With `as_json`, it prints every status. Otherwise it prints a status if the run's state has
    changed, or if the last line is at least two seconds old.
    """
    due = 0.0
    state = None

    def show(status: RunStatus | None) -> None:
        nonlocal due, state
        if status is None:  # the lost connection is already logged
            state = None
        elif as_json or _state_text(status) != state or time.monotonic() >= due:
            due = time.monotonic() + _LINE_INTERVAL_S
            state = _state_text(status)
            print(json.dumps(status.to_json()) if as_json else status_line(status), flush=True)

    return show


def status_line(status: RunStatus) -> str:
    """Summarize the status of a run in one line."""
    layer = "tcp" if "tcp" in status.bytes["up"] else "message"
    up = readable_bytes(status.bytes["up"][layer])
    down = readable_bytes(status.bytes["down"][layer])
    parts = [
        f"{status.name}: {_state_text(status)}, round {status.closed_rounds} of {status.rounds}",
        _verdict_text(status),
        *_metric_texts(status),
        f"up {up}, down {down} ({layer})",
        _devices_text(status),
        _late_text(status),
        *_caught_texts(status),
        _faults_text(status),
        _failures_text(status),
        *_device_warnings(status),
        _expiring_text(status),
        "" if status.verdict else status.reason,
    ]
    return "; ".join(part for part in parts if part)


def _state_text(status: RunStatus) -> str:
    return f"waiting for {printable(status.waiting_for)}" if status.waiting_for else status.state


def _verdict_text(status: RunStatus) -> str:
    if status.verdict is None:
        return ""
    return printable(str(status.verdict), MAX_WARNING_LENGTH)


def _late_text(status: RunStatus) -> str:
    """List the devices that have missed the last deadline, or return ""."""
    late = [str(device.device) for device in status.devices if device.late]
    return f"late: {join_names(late)}" if late else ""


def _faults_text(status: RunStatus) -> str:
    """Name the device with the most faults that no audit has caught, or return ""."""
    faulty = [device for device in status.devices if device.reason and not device.caught]
    if not faulty:
        return ""
    worst = max(faulty, key=lambda device: device.rejected + device.stray)
    return f"most faults: device {worst.device}, {worst.reason}"


def _failures_text(status: RunStatus) -> str:
    """Name the devices whose script has failed since their update last counted, or return ""."""
    texts = []
    for device in status.devices:
        failure = device.failure
        if failure is None or failure.reason not in _SCRIPT_FAILURES:
            continue
        is_over = failure.round is None or device.connected is False
        if is_over or device.last_counted is None or device.last_counted < (failure.round or 0):
            texts.append(f"device {device.device} ({failure.description})")
    return f"failed: {join_names(texts, max_count=3)}" if texts else ""


def _device_warnings(status: RunStatus) -> list[str]:
    return [printable(warning.text, MAX_WARNING_LENGTH) for warning in status.site_warnings]


@contextmanager
def live_table(once: bool) -> Iterator[Show]:
    """Yield a function that redraws the table; with `once`, it lists all devices."""
    from rich.console import Console
    from rich.live import Live

    console = Console()
    last: RunStatus | None = None

    def show(status: RunStatus | None) -> None:
        nonlocal last
        if status is not None:
            last = status
        elif last is not None:
            last = structs.replace(last, reason="lost the connection to the server; reconnecting")
        else:
            return
        height = sys.maxsize if once else console.height
        live.update(status_table(last, height, console.width), refresh=not once)

    with Live(console=console, auto_refresh=False) as live, logging_above_display():
        yield show


def status_table(status: RunStatus, height: int, width: int) -> RenderableType:
    """Render the status for a terminal of this size, listing as many devices as fit."""
    from rich.console import Group
    from rich.progress_bar import ProgressBar
    from rich.table import Table
    from rich.text import Text

    head = Table.grid(padding=(0, 2))
    head.add_row(
        Text(status.name, style="bold"),
        Text(_state_text(status), style=_STATE_COLORS.get(status.state, "")),
        ProgressBar(max(status.rounds, 1), status.closed_rounds, width=20),
        Text(f"round {status.closed_rounds} of {status.rounds}"),
        Text(_time_left(status)),
    )

    lines = [Text("   ".join(_metric_texts(status)))]
    if verdict := _verdict_text(status):
        lines.insert(0, Text(verdict, style="bold"))
    lines += _device_warning_lines(
        status, max_lines=height // _WARNINGS_HEIGHT_DIVISOR, width=width
    )
    for warning in (_expiring_text(status), "" if status.verdict else status.reason):
        if warning:
            lines.append(Text(warning, style="yellow"))
    for text in _caught_texts(status):
        lines.append(Text(text, style="red"))
    lines.append(Text())
    for direction, layers in status.bytes.items():
        lines.append(Text(f"{direction:<6}{describe_layers(layers)}"))
    lines.append(Text())

    counts = [_devices_text(status)]
    for kind, name in _FAULT_NAMES.items():
        if status.faults[kind]:
            counts.append(f"{name}: {status.faults[kind]}")
    lines.append(Text("; ".join(counts)))

    used_lines = sum(max(len(wrap(line.plain, width)), 1) for line in lines)
    table = _fitting_table(status, row_lines=height - _RESERVED_LINES - used_lines, width=width)
    headings = Text("\n".join(table[:_HEADING_LINES]), style="dim")
    rows = Text("\n".join(table[_HEADING_LINES:]))
    for connection, color in _CONNECTION_COLORS.items():
        rows.highlight_words([f"  {connection}  "], color)
    return Group(head, *lines, headings, rows)


def _device_warning_lines(status: RunStatus, max_lines: int, width: int) -> list[Text]:
    """The warnings about the devices. They are cut short if they would crowd out the table."""
    from rich.text import Text

    warnings = _device_warnings(status)
    lines_each = max(max_lines // max(len(warnings), 1), 1)
    lines = []
    for warning in warnings:
        wrapped = wrap(warning, width, max_lines=lines_each, placeholder=" …")
        lines += [Text(line, style="yellow") for line in wrapped]
    return lines


def _fitting_table(status: RunStatus, row_lines: int, width: int) -> list[str]:
    """The table with as many devices as fit in `row_lines` lines, including their details."""
    limit = max(row_lines, 1)
    while True:
        table = device_table(status, _COUNT_COLUMNS + _DETAIL_COLUMNS, limit=limit, width=width)
        if limit == 1 or len(table) <= _HEADING_LINES + row_lines + _TOTAL_LINES:
            return table
        limit = min(limit, len(status.devices)) - 1 or 1


def _time_left(status: RunStatus) -> str:
    if not status.rounds_per_second or status.state is not RunState.TRAINING:
        return ""
    seconds = (status.rounds - status.closed_rounds) / status.rounds_per_second
    return f"{seconds:.0f} s left" if seconds < 100 else f"{seconds / 60:.0f} min left"


def _metric_texts(status: RunStatus) -> list[str]:
    texts = describe_covered(status.metrics, status.coverage)
    if status.rounds and status.rounds_per_second is not None:
        texts.append(f"{status.rounds_per_second:.1f} rounds/s")
    if status.checkpoint_round is not None:
        texts.append(f"checkpoint at round {status.checkpoint_round}")
    return texts


def _caught_texts(status: RunStatus) -> list[str]:
    """The devices that audits have caught, and the latest rollback."""
    caught = [f"device {each.device} was {each.caught}" for each in status.devices if each.caught]
    texts = [join_names(caught, max_count=3)] if caught else []
    return texts + [printable(rollback) for rollback in status.rollbacks[-1:]]


def _devices_text(status: RunStatus) -> str:
    return f"{status.connected} of {len(status.devices)} devices connected"


def _expiring_text(status: RunStatus) -> str:
    """The certificates that expire soon, earliest first; empty if there are none."""
    soon = time.time() + EXPIRY_WARNING_S
    expiring = sorted((end, name) for name, end in status.certificates.items() if end < soon)
    dates = [f"{name} on {datetime.fromtimestamp(end, UTC):%Y-%m-%d}" for end, name in expiring]
    return f"certificates expire: {join_names(dates, max_count=3)}" if dates else ""
