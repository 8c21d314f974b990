"""Count the link layer's bytes: all packets, at the size at which they cross a wire.

A network interface counts too few bytes in two cases:

- With segmentation offload, a virtual interface counts up to 64 kB as one packet with one header.
- It never sees the uplink packets that were lost on their way.

The TCP connections supply the missing bytes. Their kernel counters are in MTU-sized segments, and
the devices report their retransmissions. The result is the larger of two counts:

- The interface's bytes, plus a header for each segment that exceeds its packet count.
- The connections' TCP bytes, plus a header for each segment, plus the options with which devices
  acknowledge packets selectively (SACK) after a loss on the downlink, plus the packets that belong
  to no counted connection. For example, a device answers each packet of a broken connection with a
  reset.

Neither count depends on the offload settings. Both are totals since the start, so a packet counts
once even if an interface and a connection report it in different rounds.
Lost acknowledgments remain uncounted, as do some headers of lost packets, and of short uploads to a
virtual machine.
"""

import logging
import math
import socket
import sys
from collections.abc import Collection, Iterator
from contextlib import suppress
from weakref import WeakKeyDictionary

from comlad.errors import ConfigError, Notice, log_notice
from comlad.system.tcp import TcpCounter, normalize_address
from comlad.wire import Traffic
from comlad_server.connections._stream import Stream

logger = logging.getLogger(__name__)

_NO_TRAFFIC = Traffic(0, 0, 0, 0)
# The kernel's segment counters wrap around at this value.
_SEGMENT_MODULUS = 2**32

# The sizes of packet headers, in bytes.
_ETHERNET_HEADER = 14
_IPV4_HEADER = 20
_IPV6_HEADER = 40
_TCP_HEADER = 20
_TIMESTAMP_OPTION = 12
_MAX_SACK_OPTION = 28


class LinkCounter:
    """Counts the traffic of the interfaces that carry streams, starting at construction.

    An interface counts all of its traffic; --count-link asserts that nothing else uses it.
    """

    def __init__(self) -> None:
        if sys.platform != "linux":
            raise ConfigError("--count-link requires Linux", key="--count-link", code="unavailable")
        self._is_available = True
        try:
            self._initial_counters = _read_counters()
        except OSError as error:
            notice = Notice(
                "link-counters-unreadable",
                f"ignoring --count-link, because the counters are unreadable: {error}",
            )
            log_notice(logger, notice)
            self._is_available = False
            self._initial_counters = {}
        self._interfaces: dict[str, _Interface] = {}  # by name
        self._connections: WeakKeyDictionary[TcpCounter, _Connection] = WeakKeyDictionary()

    def add(self, stream: Stream) -> None:
        """Find a stream's interface; it has none if the peer is local or the address is unknown."""
        if not stream.tcp or not self._is_available:
            return
        name = _find_interface(*stream.tcp.addresses)
        if not name:
            return

        stream.interface = name
        if name not in self._interfaces:
            counters = self._initial_counters.get(name, _NO_TRAFFIC)
            self._interfaces[name] = _Interface(stream.devices, counters, _is_ethernet(name))
        interface = self._interfaces[name]
        # Keep devices whose stream has ended: their packets may still be in flight.
        if not set(stream.devices).issubset(interface.devices):
            interface.devices = tuple(sorted({*interface.devices, *stream.devices}))

        if stream.tcp not in self._connections:
            header_bytes = _header_bytes(stream.tcp, is_ethernet=interface.is_ethernet)
            self._connections[stream.tcp] = _Connection(interface, header_bytes)

    def update(self, tcp: TcpCounter, retransmitted: int) -> None:
        """Read a connection's counters for the next `count`.

        Args:
            tcp: The connection. It is ignored unless its stream has an interface.
            retransmitted: The bytes that the device has reported since the last call.
        """
        if connection := self._connections.get(tcp):
            connection.update(tcp, retransmitted)

    def count(
        self, streams: Collection[Stream], others: Collection[Stream]
    ) -> Iterator[tuple[tuple[int, ...], Traffic | None]]:
        """Yield the devices behind each interface and its new traffic (None if unknown).

        An interface that also carries one of the `others` is left for a later call, so that its
        count stays comparable with the TCP counts of `streams`.
        """
        for stream in streams:
            if stream.interface is None:
                yield stream.devices, None

        names = {stream.interface for stream in streams if stream.interface}
        names -= {stream.interface for stream in others}
        counters: dict[str, Traffic] = {}
        if names:
            with suppress(OSError):
                counters = _read_counters()
        for name in sorted(names):
            interface = self._interfaces[name]
            if name in counters:
                yield interface.devices, interface.count(counters[name])
            else:  # the interface was removed, or cannot be read
                yield interface.devices, None


