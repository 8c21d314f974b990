"""Find the TCP connections of gRPC, read their kernel counters, and tune them (Linux only).

gRPC does not expose its sockets, so they are found among the open files by the peer's address.
Descriptors are reused, so the index holds only hints: every result is verified on a duplicate.
"""

import argparse
import errno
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

from comlad.config import is_loopback
from comlad.errors import ConfigError

Address = tuple[str, int]

# The fields of `TcpInfo` in Linux's struct tcp_info, as of 4.19 (include/uapi/linux/tcp.h).
_INFO = struct.Struct("B51xI12xI48xQQ8xII48xQQ")
_ESTABLISHED = 1
# What a descriptor was when it was last examined: no connection, a connection, or a counted one.
_UNKNOWN = 0
_INDEXED = 1
_COUNTED = 2
# A quick search ends after this many closed descriptors.
_MAX_GAPS = 32

AUTO = "auto"
SYSTEM = "system"
# Without this limit the kernel accepts megabytes, which delay later messages on a slow link, and
# are still sent after a run has counted its bytes.
_MAX_UNSENT_BYTES = 2**16
# Below this round-trip time, cubic recovers from loss quickly. On a virtual link without a rate
# limit, BBR's pacing and the limit on unsent bytes made transfers 1.6 to 3 times as long.
_LAN_RTT_US = 1000


class TcpInfo(NamedTuple):
    """The kernel's state of a connection; counts without a unit are in bytes."""

    state: int
    idle_ms: int  # since data last arrived
    rtt_us: int
    acknowledged: int
    received: int
    unsent: int
    min_rtt_us: int
    sent: int  # including retransmissions
    retransmitted: int

    @property
    def is_open(self) -> bool:
        return self.state == _ESTABLISHED

    @property
    def sent_once(self) -> int:
        """The position in the outgoing stream up to which data has left this host."""
        return self.sent - self.retransmitted


class TcpCounter:
    """The byte counters of one connection, and the `addresses` of this host and the peer.

    It owns `socket`, a duplicate of gRPC's descriptor. Without it, the kernel would discard the
    counters of a lost connection before they could be read.
    """

    def __init__(self, connection: socket.socket, on_close: Callable[[], None]) -> None:
        self.socket = connection
        self._on_close = on_close
        self._info = self.read()

        local_host = normalize_address(connection.getsockname()[0])
        peer_host, _ = _peer_of(connection)
        self.addresses = (local_host, peer_host)
        self.is_remote = local_host != peer_host and not ip_address(peer_host).is_loopback

    def read(self) -> TcpInfo:
        """The current counters, or the final ones after `close`."""
        if self.socket.fileno() >= 0:
            info = self.socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _INFO.size)
            self._info = TcpInfo(*_INFO.unpack(info))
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
        self._descriptors: dict[Address, int] = {}  # of indexed connections, by peer
        self._states = bytearray()  # by descriptor

    def find(self, peer: str) -> TcpCounter | None:
        """Find the connection to a peer such as "ipv4:127.0.0.1:4711"; the caller must close it."""
        address = parse_peer(peer)
        if sys.platform != "linux" or address is None:
            return None

        for _ in self._searches(address):
            descriptor = self._descriptors.pop(address, None)
            if descriptor is not None:
                # struct.error: the kernel is too old to have these counters.
                with suppress(OSError, struct.error):
                    return self._open(descriptor, address)
        return None

    def find_by_port(self, port: int) -> TcpCounter | None:
        """Find the connection to a remote port on which data has arrived most recently."""
        counters: list[TcpCounter] = []
        for descriptor in _open_descriptors():
            self._descriptors.clear()
            self._examine(descriptor)  # indexes at most one connection
            is_duplicate = any(descriptor == counter.socket.fileno() for counter in counters)
            for host, peer_port in self._descriptors:
                if peer_port == port and not is_duplicate:
                    with suppress(OSError, struct.error):
                        counters.append(self._open(descriptor, (host, port)))
        if not counters:
            return None

        counters.sort(key=lambda counter: (not counter.read().is_open, counter.read().idle_ms))
        for other in counters[1:]:
            other.close()
        return counters[0]

    def _searches(self, address: Address) -> Iterator[None]:
        """Update the index in steps of increasing cost; yield whenever it may have `address`."""
        yield  # an earlier search may have indexed it

        # Examine the lowest descriptors that are not known to be connections.
        gaps = 0
        for descriptor in self._with_state(_UNKNOWN):
            is_open = self._examine(descriptor)
            if not is_open:
                gaps += 1
            if address in self._descriptors:
                yield
            if gaps > _MAX_GAPS:
                break

        # An indexed descriptor may have been reused for this connection.
        self._descriptors.clear()
        for descriptor in self._with_state(_INDEXED):
            self._examine(descriptor)
        yield

        # Examine all open files.
        counted = list(self._with_state(_COUNTED))
        for descriptor in _open_descriptors():
            self._examine(descriptor)
        self._set_state(_COUNTED, *counted)  # keeps them out of the cheaper searches
        yield

    def _with_state(self, state: int) -> Iterator[int]:
        """The descriptors with a state in ascending order; unknown ones continue without end."""
        descriptor = self._states.find(state)
        while descriptor >= 0:
            yield descriptor
            descriptor = self._states.find(state, descriptor + 1)
        if state == _UNKNOWN:
            while True:
                yield len(self._states)  # examining it extends the states

    def _examine(self, descriptor: int) -> bool:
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

    def _open(self, descriptor: int, address: Address) -> TcpCounter:
        """Count a connection; raises OSError if the descriptor is no longer connected to it."""
        # The family only sizes the buffer for addresses, so IPv6 also covers IPv4.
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
            if missing > 0:
                self._states.extend([_UNKNOWN] * missing)
            self._states[descriptor] = state


