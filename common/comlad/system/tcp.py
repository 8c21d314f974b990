"""Find the TCP connections of gRPC, read their kernel counters, and tune them (Linux only).

gRPC does not expose its sockets, so this module searches the open files of the process for the
socket with a given peer address. gRPC can close a descriptor at any time, and the kernel then
reuses its number. A remembered descriptor is therefore only a hint: it is duplicated, and the
duplicate is checked, before it is used.
"""

import argparse
import os
import socket
import stat
import struct
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import lru_cache, partial
from ipaddress import ip_address
from typing import NamedTuple
from urllib.parse import unquote

from comlad.config.arguments import is_loopback
from comlad.errors import ConfigError, Notice

Address = tuple[str, int]

# From include/uapi/linux/tcp.h. A build of Python exports only the options that its C headers had,
# so conda-forge's lacks TCP_NOTSENT_LOWAT.
_TCP_INFO = 11
_TCP_CONGESTION = 13
_TCP_NOTSENT_LOWAT = 25
_SO_PROTOCOL = getattr(socket, "SO_PROTOCOL", 38)  # a few rare architectures use a different number

# This extracts the fields of `TcpInfo` from the struct tcp_info of Linux 4.19 and later, and skips
# the other fields (include/uapi/linux/tcp.h).
_TCP_INFO_LAYOUT = struct.Struct("B4xB46xI12xI12xI12xI16xQQIIIII44xQQI")
_ESTABLISHED = 1  # the kernel's TCP_ESTABLISHED state
_TIMESTAMPS = 1  # the kernel's TCPI_OPT_TIMESTAMPS flag

# `ConnectionIndex` records one of these states for each descriptor.
_UNKNOWN = 0  # it was not examined yet, or was not a TCP connection
_INDEXED = 1  # it was a TCP connection when it was last examined
_COUNTED = 2  # a `TcpCounter` is open for its connection
# The search of the lowest descriptors gives up after passing this many closed ones.
_MAX_CLOSED_DESCRIPTORS = 32

# --congestion accepts these two values in addition to the name of an algorithm.
AUTO = "auto"
SYSTEM = "system"
# This limits the data that waits in the kernel. Without it, the kernel accepts megabytes, which
# delay later messages on a slow link and are still being sent after a run has counted its bytes.
_MAX_UNSENT_BYTES = 2**16
# Connections with a shorter round-trip time are not tuned, because cubic recovers from loss quickly
# on them. On a virtual link without a rate limit, BBR's pacing and the limit on unsent bytes made
# transfers take 1.6 to 3 times as long.
_LAN_RTT_US = 1000


class TcpInfo(NamedTuple):
    """The kernel's state and counters for one connection."""

    state: int  # the TCP state, such as `_ESTABLISHED`
    options: int  # flags for the negotiated TCP options, such as `_TIMESTAMPS`
    idle_ms: int  # the time since data last arrived
    rtt_us: int  # the smoothed round-trip time
    max_segment_size: int  # the most data that this host accepts in one segment, in bytes
    segments_retransmitted: int
    acknowledged: int  # bytes that the peer has acknowledged
    received: int  # bytes that have arrived from the peer
    segments_sent: int  # modulo 2**32, including retransmissions and pure acknowledgments
    segments_received: int  # modulo 2**32, including duplicates and pure acknowledgments
    unsent: int  # bytes that wait in the send buffer
    min_rtt_us: int  # the smallest round-trip time that the kernel has measured
    data_segments_received: int  # modulo 2**32, without pure acknowledgments
    sent: int  # bytes that were sent, including retransmissions
    retransmitted: int  # bytes that were sent again
    segments_duplicated: int  # retransmitted segments that the peer already had

    @property
    def is_open(self) -> bool:
        return self.state == _ESTABLISHED

    @property
    def has_timestamps(self) -> bool:
        return bool(self.options & _TIMESTAMPS)

    @property
    def sent_once(self) -> int:
        """The position in the outgoing stream up to which data has left this host."""
        return self.sent - self.retransmitted