class _Flow:
    """The traffic of one interface in one direction."""

    def __init__(self) -> None:
        # The totals of the connections.
        self.lost_bytes = 0  # the part of the TCP bytes that the devices have reported
        self.max_sack_bytes = 0
        self.lost_segments = 0  # the part of the segments that never reached the interface
        self._tcp_bytes = 0
        self._segments = 0
        self._header_bytes = 0
        # The totals of the interface.
        self._interface_bytes = 0
        self._interface_packets = 0
        # The totals that `count` has returned.
        self._counted_bytes = 0
        self._counted_packets = 0

    def add_segments(self, segments: int, tcp_bytes: int, header_bytes: int) -> None:
        """Add a connection's new traffic; `header_bytes` is the size of each segment's headers."""
        self._tcp_bytes += tcp_bytes
        self._segments += segments
        self._header_bytes += segments * header_bytes

    def count(self, interface_bytes: int, interface_packets: int) -> tuple[int, int]:
        """Add the interface's new traffic, and return the new bytes and packets on the wire."""
        self._interface_bytes += interface_bytes
        self._interface_packets += interface_packets

        mean_header = self._header_bytes / max(1, self._segments)
        missing_packets = max(0, self._segments - self._interface_packets)
        from_interface = self._interface_bytes + round(mean_header * missing_packets)

        # Only the interface counts SACK options and the packets of no connection. Its surplus also
        # contains duplicate packets, which the connections have already counted.
        known_packets = min(self._interface_packets, self._segments - self.lost_segments)
        other_packets = self._interface_packets - known_packets
        expected = self._tcp_bytes - self.lost_bytes + round(mean_header * known_packets)
        surplus = max(0, self._interface_bytes - expected)
        max_surplus = self.max_sack_bytes + round(mean_header * other_packets)
        from_connections = self._tcp_bytes + self._header_bytes + min(surplus, max_surplus)

        new_bytes = max(0, max(from_interface, from_connections) - self._counted_bytes)
        new_packets = max(0, self._segments + other_packets - self._counted_packets)
        self._counted_bytes += new_bytes
        self._counted_packets += new_packets
        return new_bytes, new_packets


class _Interface:
    """A network interface, and the devices behind it."""

    def __init__(self, devices: tuple[int, ...], counters: Traffic, is_ethernet: bool) -> None:
        self.devices = devices
        self.is_ethernet = is_ethernet
        self.up = _Flow()
        self.down = _Flow()
        self._last_counters = counters

    def count(self, counters: Traffic) -> Traffic | None:
        """Return the traffic since the last call, given the interface's current counters."""
        pairs = zip(self._last_counters, counters, strict=True)
        increase = Traffic(*(new - old for old, new in pairs))
        self._last_counters = counters
        if min(increase) < 0:  # the interface was replaced, so its last traffic is unknown
            return None

        up_bytes, up_packets = self.up.count(increase.up_bytes, increase.up_packets)
        down_bytes, down_packets = self.down.count(increase.down_bytes, increase.down_packets)
        return Traffic(up_bytes, down_bytes, up_packets, down_packets)


