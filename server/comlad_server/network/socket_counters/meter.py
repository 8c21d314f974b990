"""Read the kernel's counters of one connection, and give its bytes to their purposes.

The kernel counts a connection, not its messages. Between two readings, the meter therefore notes
how many message bytes each purpose has. Usually there is one purpose, which gets all TCP bytes.
Otherwise each purpose gets its message bytes, and the overhead follows the number of TLS records.
"""

import math
from collections import Counter, deque
from collections.abc import Mapping, Sequence

from comlad.system.tcp import TcpCounter
from comlad_server.ledger.accounts import Direction, Layer, Purpose
from comlad_server.ledger.byte_count import ByteCount, OutgoingMessage
from comlad_server.network.socket_counters.interfaces import LinkCounter

# The most data in a TLS record, and in a packet with the usual MTU of 1,500 bytes.
_RECORD_BYTES = 2**14
_PACKET_BYTES = 1448

_Sizes = Mapping[Purpose, int]


class Meter:
    """Tracks how much of one connection's traffic has been counted so far.

    Args:
        tcp: The connection's counters.
        links: Adds the packet headers; None without --count-link.

    Attributes:
        devices: The ids of the devices that are charged; empty until one of them is admitted.
    """

    def __init__(self, tcp: TcpCounter, links: LinkCounter | None) -> None:
        self.tcp = tcp
        self.devices: tuple[int, ...] = ()
        self._links = links
        self._received = 0  # the kernel's totals at the last reading
        self._sent = 0
        self._message_bytes = (Counter[Purpose](), Counter[Purpose]())  # since then, by direction
        # Each message comes with the earliest position in the TCP stream at which it can end.
        self._unsent: deque[tuple[int, OutgoingMessage]] = deque()
        self._lost_bytes = 0  # reported since the last reading

    def note(self, direction: Direction, purpose: Purpose, size: int) -> None:
        """Note that the connection has carried `size` message bytes for a purpose."""
        self._message_bytes[direction][purpose] += size

    def hold(self, message: OutgoingMessage) -> None:
        """Keep a message that is about to be passed to gRPC until the kernel has sent it."""
        info = self.tcp.read()
        start = info.sent_once + info.unsent
        if self._unsent:
            previous_end, _ = self._unsent[-1]
            start = max(start, previous_end)
        self._unsent.append((start + message.size, message))

    def add_lost_bytes(self, count: int) -> None:
        """Add uplink bytes that never arrived to the next reading."""
        self._lost_bytes += count

    def read_into(self, byte_count: ByteCount, default: Purpose) -> None:
        """Count the traffic since the last reading.

        `default` is the purpose of the traffic if no message was noted.
        """
        info = self.tcp.read()
        while self._unsent and self._unsent[0][0] <= info.sent_once:
            _, message = self._unsent.popleft()
            message.add_to(byte_count)
            self.note(Direction.DOWN, message.purpose, message.size)

        lost = self._lost_bytes
        up = info.received - self._received + lost
        down = info.sent - self._sent
        self._lost_bytes = 0
        self._received = info.received
        self._sent = info.sent

        tcp_bytes = _divide((up, down), self._message_bytes, _RECORD_BYTES, default)
        self._add(byte_count, Layer.TCP, tcp_bytes)
        byte_count.add_retransmitted(lost)
        for sizes in self._message_bytes:
            sizes.clear()

        packets = None if self._links is None else self._links.count(self.tcp, lost)
        if packets is not None:
            totals = (packets.up_bytes, packets.down_bytes)
            self._add(byte_count, Layer.LINK, _divide(totals, tcp_bytes, _PACKET_BYTES, default))
            byte_count.add_packets(up=packets.up_packets, down=packets.down_packets)

    def _add(self, byte_count: ByteCount, layer: Layer, sizes: Sequence[_Sizes]) -> None:
        up, down = sizes
        for purpose in up:
            byte_count.add_measured(layer, self.devices, up[purpose], down[purpose], purpose)


def _divide(
    totals: tuple[int, int], contents: Sequence[_Sizes], unit_bytes: int, default: Purpose
) -> list[_Sizes]:
    """Divide the bytes of a layer among the purposes of its contents, without losing any.

    Args:
        totals: The measured bytes of each direction.
        contents: The bytes of the next inner layer, by direction and purpose.
        unit_bytes: The layer adds overhead for each piece of this size, in both directions.
        default: The purpose if there are no contents.
    """
    units: dict[Purpose, int] = {}
    for sizes in contents:
        for purpose, size in sizes.items():
            if size > 0:
                units[purpose] = units.get(purpose, 0) + math.ceil(size / unit_bytes)
    if len(units) <= 1:
        purpose = next(iter(units), default)
        return [{purpose: total} for total in totals]
    return [_divide_direction(*each, units) for each in zip(totals, contents, strict=True)]


def _divide_direction(total: int, contents: _Sizes, units: _Sizes) -> _Sizes:
    parts = {}
    rest = total
    # The size of an unrequested call is only an upper bound, so that purpose comes last.
    for purpose in Purpose:
        if purpose in units:
            parts[purpose] = min(max(contents.get(purpose, 0), 0), rest)
            rest -= parts[purpose]

    units_left = sum(units.values())
    for purpose, count in units.items():
        overhead = rest * count // units_left
        parts[purpose] += overhead
        rest -= overhead
        units_left -= count
    return parts
