"""The measurements of the relay: packet counts, the parts of a round, and its own accuracy."""

import struct
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

from comlad.config import write_ids
from comlad.network import Link

if TYPE_CHECKING:  # the relay starts faster without numpy
    from comlad.runs import RoundRecord

# The length and protocol of an IPv4 packet, and the sequence number and flags of its TCP segment.
_HEADERS = struct.Struct("!2xH5xB14xI5xB")
_TCP = 6
_SYN = 0x02
_SEQUENCE_NUMBERS = 2**32  # TCP sequence numbers wrap around
# Smaller packets are acknowledgements, or HTTP/2 pings and window updates.
_MIN_DATA_PACKET = 180
_MIN_MESSAGE_BYTES = 256
_MAX_LATE_SHARE = 0.05  # a run is flagged if the relay may have caused more of its time


@dataclass(slots=True)
class Counters:
    """The traffic in one direction of a link. Bytes are those of IP packets, without Ethernet."""

    sent_packets: int = 0
    sent_bytes: int = 0
    delivered_packets: int = 0
    delivered_bytes: int = 0
    dropped_packets: int = 0  # by loss, an outage or a full queue


@dataclass(frozen=True, slots=True)
class Measurements:
    """The state of an emulated network. The lists have one entry per link."""

    up: Sequence[Counters]
    down: Sequence[Counters]
    seconds: Sequence[Mapping[str, float]]  # the results of `ExchangeTimer.means`
    late_s: float  # the time during which at least one packet was overdue
    overruns: int  # the packets that were lost only because the relay was too slow


@dataclass(slots=True)
class _Transfer:
    start: float
    end: float = 0.0
    busy_s: float = 0.0  # the time during which a packet was queued or being transmitted
    busy_until: float = 0.0


class ExchangeTimer:
    """Times the exchanges on a link: a download, followed by a pause and an upload.

    It only reads packet headers, so it also works with TLS. A transfer starts when new data is sent
    in the opposite direction of the previous transfer.
    """

    def __init__(self, link: Link) -> None:
        # Both are keyed by `is_up`.
        self._delays_s = {False: link.down.delay_s, True: link.up.delay_s}
        self._sequences = {False: 0, True: 0}  # of the newest data packet
        self._download: _Transfer | None = None
        self._upload: _Transfer | None = None  # the answer to that download
        self._totals: Counter[str] = Counter()

    def reset(self, now: float) -> None:
        """Forget everything before `now`, when the first model may already be on its way."""
        self._totals.clear()
        if self._download is not None and self._upload is None:
            self._download = _Transfer(now, busy_until=now)
        else:
            self._download = None
        self._upload = None

    def sent(self, is_up: bool, time: float, headers: bytes) -> None:
        """Observe a packet that enters the link; `headers` starts at its IP header."""
        if len(headers) < _HEADERS.size:
            return
        size, protocol, sequence, flags = _HEADERS.unpack_from(headers)
        if protocol != _TCP:
            return

        if flags & _SYN:
            self._sequences[is_up] = sequence
        advance = (sequence - self._sequences[is_up]) % _SEQUENCE_NUMBERS
        is_new = 0 < advance < _SEQUENCE_NUMBERS // 2  # otherwise it is a retransmission
        if size < _MIN_DATA_PACKET or not is_new:
            return
        self._sequences[is_up] = sequence

        if is_up:
            if self._download is not None and self._upload is None:
                self._upload = _Transfer(time)
        elif self._download is None or self._upload is not None:  # the next exchange starts
            self._totals.update(self._current())
            self._download = _Transfer(time)
            self._upload = None

    def delivered(self, is_up: bool, sent: float, due: float, now: float, size: int) -> None:
        """Observe a packet of `size` bytes that was due to leave the link at `due`."""
        if size < _MIN_DATA_PACKET:
            return
        if not is_up and self._upload is not None:  # the download is over
            return
        transfer = self._upload if is_up else self._download
        if transfer is None:
            return

        departure = due - self._delays_s[is_up]
        transfer.busy_s += max(0.0, departure - max(sent, transfer.busy_until))
        transfer.end = now
        transfer.busy_until = max(departure, transfer.busy_until)

    def means(self) -> dict[str, float]:
        """The mean seconds of each part of an exchange; empty if none is complete."""
        totals = self._totals.copy()
        totals.update(self._current())
        count = totals.pop("exchanges", 0)
        return {part: seconds / count for part, seconds in totals.items()}

    def _current(self) -> dict[str, float]:
        """The parts of the current exchange in seconds; empty until both transfers have arrived."""
        down = self._download
        up = self._upload
        if down is None or up is None or not down.end or not up.end:
            return {}

        latency = sum(self._delays_s.values())
        idle = sum(transfer.end - transfer.start - transfer.busy_s for transfer in (down, up))
        return {
            "exchanges": 1,
            "download": down.busy_s,
            "computation": max(0.0, up.start - down.end),
            "upload": up.busy_s,
            "latency": latency,
            "stalls": max(0.0, idle - latency),
        }


def summarize(
    measured: Measurements,
    processes: Sequence[Sequence[int]],
    summary: Mapping[str, Any],
    records: Iterable["RoundRecord"],
) -> dict[str, Any]:
    """The entries that an emulated run adds to its summary.json: "network", and any warnings.

    `records` are the rounds that were measured, which excludes those before a resume.
    """
    round_seconds = []
    close_seconds = []
    for record in records:
        round_seconds.append(record.seconds)
        close_seconds.append(record.phases.get("close", 0.0))
    rounds = len(round_seconds)
    total_s = sum(round_seconds)

    # Small messages cannot be told apart from acknowledgements.
    message_bytes = min(layers["message"] for layers in summary["bytes"].values())
    is_timed = message_bytes >= _MIN_MESSAGE_BYTES * summary["accepted"]
    links = _link_entries(measured, processes, is_timed=is_timed)
    late_s = measured.late_s
    overruns = measured.overruns
    network: dict[str, Any] = {"links": links, "late_seconds": late_s, "overruns": overruns}

    added_s = late_s  # an upper bound on the time that the relay added to the rounds
    if rounds and is_timed and any(measured.seconds):
        slowest = dict(max(measured.seconds, key=lambda parts: sum(parts.values())))
        slowest["server"] = sum(close_seconds) / rounds
        other_s = max(0.0, total_s / rounds - sum(slowest.values()))
        network["round_seconds"] = slowest | {"other": other_s}
        # A late packet costs nothing while its link stays busy.
        added_s = min(added_s, rounds * (slowest["stalls"] + other_s))

    problems = []
    if rounds and added_s > _MAX_LATE_SHARE * total_s:
        problems.append(f"delivered packets late for {late_s:.2g} s")
    if overruns:
        problems.append(f"lost {overruns:,} packets")
    network["is_distorted"] = bool(problems)
    if not problems:
        return {"network": network}
    warning = (
        f"the link emulator could not keep up and {' and '.join(problems)}, so the measured times "
        "may be too long; use an idle machine, lower rates or fewer devices"
    )
    return {"network": network, "warnings": [*summary.get("warnings", ()), warning]}


def _link_entries(
    measured: Measurements, processes: Sequence[Sequence[int]], *, is_timed: bool
) -> list[dict[str, Any]]:
    entries = []
    by_link = zip(processes, measured.up, measured.down, measured.seconds, strict=True)
    for ids, up, down, seconds in by_link:
        entry: dict[str, Any] = {"devices": write_ids(ids), "up": asdict(up), "down": asdict(down)}
        if seconds and is_timed:
            entry["seconds"] = seconds
        entries.append(entry)
    return entries
