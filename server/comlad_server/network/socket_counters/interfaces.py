"""Count the link layer's bytes: all packets, at the size at which they cross a wire.

A device's link bytes are the TCP bytes of its own connection, plus a header for each segment. The
rest of a network interface's traffic belongs to no device, and is counted when the server stops.

That rest needs the total on the wire. An interface counts too few bytes in two cases:

- With segmentation offload, a virtual interface counts up to 64 kB as one packet with one header.
- It never sees the uplink packets that were lost on their way.

The TCP connections supply the missing bytes. Their kernel counters are in MTU-sized segments, and
the devices report their retransmissions. The total is the larger of two counts:

- The interface's bytes, plus a header for each segment that exceeds its packet count.
- The connections' TCP bytes, plus a header for each segment, plus the options with which devices
  acknowledge packets selectively (SACK) after a loss on the downlink, plus the packets that belong
  to no counted connection. For example, a device answers each packet of a broken connection with a
  reset.

Neither count depends on the offload settings.
Lost acknowledgments remain uncounted, as do some headers of lost packets, and of short uploads to a
virtual machine.
"""

import logging
import math
import socket
import sys
from contextlib import suppress
from typing import NamedTuple
from weakref import WeakKeyDictionary

from comlad.errors import ConfigError, Notice, log_notice
from comlad.system.tcp import TcpCounter, normalize_address

logger = logging.getLogger(__name__)


class Traffic(NamedTuple):
    """The bytes and packets of a connection or a network interface, including all headers."""

    up_bytes: int
    down_bytes: int
    up_packets: int
    down_packets: int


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
        """Read the initial counters.

        Warns:
            link-counters-unreadable: --count-link is ignored, because the counters of the network
                interfaces cannot be read.
                Fix: Make the file in the message readable, or remove --count-link.
        """
        if sys.platform != "linux":
            message = "--count-link requires Linux; remove it, and compare message bytes"
            raise ConfigError(message, key="--count-link", code="unavailable")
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

    def add(self, tcp: TcpCounter) -> None:
        """Find a connection's interface. A local peer or an unknown address has none."""
        if not self._is_available or tcp in self._connections:
            return
        name = _find_interface(*tcp.addresses)
        if not name:
            return

        if name not in self._interfaces:
            self._interfaces[name] = _Interface(_is_ethernet(name))
        interface = self._interfaces[name]
        header_bytes = _header_bytes(tcp, is_ethernet=interface.is_ethernet)
        self._connections[tcp] = _Connection(interface, header_bytes)

    def count(self, tcp: TcpCounter, retransmitted: int) -> Traffic | None:
        """Return a connection's traffic since the last call; None if it has no interface.

        `retransmitted` is the number of bytes that the device has reported since then.
        """
        connection = self._connections.get(tcp)
        return None if connection is None else connection.count(tcp, retransmitted)

    def rest(self) -> tuple[int, int]:
        """The (up, down) bytes of the interfaces beyond those that `count` has returned."""
        counters: dict[str, Traffic] = {}
        with suppress(OSError):
            counters = _read_counters()

        up = 0
        down = 0
        for name in self._interfaces.keys() & counters.keys():  # an interface may have been removed
            interface = self._interfaces[name]
            total = _difference(counters[name], self._initial_counters.get(name, _NO_TRAFFIC))
            if min(total) >= 0:  # otherwise the interface was replaced
                up += interface.up.rest(total.up_bytes, total.up_packets)
                down += interface.down.rest(total.down_bytes, total.down_packets)
        return up, down


class _Flow:
    """The traffic of one interface's connections in one direction."""

    def __init__(self) -> None:
        self.lost_bytes = 0  # the part of the TCP bytes that the devices have reported
        self.max_sack_bytes = 0
        self.lost_segments = 0  # the part of the segments that never reached the interface
        self._tcp_bytes = 0
        self._segments = 0
        self._header_bytes = 0

    def add_segments(self, segments: int, tcp_bytes: int, header_bytes: int) -> None:
        """Add a connection's new traffic; `header_bytes` is the size of each segment's headers."""
        self._tcp_bytes += tcp_bytes
        self._segments += segments
        self._header_bytes += segments * header_bytes

    def rest(self, interface_bytes: int, interface_packets: int) -> int:
        """The bytes on the wire that the connections lack, given the interface's totals."""
        mean_header = self._header_bytes / max(1, self._segments)
        missing_packets = max(0, self._segments - interface_packets)
        from_interface = interface_bytes + round(mean_header * missing_packets)

        # Only the interface counts SACK options and the packets of no connection. Its surplus also
        # contains duplicate packets, which the connections have already counted.
        known_packets = min(interface_packets, self._segments - self.lost_segments)
        other_packets = interface_packets - known_packets
        expected = self._tcp_bytes - self.lost_bytes + round(mean_header * known_packets)
        surplus = max(0, interface_bytes - expected)
        max_surplus = self.max_sack_bytes + round(mean_header * other_packets)
        counted = self._tcp_bytes + self._header_bytes
        from_connections = counted + min(surplus, max_surplus)
        return max(from_interface, from_connections) - counted


class _Interface:
    """A network interface that carries connections of devices."""

    def __init__(self, is_ethernet: bool) -> None:
        self.is_ethernet = is_ethernet
        self.up = _Flow()
        self.down = _Flow()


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

    def count(self, tcp: TcpCounter, retransmitted: int) -> Traffic:
        """Return the new traffic, including its headers."""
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

        new = _difference(total, self._added)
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

        return new._replace(
            up_bytes=new.up_bytes + new.up_packets * self._header_bytes,
            down_bytes=new.down_bytes + new.down_packets * self._header_bytes,
        )


def _difference(later: Traffic, earlier: Traffic) -> Traffic:
    return Traffic(*(new - old for new, old in zip(later, earlier, strict=True)))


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
