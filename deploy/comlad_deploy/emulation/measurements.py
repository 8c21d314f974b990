"""The relay's measurements: packet counts, the duration of each part of a round, and its lag."""

import struct
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from comlad.links.link import Link

# The length and protocol of an IPv4 packet, and the sequence number and flags of its TCP segment.
_HEADERS = struct.Struct("!2xH5xB14xI5xB")
_TCP = 6
_SYN = 0x02
_SEQUENCE_NUMBERS = 2**32  # TCP sequence numbers wrap around
# Smaller packets are acknowledgements, or HTTP/2 pings and window updates.
_MIN_DATA_PACKET_BYTES = 180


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
    """One download or upload. The times are in seconds, from `time.monotonic`."""

    start: float
    end: float = 0.0  # the time of the latest delivery; 0 until the first packet arrives
    busy_s: float = 0.0  # the time during which a packet was queued or being transmitted
    busy_until: float = 0.0


class ExchangeTimer:
    """Times the exchanges on a link. An exchange is a download, a pause and an upload.

    It only reads packet headers, so it also works with TLS. A transfer starts when new data is sent
    in the opposite direction of the previous transfer.
    """

    def __init__(self, link: Link) -> None:
        # Both dicts are keyed by `is_up`. The second holds the TCP sequence number of the newest
        # data packet in each direction.
        self._delays_s = {False: link.down.delay_s, True: link.up.delay_s}
        self._sequences = {False: 0, True: 0}
        self._download: _Transfer | None = None
        self._upload: _Transfer | None = None  # the answer to that download
        self._totals: Counter[str] = Counter()

    def reset(self, now: float) -> None:
        """Discard the earlier measurements. A download that is in progress restarts at `now`."""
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
        if size < _MIN_DATA_PACKET_BYTES or not is_new:
            return
        self._sequences[is_up] = sequence

        if is_up:
            if self._download is not None and self._upload is None:
                self._upload = _Transfer(time)
        elif self._download is None or self._upload is not None:  # the next exchange starts
            self._totals.update(self._current_parts())
            self._download = _Transfer(time)
            self._upload = None

    def delivered(self, is_up: bool, sent: float, due: float, now: float, size: int) -> None:
        """Observe a packet that leaves the link.

        Args:
            is_up: Whether the packet travels from the device to the server.
            sent: The time at which the packet entered the link.
            due: The time at which the link model scheduled its delivery.
            now: The time at which it was actually delivered.
            size: The size of the IP packet in bytes.
        """
        if size < _MIN_DATA_PACKET_BYTES:
            return
        if not is_up and self._upload is not None:  # the download is over
            return
        transfer = self._upload if is_up else self._download
        if transfer is None:
            return

        departure = due - self._delays_s[is_up]

        # The link was busy with this packet from when it was sent until it left the queue. Count
        # only the part of that interval that earlier packets have not covered.
        transfer.busy_s += max(0.0, departure - max(sent, transfer.busy_until))
        transfer.end = now
        transfer.busy_until = max(departure, transfer.busy_until)

    def means(self) -> dict[str, float]:
        """Return the mean seconds of each part of an exchange, or {} if no exchange is complete."""
        totals = self._totals.copy()
        totals.update(self._current_parts())
        count = totals.pop("exchanges", 0)
        return {part: seconds / count for part, seconds in totals.items()}

    def _current_parts(self) -> dict[str, float]:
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