class TcpCounter:
    """Reads the kernel's byte counters for one connection.

    Args:
        connection: A duplicate of gRPC's socket, which this object owns. Without a duplicate, the
            kernel would discard the counters of a lost connection before they could be read.
        on_close: A function that `close` calls once.

    Attributes:
        addresses: The IP addresses of this host and of the peer.
        is_remote: True if the peer is on a different host.

    Raises:
        OSError: The kernel does not provide the counters.
    """

    def __init__(self, connection: socket.socket, on_close: Callable[[], None]) -> None:
        self.socket = connection
        self._on_close = on_close
        self._info = _read_info(connection)
        # A sandbox may fill the fields that it does not implement with zeros. Linux itself never
        # reports a minimum round-trip time of 0 for a connection.
        if self._info.min_rtt_us == 0 and self._info.received == 0:
            raise OSError("the kernel does not count bytes")

        local_host = normalize_address(connection.getsockname()[0])
        peer_host, _ = _peer_of(connection)
        self.addresses = (local_host, peer_host)
        self.is_remote = local_host != peer_host and not ip_address(peer_host).is_loopback

    def read(self) -> TcpInfo:
        """The current counters, or the final ones after `close`."""
        if self.socket.fileno() >= 0:
            self._info = _read_info(self.socket)
        return self._info

    def transferred(self) -> int:
        """The total of bytes that were received, or acknowledged by the peer."""
        info = self.read()
        return info.acknowledged + info.received

    def close(self) -> None:
        """Release the descriptor. This is idempotent."""
        if self.socket.fileno() >= 0:
            self.read()
            self.socket.close()
            self._on_close()


class ConnectionIndex:
    """Finds the connections of this process in amortized constant time.

    A new connection gets the lowest free descriptor, so a search starts with the lowest ones that
    are not known to be connections. It lists all open files only as a last resort.
    """

    def __init__(self) -> None:
        # Maps the peer of each indexed connection to its descriptor.
        self._descriptors: dict[Address, int] = {}
        # `_states[descriptor]` is `_UNKNOWN`, `_INDEXED` or `_COUNTED`.
        self._states = bytearray()

    def find(self, peer: str) -> TcpCounter | None:
        """Find the connection to a gRPC peer such as "ipv4:127.0.0.1:4711".

        Returns:
            A counter that the caller must close. The result is None if there is no such TCP
            connection, or if the system does not provide the counters.
        """
        address = parse_peer(peer)
        if sys.platform != "linux" or address is None:
            return None

        for _ in self._search_steps(address):
            descriptor = self._descriptors.pop(address, None)
            if descriptor is not None:
                with suppress(OSError):
                    return self._open_counter(descriptor, address)
        return None

    def find_by_port(self, port: int) -> TcpCounter | None:
        """Find the connection to a remote port, and return a counter that the caller must close.

        Among several connections, open ones are preferred, and then the one on which data arrived
        most recently. The result is None if there is no connection to the port.
        """
        counters: list[TcpCounter] = []
        for descriptor in _open_descriptors():
            # After these two calls, the index contains only this descriptor's connection, if any.
            self._descriptors.clear()
            self._index_descriptor(descriptor)
            is_duplicate = any(descriptor == counter.socket.fileno() for counter in counters)
            for host, peer_port in self._descriptors:
                if peer_port == port and not is_duplicate:
                    with suppress(OSError):
                        counters.append(self._open_counter(descriptor, (host, port)))
        if not counters:
            return None

        counters.sort(key=lambda counter: (not counter.read().is_open, counter.read().idle_ms))
        for other in counters[1:]:
            other.close()
        return counters[0]

    def _search_steps(self, address: Address) -> Iterator[None]:
        """Update the index in steps of increasing cost, and pause whenever it may have `address`.

        The caller looks the address up at each pause, and stops iterating once it has succeeded.
        """
        yield  # an earlier search may have indexed the address

        # Examine the lowest descriptors that are not known to be connections.
        closed_count = 0
        for descriptor in self._with_state(_UNKNOWN):
            is_open = self._index_descriptor(descriptor)
            if not is_open:
                closed_count += 1
            if address in self._descriptors:
                yield
            if closed_count > _MAX_CLOSED_DESCRIPTORS:
                break

        # An indexed descriptor may have been reused for this connection.
        self._descriptors.clear()
        for descriptor in self._with_state(_INDEXED):
            self._index_descriptor(descriptor)
        yield

        # Examine all open files.
        counted = list(self._with_state(_COUNTED))
        for descriptor in _open_descriptors():
            self._index_descriptor(descriptor)
        # Indexing reset their state. Restore it, so that the cheaper steps keep skipping them.
        self._set_state(_COUNTED, *counted)
        yield

    def _with_state(self, state: int) -> Iterator[int]:
        """Yield the descriptors that have a state, in ascending order.

        For `_UNKNOWN` the sequence is infinite, because it continues with unrecorded descriptors.
        """
        descriptor = self._states.find(state)
        while descriptor >= 0:
            yield descriptor
            descriptor = self._states.find(state, descriptor + 1)
        if state == _UNKNOWN:
            while True:
                yield len(self._states)  # the caller indexes this descriptor, which grows `_states`

    def _index_descriptor(self, descriptor: int) -> bool:
        """Index a descriptor if it is a connection; return whether it is open."""
        self._set_state(_UNKNOWN, descriptor)
        try:
            is_socket = stat.S_ISSOCK(os.fstat(descriptor).st_mode)
        except OSError:
            return False
        if is_socket:
            with suppress(OSError):  # it is not connected, or has just been closed
                borrowed = socket.socket(fileno=descriptor)
                try:
                    self._descriptors[_peer_of(borrowed)] = descriptor
                finally:
                    borrowed.detach()
                self._set_state(_INDEXED, descriptor)
        return True

    def _open_counter(self, descriptor: int, address: Address) -> TcpCounter:
        """Open a counter; raises OSError if the descriptor is no longer connected to `address`."""
        # The family only sets the size of the address buffer, so AF_INET6 also works for IPv4.
        duplicate = socket.fromfd(descriptor, socket.AF_INET6, socket.SOCK_STREAM)
        descriptors = (descriptor, duplicate.fileno())
        try:
            if _peer_of(duplicate) != address:
                raise ConnectionError("the descriptor was reused")
            on_close = partial(self._set_state, _UNKNOWN, *descriptors)
            counter = TcpCounter(duplicate, on_close)
        except BaseException:
            duplicate.close()
            raise
        self._set_state(_COUNTED, *descriptors)
        return counter

    def _set_state(self, state: int, *descriptors: int) -> None:
        for descriptor in descriptors:
            missing = descriptor + 1 - len(self._states)
            self._states.extend([_UNKNOWN] * missing)
            self._states[descriptor] = state


