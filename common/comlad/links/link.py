"""The link model: when does a transfer that starts at a given time end?

Times are seconds since the start of the first round. Sizes are bytes of IP packets, including their
headers. The emulator applies this model to each packet; a simulation applies it to whole messages.
"""

import math
import re
from bisect import bisect_left, bisect_right
from dataclasses import dataclass, field, replace
from pathlib import Path

from comlad.config.checks import invalid_value_error, read_file, require
from comlad.errors import ConfigError

PACKET_BYTES = 1500  # the MTU, and the bytes that each line of a trace file can deliver
_HEADER_BYTES = 52  # IPv4 and TCP with timestamps
_UNITS = {"kbit": 10**3, "mbit": 10**6, "gbit": 10**9}
_MAX_OUTAGES = 10**6  # a transfer that is interrupted this often is treated as never ending
_MAX_TIMESTAMP_DIGITS = 12


def packet_bytes(size: int) -> int:
    """The bytes of the IP packets that carry `size` bytes of a TCP stream."""
    packets = math.ceil(size / (PACKET_BYTES - _HEADER_BYTES))
    return size + _HEADER_BYTES * packets


@dataclass(frozen=True, slots=True)
class Rate:
    """A constant capacity; unlimited by default."""

    bytes_per_s: float = math.inf

    @classmethod
    def parse(cls, key: str, text: str) -> Rate:
        """Parse a rate such as "500kbit", "2.5mbit", "1gbit" or "unlimited". Units are decimal."""
        if text == "unlimited":
            return cls()
        if match := re.fullmatch(r"([0-9]{1,9}(?:\.[0-9]{1,9})?)(kbit|mbit|gbit)", text):
            number, unit = match.groups()
            bits_per_s = round(float(number) * _UNITS[unit])
            if _UNITS["kbit"] <= bits_per_s <= 100 * _UNITS["gbit"]:
                return cls(bits_per_s / 8)
        raise invalid_value_error(
            key, text, 'must be a rate from "1kbit" to "100gbit", or "unlimited"'
        )

    def between(self, start: float, end: float) -> float:
        """The bytes that can be sent between two times."""
        return (end - start) * self.bytes_per_s

    def finish(self, start: float, size: float) -> float:
        """The time at which a transfer of `size` bytes ends."""
        return start + size / self.bytes_per_s


@dataclass(frozen=True, slots=True)
class Trace:
    """A recorded capacity in the format of Mahimahi (Netravali et al., USENIX ATC 2015).

    Each line of a trace file is a delivery opportunity: a millisecond in which the link can deliver
    one packet of 1,500 bytes. Several lines may name the same millisecond. Unused capacity is lost,
    and the trace repeats after its last timestamp.
    """

    slots: tuple[int, ...] = field(repr=False)  # the sorted timestamps, modulo `period_ms`
    period_ms: int
    start_ms: int = 0  # the position in the trace at time 0

    @classmethod
    def read(cls, path: Path) -> Trace:
        """Read a trace file; raises ConfigError if it is missing or malformed."""
        times: list[int] = []
        lines = read_file(path).rstrip().splitlines() or [b""]
        for number, line in enumerate(lines, start=1):
            text = line.strip()
            is_time = text.isdigit() and len(text) <= _MAX_TIMESTAMP_DIGITS
            earliest = times[-1] if times else 0
            if number == len(lines):  # the last time is the period of the trace
                earliest = max(earliest, 1)
            if not is_time or int(text) < earliest:
                message = (
                    f"{path} is not a Mahimahi trace: line {number} must be a time of at least "
                    f"{earliest} whole milliseconds, but is {text[:20].decode(errors='replace')!r}"
                )
                raise ConfigError(message, code="unreadable")
            times.append(int(text))

        period_ms = times[-1]
        slots = sorted(time % period_ms for time in times)
        return cls(tuple(slots), period_ms)

    @property
    def bytes_per_s(self) -> float:
        """The mean rate."""
        return 1000 * PACKET_BYTES * len(self.slots) / self.period_ms

    def between(self, start: float, end: float) -> float:
        """The bytes that can be sent between two times."""
        return PACKET_BYTES * (self._packets_before(end) - self._packets_before(start))

    def finish(self, start: float, size: float) -> float:
        """The time at which a transfer of `size` bytes ends."""
        # Find the opportunity that carries the last byte. Without the margin of 1e-6 packets, a
        # rounding error could select the next opportunity, which may be seconds later.
        packets = self._packets_before(start) + size / PACKET_BYTES - 1e-6
        periods, position = divmod(packets, len(self.slots))
        slot_ms = self.slots[min(int(position), len(self.slots) - 1)]

        # The opportunities from `first` to `end` are spread evenly over this millisecond.
        first = bisect_left(self.slots, slot_ms)
        end = bisect_right(self.slots, slot_ms)
        fraction = (position - first) / (end - first)
        finish_ms = periods * self.period_ms + slot_ms + fraction - self.start_ms
        return max(start, finish_ms / 1000)

    def _packets_before(self, time: float) -> float:
        """The fractional number of delivery opportunities from position 0 until a time."""
        periods, offset_ms = divmod(1000 * time + self.start_ms, self.period_ms)

        # Interpolate within the current millisecond, so that several small packets can share one
        # opportunity.
        first = bisect_left(self.slots, int(offset_ms))
        end = bisect_right(self.slots, int(offset_ms))
        fraction = offset_ms % 1
        return periods * len(self.slots) + first + (end - first) * fraction