class _Connection:
    """Adds the segments of one TCP connection to its interface."""

    def __init__(self, interface: _Interface, header_bytes: int) -> None:
        self._interface = interface
        self._header_bytes = header_bytes
        self._retransmitted = 0
        # The kernel's counters, without the wraparound.
        self._segments_sent = 0
        self._segments_received = 0
        self._data_segments_received = 0
        self._lost_segments = 0  # on the uplink
        self._downlink_losses = 0  # in segments
        self._added = _NO_TRAFFIC  # the TCP bytes and segments that the interface already has

    def update(self, tcp: TcpCounter, retransmitted: int) -> None:
        info = tcp.read()
        self._retransmitted += retransmitted
        self._interface.up.lost_bytes += retransmitted
        self._segments_sent = _unwrap(info.segments_sent, self._segments_sent)
        self._segments_received = _unwrap(info.segments_received, self._segments_received)
        self._data_segments_received = _unwrap(
            info.data_segments_received, self._data_segments_received
        )

        # The kernel does not count lost segments. It also counts a large packet from a virtual
        # machine's host as one segment. The data then needs more segments than were counted.
        up_bytes = info.received + self._retransmitted
        required_segments = math.ceil(up_bytes / max(1, info.max_segment_size))
        unseen_segments = max(0, required_segments - self._data_segments_received)
        total = Traffic(
            up_bytes=up_bytes,
            down_bytes=info.sent,
            up_packets=max(self._added.up_packets, self._segments_received + unseen_segments),
            down_packets=self._segments_sent,
        )

        new = Traffic(*(now - before for before, now in zip(self._added, total, strict=True)))
        self._added = total
        self._interface.up.add_segments(new.up_packets, new.up_bytes, self._header_bytes)
        self._interface.down.add_segments(new.down_packets, new.down_bytes, self._header_bytes)

        # The other unseen segments have arrived, but the kernel has merged them.
        retransmitted_segments = math.ceil(self._retransmitted / max(1, info.max_segment_size))
        lost_segments = min(unseen_segments, retransmitted_segments)
        self._interface.up.lost_segments += lost_segments - self._lost_segments
        self._lost_segments = lost_segments

        downlink_losses = info.segments_retransmitted - info.segments_duplicated
        if downlink_losses > self._downlink_losses:
            self._interface.up.max_sack_bytes += _MAX_SACK_OPTION * new.up_packets
        self._downlink_losses = downlink_losses


def _unwrap(counter: int, previous_total: int) -> int:
    """The total of a segment counter that has wrapped at most once since `previous_total`."""
    return previous_total + (counter - previous_total) % _SEGMENT_MODULUS


def _header_bytes(tcp: TcpCounter, *, is_ethernet: bool) -> int:
    """The size of the headers that every packet of a connection has."""
    local_address, _ = tcp.addresses
    size = _TCP_HEADER
    size += _IPV6_HEADER if ":" in local_address else _IPV4_HEADER
    if tcp.read().has_timestamps:
        size += _TIMESTAMP_OPTION
    if is_ethernet:
        size += _ETHERNET_HEADER
    return size


def _is_ethernet(name: str) -> bool:
    """Whether an interface has a six-byte MAC address. A tunnel such as WireGuard has none."""
    import psutil

    with suppress(OSError):
        for entry in psutil.net_if_addrs().get(name, ()):
            if entry.family == psutil.AF_LINK:
                return len(entry.address.split(":")) == 6
    return False


def _read_counters() -> dict[str, Traffic]:
    import psutil  # only --count-link needs it

    return {
        name: Traffic(io.bytes_recv, io.bytes_sent, io.packets_recv, io.packets_sent)
        for name, io in psutil.net_io_counters(pernic=True, nowrap=False).items()
    }


def _find_interface(address: str, peer: str) -> str | None:
    """Return the name of the interface with the local `address`.

    The result is None if no single interface has that address, or if `peer` is on this host.
    """
    import psutil

    try:
        addresses = psutil.net_if_addrs()
    except OSError:  # a sandbox may forbid netlink sockets
        return None

    interfaces: dict[str, set[str]] = {}  # by local address
    for label, entries in addresses.items():
        name = label.partition(":")[0]  # eth0:label is eth0
        for entry in entries:
            if entry.family in (socket.AF_INET, socket.AF_INET6):
                interfaces.setdefault(normalize_address(entry.address), set()).add(name)

    names = interfaces.get(address, set())
    if len(names) != 1 or peer in interfaces:
        return None
    return names.pop()
