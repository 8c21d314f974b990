"""An HTTP server for metrics. It limits connections, to leave file descriptors for the devices."""

import socket
import threading
from contextlib import suppress
from socketserver import ThreadingMixIn
from typing import Any
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer

MAX_CONNECTIONS = 32
# The time that a connection gets to close before the server stops reading from the next one.
_CLOSE_WAIT_S = 0.1


class _Handler(WSGIRequestHandler):
    timeout = 10.0  # for each read and write

    def handle(self) -> None:
        with suppress(OSError):  # otherwise every lost client prints a traceback
            super().handle()

    def log_message(self, *_: Any) -> None:
        """Do not log requests."""


class BoundedServer(ThreadingMixIn, WSGIServer):
    """A WSGI server with at most `MAX_CONNECTIONS` connections, each with its own thread.

    At the limit, it stops reading from connections, oldest first, until a new one fits.
    Such a connection is still answered if its request has arrived, and is closed otherwise.
    """

    daemon_threads = True
    request_queue_size = 128  # the default of 5 is too small for many concurrent scrapes

    def __init__(self, host: str, port: int) -> None:
        addresses = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        family, *_, address = addresses[0]
        self.address_family = family  # the base class creates its socket with this family
        self._connections: list[socket.socket] = []  # oldest first
        self._changed = threading.Condition()
        super().__init__((str(address[0]), port), _Handler)

    def process_request(self, request: Any, client_address: Any) -> None:
        with self._changed:
            if len(self._connections) >= MAX_CONNECTIONS:
                self._free_slot()
            self._connections.append(request)
        super().process_request(request, client_address)

    def shutdown_request(self, request: Any) -> None:
        with self._changed:
            super().shutdown_request(request)
            with suppress(ValueError):  # it was never processed
                self._connections.remove(request)
            self._changed.notify()

    def _free_slot(self) -> None:
        """Stop reading from connections, oldest first, until one closes. Requires the lock."""
        for connection in list(self._connections):
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RD)
            if self._changed.wait_for(self._has_slot, timeout=_CLOSE_WAIT_S):
                return
        self._changed.wait_for(self._has_slot)

    def _has_slot(self) -> bool:
        return len(self._connections) < MAX_CONNECTIONS