class AcceptedConnection(NamedTuple):
    """A connection to a listening port. The inode identifies it, since descriptors are reused."""

    inode: int
    peer: Address
    first_seen: float


class AcceptedConnections:
    """Lists and closes the connections that this process has accepted on a port."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._descriptors: dict[int, int] = {}  # by inode, as of the last scan
        # By inode, oldest first. None marks a connection to a different port, or a closed one.
        self._known: dict[int, AcceptedConnection | None] = {}

    def scan(self, now: float) -> list[AcceptedConnection]:
        """The open connections, oldest first; new ones are `first_seen` at `now`."""
        sockets: dict[int, int] = {}  # descriptors by inode, which omits duplicates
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
                is_accepted = duplicate.getsockname()[1] == self._port
                self._known[inode] = connection if is_accepted else None
        return [connection for connection in self._known.values() if connection is not None]

    def received_bytes(self, connection: AcceptedConnection) -> int:
        """The bytes that have arrived on a connection; 0 if it has closed."""
        descriptor = self._descriptors[connection.inode]
        try:
            # Reading from a reused descriptor is harmless, so this needs no duplicate.
            borrowed = socket.socket(socket.AF_INET6, socket.SOCK_STREAM, 0, descriptor)
            try:
                info = borrowed.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _INFO.size)
            finally:
                borrowed.detach()
            return TcpInfo(*_INFO.unpack(info)).received
        except (OSError, struct.error):
            return 0

    def close(self, connection: AcceptedConnection) -> None:
        """Shut a connection down. Its owner then reads the end, and releases the descriptor."""
        self._known[connection.inode] = None
        descriptor = self._descriptors[connection.inode]
        with suppress(OSError), _duplicate(descriptor, connection.inode) as duplicate:
            # Discard unsent data, so that a peer that does not read cannot keep it in the kernel.
            duplicate.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            duplicate.shutdown(socket.SHUT_RDWR)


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
    """The open descriptors of this process; none if /proc is unavailable."""
    with suppress(OSError):
        return [int(name) for name in os.listdir("/proc/self/fd")]
    return []


def _peer_of(connection: socket.socket) -> Address:
    """The address of the peer; raises OSError unless the socket is a TCP connection."""
    if connection.getsockopt(socket.SOL_SOCKET, socket.SO_PROTOCOL) != socket.IPPROTO_TCP:
        raise ConnectionError("the socket does not use TCP")
    host, port, *_ = connection.getpeername()
    return normalize_address(host), port


@lru_cache(maxsize=2**8)  # parsing is slow, and every join needs the same hosts several times
def normalize_address(host: str) -> str:
    """The canonical form of an IP address: IPv4 for an IPv4-mapped IPv6 address."""
    without_zone, _, _ = host.partition("%")
    address = ip_address(without_zone)
    mapped = getattr(address, "ipv4_mapped", None)
    return str(mapped or address)


class CongestionControl:
    """Applies the --congestion option; raises ConfigError if it names an unavailable algorithm.

    Cubic, the default of most systems, takes every lost packet as a sign of congestion, and is
    therefore slow on lossy links. BBR measures the rate instead (Cardwell et al., ACM Queue 2016).
    """

    def __init__(self, choice: str = AUTO) -> None:
        self._choice = choice
        self.warnings: list[str] = []  # why "auto" could not select BBR; at most one entry
        if choice not in (AUTO, SYSTEM):
            with socket.socket() as probe:
                if problem := _select(choice, probe):
                    message = f"--congestion {choice} is unavailable: {problem}"
                    raise ConfigError(message, key="--congestion", code="unavailable")

    def apply(self, tcp: TcpCounter | None, address: str) -> str | None:
        """Tune the connection to HOST:PORT, and return a warning on the first failure."""
        is_far = not is_loopback(address)
        if tcp is not None:
            is_far = tcp.is_remote and tcp.read().min_rtt_us >= _LAN_RTT_US
            if is_far:
                option = socket.TCP_NOTSENT_LOWAT
                tcp.socket.setsockopt(socket.IPPROTO_TCP, option, _MAX_UNSENT_BYTES)
        if self._choice == SYSTEM or (self._choice == AUTO and not is_far):
            return None

        name = "bbr" if self._choice == AUTO else self._choice
        problem = _select(name, None if tcp is None else tcp.socket)
        if problem is None or self.warnings:
            return None
        effect = f"cannot use TCP congestion control {name}, so packet loss slows transfers"
        self.warnings.append(f"{effect}: {problem}, or pass --congestion system")
        return self.warnings[0]


def _select(name: str, connection: socket.socket | None) -> str | None:
    """Set the algorithm of a socket; if that fails, return the problem and its fix."""
    if sys.platform != "linux":
        return "only Linux lets a program choose the algorithm; use a Linux host"
    try:
        if connection is not None:  # otherwise it has already closed, or is shared
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, name.encode())
    except OSError as error:
        if error.errno == errno.EPERM:
            return "it is not allowed; add it to the sysctl net.ipv4.tcp_allowed_congestion_control"
        return f"the kernel does not provide it; run sudo modprobe tcp_{name} on the host"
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