@dataclass(frozen=True, slots=True)
class Outage:
    """A link fails at `from_s` for `for_s` seconds, and again every `every_s` seconds if set.

    Args:
        from_s: The start, in seconds after the first round began.
        for_s: The duration in seconds.
        every_s: The interval in seconds at which the outage repeats (default: it happens once).
    """

    from_s: float
    for_s: float
    every_s: float | None = None

    def __post_init__(self) -> None:
        require(0 <= self.from_s < math.inf, "from_s", self.from_s, "must be at least 0 and finite")
        require(1e-3 <= self.for_s < math.inf, "for_s", self.for_s, "must be finite and ≥ 0.001")
        is_longer = self.every_s is None or self.for_s < self.every_s < math.inf
        require(is_longer, "every_s", self.every_s, "must be finite and greater than for_s")

    def next(self, time: float) -> tuple[float, float]:
        """The start and end of the first outage that ends after `time`; infinite if none does."""
        start = self.from_s
        if self.every_s is not None and time > start:
            repetitions = (time - start) // self.every_s
            start += repetitions * self.every_s
        if start + self.for_s <= time + 1e-9:  # the margin absorbs rounding errors
            start += self.every_s or math.inf
        return start, start + self.for_s


@dataclass(frozen=True, slots=True)
class Channel:
    """One direction of a link: a queue, a capacity, random loss and a propagation delay."""

    capacity: Rate | Trace = Rate()
    delay_s: float = 0.0
    loss: float = 0.0  # the probability that a packet is lost
    outages: tuple[Outage, ...] = ()
    queue_bytes: float = math.inf  # the size of the drop-tail queue in front of the link

    def departure(self, start: float, size: float) -> float:
        """The time at which the link has sent `size` bytes and is idle again; infinite if never.

        Use `packet_bytes` for the size of a message. The result is a lower bound for TCP, because
        it ignores loss, slow start and the retransmission timeout after an outage.
        """
        if not self.outages:
            return self.capacity.finish(start, size)

        for _ in range(_MAX_OUTAGES):
            outage_start, outage_end = min(outage.next(start) for outage in self.outages)
            if start < outage_start:
                end = self.capacity.finish(start, size)
                if end <= outage_start:
                    return end
                size -= self.capacity.between(start, outage_start)
            start = outage_end
        return math.inf

    def carried(self, start: float, end: float) -> float:
        """The bytes that the link can send between two times."""
        size = 0.0
        while start < end:
            upcoming = [outage.next(start) for outage in self.outages]
            outage_start, outage_end = min(upcoming, default=(end, end))
            works_until = min(max(outage_start, start), end)
            size += self.capacity.between(start, works_until)
            start = outage_end
        return size

    def starting_at(self, fraction: float) -> Channel:
        """Return a copy whose trace starts at this fraction of its period, if it has a trace."""
        if not isinstance(self.capacity, Trace):
            return self
        start_ms = int(fraction * self.capacity.period_ms)
        return replace(self, capacity=replace(self.capacity, start_ms=start_ms))

    def is_down(self, time: float) -> bool:
        """Return True if an outage is in progress at this time."""
        upcoming = (outage.next(time) for outage in self.outages)
        return any(start <= time for start, _ in upcoming)


@dataclass(frozen=True, slots=True)
class Link:
    """Both directions of a link. `up` always leads to the server, and `down` to a device."""

    up: Channel = Channel()
    down: Channel = Channel()
