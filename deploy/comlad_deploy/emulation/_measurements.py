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
        self._delays = link.down.delay_s, link.up.delay_s  # indexed by `is_up`, like `_sequences`
        self._sequences = [0, 0]
        self._transfers: list[_Transfer] = []  # the current download, and its upload if any
        self._totals = Counter[str]()

    def reset(self, now: float) -> None:
        """Forget everything before `now`, when the first model may already be on its way."""
        self._totals.clear()
        self._transfers = [_Transfer(now, busy_until=now)] if len(self._transfers) == 1 else []

    def sent(self, is_up: bool, time: float, headers: bytes) -> None:
        if len(headers) < _HEADERS.size:
            return
        size, protocol, sequence, flags = _HEADERS.unpack_from(headers)
        if protocol == _TCP and flags & _SYN:
            self._sequences[is_up] = sequence
        is_new = 0 < (sequence - self._sequences[is_up]) % 2**32 < 2**31
        if protocol == _TCP and size >= _MIN_DATA_PACKET and is_new:
            self._sequences[is_up] = sequence
            if not is_up and len(self._transfers) == 2:
                self._totals.update(self._current())
                self._transfers = []
            if len(self._transfers) == is_up:
                self._transfers.append(_Transfer(time))

    def delivered(self, is_up: bool, sent: float, due: float, now: float, size: int) -> None:
        if size >= _MIN_DATA_PACKET and len(self._transfers) == is_up + 1:
            transfer = self._transfers[-1]
            left = due - self._delays[is_up]
            transfer.busy_s += max(0.0, left - max(sent, transfer.busy_until))
            transfer.end = now
            transfer.busy_until = max(left, transfer.busy_until)

    def means(self) -> dict[str, float]:
        """The mean seconds of each part of an exchange; empty if none is complete."""
        totals = self._totals.copy()
        totals.update(self._current())
        count = totals.pop("exchanges", 0)
        return {part: seconds / count for part, seconds in totals.items()}

    def _current(self) -> dict[str, float]:
        if len(self._transfers) < 2 or not all(each.end for each in self._transfers):
            return {}
        (down, up), latency = self._transfers, sum(self._delays)
        idle = sum(each.end - each.start - each.busy_s for each in self._transfers)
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
    times = [(record.seconds, record.phases.get("close", 0.0)) for record in records]
    total_s, server_s = (sum(each[column] for each in times) for column in (0, 1))
    sent = min(layers["message"] for layers in summary["bytes"].values())
    is_timed = sent >= _MIN_MESSAGE_BYTES * summary["accepted"]
    links = [
        {"devices": write_ids(ids), "up": asdict(up), "down": asdict(down)}
        | ({"seconds": seconds} if seconds and is_timed else {})
        for ids, up, down, seconds in zip(
            processes, measured.up, measured.down, measured.seconds, strict=True
        )
    ]
    late_s = measured.late_s
    overruns = measured.overruns
    network: dict[str, Any] = {"links": links, "late_seconds": late_s, "overruns": overruns}
    added_s = late_s  # an upper bound on the time that the relay added to the rounds
    if times and is_timed and any(measured.seconds):
        slowest = dict(max(measured.seconds, key=lambda parts: sum(parts.values())))
        slowest["server"] = server_s / len(times)
        rest = total_s / len(times) - sum(slowest.values())
        network["round_seconds"] = slowest | {"other": max(0.0, rest)}
        # A late packet costs nothing while its link stays busy.
        added_s = min(added_s, len(times) * (slowest["stalls"] + max(0.0, rest)))
    problems = []
    if times and added_s > _MAX_LATE_SHARE * total_s:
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
