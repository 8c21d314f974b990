"""The HTTP server for metrics, which must not use up the descriptors and threads of the run."""

import socket
import threading
from contextlib import suppress
from socketserver import ThreadingMixIn
from typing import Any
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer

MAX_CONNECTIONS = 32


class _Handler(WSGIRequestHandler):
    timeout = 10.0  # for each read and write

    def handle(self) -> None:
        with suppress(OSError):  # otherwise every lost client prints a traceback
            super().handle()

    def log_message(self, *_: Any) -> None:
        """Do not log requests."""


class BoundedServer(ThreadingMixIn, WSGIServer):
    """A WSGI server with at most `MAX_CONNECTIONS` connections, each with its own thread.

    At the limit, it stops reading from the oldest connection to make room for a new one. The oldest
    connection is still answered if its request has arrived, and is closed otherwise.
    """

    daemon_threads = True
    request_queue_size = 128  # the default of 5 is too small for many concurrent scrapes

    def __init__(self, host: str, port: int) -> None:
        addresses = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        self.address_family, _, _, _, address = addresses[0]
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
        """Block until a connection has closed; the caller holds the lock."""
        for connection in list(self._connections):
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RD)
            if self._changed.wait_for(self._has_slot, timeout=0.1):
                return
        self._changed.wait_for(self._has_slot)

    def _has_slot(self) -> bool:
        return len(self._connections) < MAX_CONNECTIONS
