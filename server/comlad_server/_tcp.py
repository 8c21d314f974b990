"""Read the kernel's byte counters of a TCP connection (TCP_INFO, Linux only).

gRPC does not expose its sockets, so they are found among the open files by the peer's address.
"""

import os
import socket
import stat
import struct
import sys
from contextlib import ExitStack, suppress
from ipaddress import ip_address
from urllib.parse import unquote

# Offsets in Linux's struct tcp_info, stable since 4.19 (include/uapi/linux/tcp.h).
_BYTES_RECEIVED = 128
_BYTES_SENT = 200
_INFO_SIZE = 208


class TcpCounter:
    """The byte counters of one connection, and the `addresses` of the server and the peer."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._received = self._sent = 0
        self.addresses = (
            normalize_address(connection.getsockname()[0]),
            normalize_address(connection.getpeername()[0]),
        )

    def take(self) -> tuple[int, int]:
        """Bytes that the server received and sent since the last call, with retransmissions."""
        info = self._connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _INFO_SIZE)
        received, sent = self._received, self._sent
        (self._received,) = struct.unpack_from("Q", info, _BYTES_RECEIVED)
        (self._sent,) = struct.unpack_from("Q", info, _BYTES_SENT)
        return self._received - received, self._sent - sent

    def close(self) -> None:
        self._connection.close()


def find_connection(peer: str) -> TcpCounter | None:
    """Find the connection to a peer such as "ipv4:127.0.0.1:4711".

    The counter holds a duplicate of the descriptor, which the caller must close.
    """
    family, _, rest = peer.partition(":")
    host, _, port = unquote(rest).rpartition(":")
    if sys.platform != "linux" or family not in ("ipv4", "ipv6") or not port.isdigit():
        return None
    address = normalize_address(host.strip("[]")), int(port)
    with suppress(OSError):  # /proc may not be mounted
        for descriptor in map(int, os.listdir("/proc/self/fd")):
            with suppress(OSError), ExitStack() as stack:  # it may just have been closed
                if stat.S_ISSOCK(os.fstat(descriptor).st_mode):
                    connection = stack.enter_context(socket.socket(fileno=os.dup(descriptor)))
                    if _is_connection_with(connection, address):
                        counter = TcpCounter(connection)
                        stack.pop_all()
                        return counter
    return None


def _is_connection_with(connection: socket.socket, address: tuple[str, int]) -> bool:
    if connection.family not in (socket.AF_INET, socket.AF_INET6):
        return False
    host, port, *_ = connection.getpeername()
    info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _INFO_SIZE)
    return (normalize_address(host), port) == address and len(info) == _INFO_SIZE


def normalize_address(host: str) -> str:
    """The canonical form of an IP address: IPv4 for an IPv4-mapped IPv6 address."""
    address = ip_address(host.partition("%")[0])
    return str(getattr(address, "ipv4_mapped", None) or address)
