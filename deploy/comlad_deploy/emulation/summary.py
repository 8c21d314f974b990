"""Add the relay's measurements to the summary of a run.

The package does not import this module, so that the relay need not load the server's records.
"""

from collections.abc import Iterable, Sequence
from dataclasses import asdict

from msgspec import structs

from comlad.config.arguments import format_ids
from comlad.errors import Notice
from comlad_deploy.emulation.measurements import Measurements
from comlad_server.records.round_record import RoundRecord
from comlad_server.records.summary import EmulatedLink, EmulatedNetwork, Summary

# The parts of a round are reported only if the mean message has at least this size.
_MIN_MESSAGE_BYTES = 256
# A run is marked as distorted if the relay's lag may have caused more than this fraction of its
# time.
_MAX_ADDED_TIME_FRACTION = 0.05


def summarize(
    measured: Measurements,
    processes: Sequence[Sequence[int]],
    summary: Summary,
    records: Iterable[RoundRecord],
) -> Summary:
    """Return the summary with `network`, and with a warning if the relay could not keep up.

    Args:
        measured: The result of `Emulator.measure` at the end of the run.
        processes: The device IDs of each process, in the order of the links.
        summary: The summary that the server wrote.
        records: The rounds that ran on these links. Rounds before a resume must be left out.

    Warns:
        emulator-overloaded: The link emulator could not keep up, so the measured times may be too
            long.
            Fix: Use an idle machine, lower rates or fewer devices.
    """
    round_seconds = []
    close_seconds = []
    for record in records:
        round_seconds.append(record.seconds)
        close_seconds.append(record.phases.get("close", 0.0))
    rounds = len(round_seconds)
    total_s = sum(round_seconds)

    # Small messages cannot be told apart from acknowledgements.
    message_bytes = min(layers["message"] for layers in summary.bytes.values())
    has_reliable_timings = message_bytes >= _MIN_MESSAGE_BYTES * summary.accepted
    links = _link_entries(measured, processes, is_timed=has_reliable_timings)
    late_s = measured.late_s
    overruns = measured.overruns
    round_parts = {}

    added_s = late_s  # an upper bound on the time that the relay added to the rounds
    if rounds and has_reliable_timings and any(measured.seconds):
        slowest = dict(max(measured.seconds, key=lambda parts: sum(parts.values())))
        slowest["server"] = sum(close_seconds) / rounds
        other_s = max(0.0, total_s / rounds - sum(slowest.values()))
        round_parts = slowest | {"other": other_s}
        # A late packet costs nothing while its link stays busy.
        added_s = min(added_s, rounds * (slowest["stalls"] + other_s))

    is_late = rounds > 0 and added_s > _MAX_ADDED_TIME_FRACTION * total_s

    network = EmulatedNetwork(
        links=links,
        late_seconds=late_s,
        overruns=overruns,
        round_seconds=round_parts,
        is_distorted=is_late or overruns > 0,
    )
    if not network.is_distorted:
        return structs.replace(summary, network=network)
    warning = Notice(
        "emulator-overloaded",
        f"the link emulator could not keep up (late for {late_s:.2g} s; lost packets: "
        f"{overruns:,}), so the measured times may be too long; use an idle machine, lower rates "
        "or fewer devices",
    )
    return structs.replace(summary.with_warnings([warning]), network=network)


def _link_entries(
    measured: Measurements, processes: Sequence[Sequence[int]], *, is_timed: bool
) -> list[EmulatedLink]:
    entries = []
    by_link = zip(processes, measured.up, measured.down, measured.seconds, strict=True)
    for ids, up, down, seconds in by_link:
        parts = dict(seconds) if is_timed else {}
        entry = EmulatedLink(format_ids(ids), up=asdict(up), down=asdict(down), seconds=parts)
        entries.append(entry)
    return entries