class AcceptedConnection(NamedTuple):
    """A connection to a listening port. The inode identifies it, since descriptors are reused."""

    inode: int
    peer: Address
    first_seen: float  # the value of `now` in the scan that discovered the connection


class AcceptedConnections:
    """Lists and closes the connections that this process has accepted on a port."""

    def __init__(self, port: int) -> None:
        self._port = port
        # Maps the inode of each socket in the last scan to its descriptor.
        self._descriptors: dict[int, int] = {}
        # Maps each examined inode to its connection, oldest first. The value is None if the socket
        # belongs to a different port, or if `close` has shut it down.
        self._known: dict[int, AcceptedConnection | None] = {}

    def scan(self, now: float) -> list[AcceptedConnection]:
        """Return the open connections, oldest first. New connections get `first_seen = now`."""
        # Maps each inode to one descriptor, so that a duplicated socket is listed only once.
        sockets: dict[int, int] = {}
        for descriptor in _open_descriptors():
            try:
                status = os.fstat(descriptor)
            except OSError:
                continue
            if stat.S_ISSOCK(status.st_mode):
                sockets.setdefault(status.st_ino, descriptor)

        self._descriptors = sockets
        self._known = {inode: known for inode, known in self._known.items() if inode in sockets}
        for inode in sorted(sockets.keys() - self._known.keys()):  # roughly in order of creation
            with suppress(OSError), _duplicate(sockets[inode], inode) as duplicate:
                peer = _peer_of(duplicate)
                connection = AcceptedConnection(inode, peer, first_seen=now)
                local_port = duplicate.getsockname()[1]
                is_accepted = local_port == self._port
                self._known[inode] = connection if is_accepted else None
        return [connection for connection in self._known.values() if connection is not None]

    def received_bytes(self, connection: AcceptedConnection) -> int:
        """The bytes that have arrived on a connection; 0 if it has closed, or has no counters."""
        descriptor = self._descriptors[connection.inode]
        try:
            # Reading from a reused descriptor is harmless, so this needs no duplicate.
            borrowed = socket.socket(socket.AF_INET6, socket.SOCK_STREAM, 0, descriptor)
            try:
                return _read_info(borrowed).received
            finally:
                borrowed.detach()
        except OSError:
            return 0

    def close(self, connection: AcceptedConnection) -> None:
        """Shut a connection down. gRPC then reads end-of-file, and closes the descriptor itself."""
        self._known[connection.inode] = None
        descriptor = self._descriptors[connection.inode]
        with suppress(OSError), _duplicate(descriptor, connection.inode) as duplicate:
            # Discard unsent data, so that a peer that does not read cannot keep it in the kernel.
            linger_for_zero_seconds = struct.pack("ii", 1, 0)
            with suppress(OSError):
                duplicate.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger_for_zero_seconds)
            duplicate.shutdown(socket.SHUT_RDWR)


def _read_info(connection: socket.socket) -> TcpInfo:
    """The counters of a connection; raises OSError if the kernel does not provide them."""
    data = connection.getsockopt(socket.IPPROTO_TCP, _TCP_INFO, _TCP_INFO_LAYOUT.size)
    if len(data) < _TCP_INFO_LAYOUT.size:
        raise OSError("the kernel is too old to count bytes")
    return TcpInfo(*_TCP_INFO_LAYOUT.unpack(data))


@contextmanager
def _duplicate(descriptor: int, inode: int) -> Iterator[socket.socket]:
    """A duplicate of a socket; raises OSError if the descriptor now has a different inode."""
    with socket.fromfd(descriptor, socket.AF_INET6, socket.SOCK_STREAM) as duplicate:
        if os.fstat(duplicate.fileno()).st_ino != inode:
            raise ConnectionError("the descriptor was reused")
        yield duplicate


