"""A TCP relay on loopback that breaks its connections after a number of bytes."""

import math
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from threading import Thread


class BreakingLink:
    """Relays connections to a server, and closes each one once it has carried a limit.

    Args:
        limits: The bytes that one connection may carry, by direction ("up" or "down").
        tells_server: If false, the server's side stays open, as after a change of address.

    Attributes:
        breaks: The number of connections that reached a limit.
    """

    def __init__(self, server: str, limits: dict[str, int], *, tells_server: bool = True) -> None:
        self.breaks = 0
        self._server = server
        self._limits = limits
        self._tells_server = tells_server
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self._connections: list[tuple[socket.socket, socket.socket]] = []
        Thread(target=self._accept, daemon=True).start()

    def break_now(self) -> None:
        """Break the newest connection."""
        self._break(*self._connections[-1])

    def close(self) -> None:
        for each in (self._listener, *(end for ends in self._connections for end in ends)):
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
            each.close()

    def _accept(self) -> None:
        host, _, port = self._server.rpartition(":")
        with suppress(OSError):
            while True:
                device = self._listener.accept()[0]
                server = socket.socket()
                self._connections.append((device, server))
                server.connect_ex((host, int(port)))
                for way in ("up", "down"):
                    Thread(target=self._relay, args=(way, device, server), daemon=True).start()

    def _relay(self, way: str, device: socket.socket, server: socket.socket) -> None:
        source, target = (device, server) if way == "up" else (server, device)
        left = self._limits.get(way, math.inf)
        with suppress(OSError):
            while left and (data := source.recv(int(min(left, 2**16)))):
                target.sendall(data)
                left -= len(data)
        self.breaks += not left
        self._break(device, server)

    def _break(self, device: socket.socket, server: socket.socket) -> None:
        for end in (device, server) if self._tells_server else (device,):
            with suppress(OSError):
                end.shutdown(socket.SHUT_WR)


@contextmanager
def breaking_link(
    server: str, limits: dict[str, int] | None = None, *, tells_server: bool = True
) -> Iterator[BreakingLink]:
    link = BreakingLink(server, limits or {}, tells_server=tells_server)
    try:
        yield link
    finally:
        link.close()
