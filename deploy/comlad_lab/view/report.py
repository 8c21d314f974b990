"""`comlad report`: summarize a finished run, and optionally replay it."""

import json
import time
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict
from functools import partial
from io import StringIO
from pathlib import Path
from typing import Any

from rich.console import Console

from comlad.config import require
from comlad.errors import ComladError, ConfigError
from comlad.files import write_file
from comlad.runs import RoundRecord, RunReader, RunStatus, device_table, printable, reading
from comlad_lab.replay import replay_run
from comlad_lab.tables import Table
from comlad_lab.text import describe_faults, describe_outcome, devices_in_a_round
from comlad_server.dashboard import write_dashboard

_POLL_S = 0.2
_MAX_DEVICES = 100
_SECRET = "not possible: the privacy noise is secret"
# The reasons kept in report.json and report.txt. An attacker can cause any number of them.
_MAX_REASONS = 50
_PRINTED_REASONS = 12

Reason = dict[str, Any]  # an entry of "reasons" in report.json


def report(
    directory: Path, out: Path | None, *, wait: float, replay: bool, data: str | None, as_json: bool
) -> None:
    """Write report.txt, report.json and dashboard.html; raise ComladError if a replay differs."""
    require(wait >= 0, "--wait", wait, "must be at least 0")
    end = time.monotonic() + wait
    while not (directory / "summary.json").exists() and time.monotonic() < end:
        time.sleep(_POLL_S)
    if not (directory / "rounds.jsonl").exists():
        message = f"{directory} is not a run directory: it has no rounds.jsonl"
        raise ConfigError(message, code="unreadable")
    run = RunReader(directory)
    out = out or directory
    reasons = _count_reasons(run.read())
    summary = run.ended()
    status = run.status()
    is_secret = run.experiment.get("privacy", {}).get("mode") == "protected"
    replayed = replay_run(run, data) if replay and not is_secret else None
    outcome = _SECRET if replayed is None else str(replayed)
    with reading(directory / "summary.json"):
        text = _text(summary, status, reasons, outcome if replay else None)
    write_file(out / "report.txt", text)
    dashboard = write_dashboard(directory, out=out)
    contents = {"name": status.name, "directory": str(directory), **summary}
    contents |= {"by_device": status.to_json()["devices"], "reasons": reasons}
    if replay:
        contents["replay"] = asdict(replayed) if replayed else {"equal": None, "reason": _SECRET}
    encoded = json.dumps(contents | {"dashboard": str(dashboard)}, indent=2)
    write_file(out / "report.json", encoded + "\n")
    print(encoded if as_json else f"{text}\ndashboard: {dashboard}")
    if replayed is not None and not replayed.equal:
        message = f"the replay of {directory} produced a different model"
        raise ComladError(message, code="mismatch")


def _count_reasons(records: Iterable[RoundRecord]) -> list[Reason]:
    rounds = defaultdict[tuple[int, str, str], list[int]](list)
    for record in records:
        for device, reason in record.participation.rejected.items():
            rounds[device, "rejected", reason].append(record.round)
        for device, reason in record.stray:
            rounds[device, "stray", reason].append(record.round)
    frequent = sorted(rounds.items(), key=lambda each: -len(each[1]))[:_MAX_REASONS]
    return [
        {"device": i, "kind": kind, "reason": reason, "times": len(at), "rounds": (at[0], at[-1])}
        for (i, kind, reason), at in frequent
    ]


def _text(
    summary: Mapping[str, Any], status: RunStatus, reasons: Sequence[Reason], replay: str | None
) -> str:
    stream = StringIO()
    console = Console(file=stream, width=100, highlight=False, no_color=True, markup=False)
    show = partial(print, sep="\n", file=stream)
    show(describe_outcome(summary), f"  model     sha256 {summary['model_sha256']}")
    show("" if replay is None else f"  replay    {replay}\n")
    _bytes_table(summary).print(console)
    byzantine = summary.get("configured_byzantine", ())
    table = partial(device_table, status, limit=_MAX_DEVICES, marked=byzantine)
    show("", *(lines := table(["replies", "layers"])))
    if any(line.startswith("shared") for line in lines):
        show("shared: bytes sent once for all devices of a process, such as the model")
    if byzantine:
        show("* configured as Byzantine")
    if "staleness" in summary:
        show("", *table(["staleness", "mean_staleness"]))
    if any(device.claimed for device in status.devices):
        show("", "claimed by the devices, not verified:", *table(["claimed"])[1:])
    if any("metrics" in device.claimed for device in status.devices):
        show("", "latest metrics of the devices, not verified:", *table(["reported"])[1:])
    show("", f"faults: {describe_faults(summary['faults'])}")
    if reasons:
        _reasons_table(reasons[:_PRINTED_REASONS]).print(console)
    return "\n".join(line.rstrip() for line in stream.getvalue().splitlines()) + "\n"


def _bytes_table(summary: Mapping[str, Any]) -> Table:
    """The traffic of all devices by layer and direction: in total, and per round and device."""
    divisor = summary["rounds"] * devices_in_a_round(summary)
    setup = summary.get("setup", {})
    unfinished = summary.get("unfinished", {}).get("bytes", {})
    rows = []
    for layer in summary["bytes"]["up"]:
        row = [layer]
        for direction in ("up", "down"):
            count = summary["bytes"][direction][layer]
            recorded = count - unfinished.get(direction, {}).get(layer, 0)
            row += [f"{count:,}", f"{recorded / divisor:,.0f}" if divisor else "–"]
        for direction in ("up", "down"):
            before = setup.get(direction, {}).get(layer)
            row.append("–" if before is None else f"{before:,}")
        rows.append(row)
    headings = ["\nlayer", "up:\ntotal", "per round\nand device"]
    headings += ["down:\ntotal", "per round\nand device", "setup:\nup", "\ndown"]
    return Table(headings, rows)


def _reasons_table(reasons: Iterable[Reason]) -> Table:
    rows = []
    for each in reasons:
        first, last = each["rounds"]
        text = f"{each['kind']}: {printable(each['reason'])}"
        rounds = f"{first}" if first == last else f"{first}–{last}"
        rows.append([text, str(each["device"]), str(each["times"]), rounds])
    return Table(["reason", "device", "times", "rounds"], rows)