def parse_peer(peer: str) -> Address | None:
    """The address of a gRPC peer such as "ipv4:127.0.0.1:4711"; None unless it uses TCP."""
    family, _, rest = peer.partition(":")
    host, _, port = unquote(rest).rpartition(":")
    if family not in ("ipv4", "ipv6") or not port.isdigit():
        return None
    return normalize_address(host.strip("[]")), int(port)


def _open_descriptors() -> list[int]:
    """List the open descriptors of this process. The list is empty if /proc is unavailable."""
    with suppress(OSError):
        return [int(name) for name in os.listdir("/proc/self/fd")]
    return []


def _peer_of(connection: socket.socket) -> Address:
    """The address of the peer; raises OSError unless the socket is a TCP connection."""
    if connection.getsockopt(socket.SOL_SOCKET, _SO_PROTOCOL) != socket.IPPROTO_TCP:
        raise ConnectionError("the socket does not use TCP")
    host, port, *_ = connection.getpeername()
    return normalize_address(host), port


@lru_cache(maxsize=2**8)  # parsing is slow, and every join needs the same hosts several times
def normalize_address(host: str) -> str:
    """Return the canonical form of an IP address, which is IPv4 for an IPv4-mapped IPv6 address."""
    without_zone, _, _ = host.partition("%")
    address = ip_address(without_zone)
    mapped = getattr(address, "ipv4_mapped", None)
    return str(mapped or address)


class CongestionControl:
    """Applies the --congestion option to connections.

    Cubic, the default of most systems, takes every lost packet as a sign of congestion, and is
    therefore slow on lossy links. BBR measures the rate instead (Cardwell et al., ACM Queue 2016).

    Args:
        choice: The name of an algorithm, "system" to keep the default, or "auto" to select BBR for
            distant peers.

    Raises:
        ConfigError: `choice` names an algorithm that is unavailable.
    """

    def __init__(self, choice: str = AUTO) -> None:
        self._choice = choice
        self.warnings: list[Notice] = []  # contains the warning for the first failure of `apply`
        if choice not in (AUTO, SYSTEM):
            with socket.socket() as probe:
                if problem := _set_algorithm(choice, probe):
                    message = f"--congestion {choice} is unavailable: {problem}"
                    raise ConfigError(message, key="--congestion", code="unavailable")

    def apply(self, tcp: TcpCounter | None, address: str) -> Notice | None:
        """Set the algorithm of a connection, and limit its unsent data if the peer is distant.

        Args:
            tcp: The connection, or None if its socket was not found.
            address: The peer's HOST:PORT, which decides whether it is distant if `tcp` is None.

        Returns:
            A warning the first time that the algorithm cannot be set, and otherwise None.

        Warns:
            congestion-control-unavailable: The TCP congestion control algorithm (BBR by default) is
                unavailable, so packet loss slows transfers.
                Fix: Enable it in the kernel as the message describes, or pass
                `--congestion system`.
        """
        is_far = not is_loopback(address)
        if tcp is not None:
            is_far = tcp.is_remote and tcp.read().min_rtt_us >= _LAN_RTT_US
            if is_far:
                with suppress(OSError):  # the limit only shortens delays
                    tcp.socket.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, _MAX_UNSENT_BYTES)
        if self._choice == SYSTEM or (self._choice == AUTO and not is_far):
            return None

        name = "bbr" if self._choice == AUTO else self._choice
        problem = _set_algorithm(name, None if tcp is None else tcp.socket)
        if problem is None or self.warnings:
            return None
        text = (
            f"cannot use TCP congestion control {name} ({problem}), so packet loss slows "
            f"transfers; on a Linux host, run sudo modprobe tcp_{name} and add it to the sysctl "
            "net.ipv4.tcp_allowed_congestion_control, or pass --congestion system"
        )
        self.warnings.append(Notice("congestion-control-unavailable", text))
        return self.warnings[0]


def _set_algorithm(name: str, connection: socket.socket | None) -> str | None:
    """Set the algorithm of a socket; if that fails, return the reason."""
    if sys.platform != "linux":
        return "only Linux lets a program choose the algorithm"
    try:
        if connection is not None:  # None means that the connection has closed or is shared
            connection.setsockopt(socket.IPPROTO_TCP, _TCP_CONGESTION, name.encode())
    except OSError as error:
        return error.strerror
    return None


def add_congestion_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--congestion",
        default=AUTO,
        metavar="NAME",
        help="TCP congestion control for the data that this program sends: 'auto' selects BBR for "
        "peers at least 1 ms away, 'system' keeps the system's default, and a name such as 'cubic' "
        "selects that algorithm (default: %(default)s)",
    )
