"""Find the route from a host to the server: a direct connection, or otherwise an SSH tunnel.

A run with too few usable hosts must be refused before the server has written any result. Until the
server starts, a *stand-in* therefore listens on its port. The stand-in sends a random greeting,
because some firewalls accept connections that they never pass on. The greeting is short, so that
the test does not distort a measurement of the server's traffic. A host that is set up later makes a
TLS handshake with the server instead.
"""

import asyncio
import secrets
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass

from comlad_deploy.agent.messages import Probe, Probed
from comlad_deploy.hosts import connection as ssh_connection
from comlad_deploy.hosts.connection import Connection, HostError

_GREETING_BYTES = 4


@dataclass(frozen=True, slots=True)
class Route:
    """The port at which a host reaches the server, and whether it belongs to an SSH tunnel."""

    port: int
    is_tunnel: bool


class ServerPort:
    """A free port on all addresses of this machine, first for the stand-in and then for the server.

    Attributes:
        address: The value of the server's --listen. It is set by `standing_in`.
    """

    def __init__(self) -> None:
        self.address = ""
        self._port = 0
        self._greeting = b""  # empty once the stand-in has left
        self._is_open = asyncio.Event()  # set while the stand-in or the server is listening

    @asynccontextmanager
    async def standing_in(self) -> AsyncIterator[None]:
        """Choose the port, and answer the hosts' probes during the block."""
        if socket.has_dualstack_ipv6():
            host = "[::]"
            listener = socket.create_server(("::", 0), family=socket.AF_INET6, dualstack_ipv6=True)
        else:
            host = "0.0.0.0"
            listener = socket.create_server((host, 0))
        self._port = listener.getsockname()[1]
        self.address = f"{host}:{self._port}"

        self._greeting = secrets.token_bytes(_GREETING_BYTES)
        stand_in = await asyncio.start_server(self._greet, sock=listener)
        self._is_open.set()
        try:
            yield
        finally:
            self._is_open.clear()
            stand_in.close()
            self._greeting = b""

    def note_server(self) -> None:
        """Resume the probes, because the server is now listening."""
        self._is_open.set()

    async def find_route(self, connection: Connection, on_tunnel: Callable[[], None]) -> Route:
        """Return the best route that works; raises HostError if there is none.

        `on_tunnel` is called as soon as a tunnel is open, because the host can use it from then on.
        """
        direct = Route(self._port, is_tunnel=False)
        if await self._works(connection, direct):
            return direct

        tunnel_port = await connection.open_tunnel(self._port)
        if tunnel_port is not None:
            on_tunnel()
            tunnel = Route(tunnel_port, is_tunnel=True)
            if await self._works(connection, tunnel):
                return tunnel
        raise HostError(
            "it cannot connect to this machine, and its sshd refuses a tunnel; let it through this "
            "machine's firewall, or set AllowTcpForwarding yes in its sshd_config"
        )

    async def _works(self, connection: Connection, route: Route) -> bool:
        await self._is_open.wait()
        greeting = self._greeting
        connection.send(Probe(port=route.port, is_tunnel=route.is_tunnel, greeting=greeting))
        reply = await connection.receive(Probed, ssh_connection.SILENCE_S)
        if not reply.is_reachable and greeting != self._greeting:  # the stand-in has just left
            return await self._works(connection, route)
        return reply.is_reachable

    def _greet(self, _: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(self._greeting)
        writer.close()
