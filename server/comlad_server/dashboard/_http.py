"""The HTTP server of the page: a bounded number of connections, each with one GET request.

GET /               the document; with ?token=… it first sets the cookie
GET /runs           the list of all runs
GET /runs/ID        the view of a run
GET /events?run=ID  the same as server-sent events, one after each change
GET /health         200 while devices can connect, else 503; for everyone
"""

import logging
import re
import ssl
import threading
import time
from base64 import b64encode
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from hashlib import sha256
from http import HTTPStatus
from http.client import LineTooLong
from http.server import BaseHTTPRequestHandler
from io import BufferedReader, RawIOBase
from socket import SHUT_RDWR, socket
from socketserver import TCPServer, ThreadingMixIn
from typing import TYPE_CHECKING, Any, cast
from urllib.parse import parse_qs, unquote

from comlad.errors import ComladError, describe_exception
from comlad_server.dashboard._access import Access, TlsKeys

if TYPE_CHECKING:  # it needs much memory, and is imported at the first request
    from comlad_server.dashboard._views import Update, View, Views

logger = logging.getLogger(__name__)

_MAX_CONNECTIONS = 64
_MAX_WATCHERS = 16
_MAX_REQUEST_BYTES = 16384
# How long a client may take to send the next part of its request, or to read an answer.
_TIMEOUT_S = 15.0
# The longest time between two messages to a browser. One that is gone makes the next fail.
_HEARTBEAT_S = 10.0

_HEADERS = {
    "Cache-Control": "no-store",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}


@dataclass(frozen=True, slots=True)
class Site:
    """The document and the runs that the server sends.

    Args:
        document: The page, in HTML.
        views: The runs.
    """

    document: str
    views: "Views"

    @property
    def policy(self) -> str:
        """The Content-Security-Policy: only the scripts that are in the document may run."""
        scripts = re.findall(r"<script[^>]*>(.*?)</script>", self.document, re.DOTALL)
        digests = [b64encode(sha256(script.encode()).digest()).decode() for script in scripts]
        allowed = " ".join(f"'sha256-{digest}'" for digest in digests) or "'none'"
        return (
            f"default-src 'none'; script-src {allowed}; style-src 'unsafe-inline'; img-src data:; "
            "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
        )


class PageServer(ThreadingMixIn, TCPServer):
    """Answers each connection in a thread.

    If there are too many, it closes the oldest one whose request is not complete.

    Args:
        listener: The socket, which listens already.
        access: Who may read.
        keys: For TLS; None: without.
        open_site: Returns what is shown; called at the first request.
        is_healthy: Whether devices can connect.
    """

    daemon_threads = True

    def __init__(
        self,
        listener: socket,
        access: Access,
        keys: TlsKeys | None,
        open_site: Callable[[], Site],
        is_healthy: Callable[[], bool],
    ) -> None:
        super().__init__(listener.getsockname(), _Handler, bind_and_activate=False)
        self.socket.close()
        self.socket = listener
        self.access, self.keys, self.is_healthy = access, keys, is_healthy
        self.watchers = threading.BoundedSemaphore(_MAX_WATCHERS)
        self.has_shown_end = threading.Event()  # whether a browser has the last view of a run
        self._open_site = open_site
        self._site: Site | None = None
        self._site_lock = threading.Lock()  # not the other: opening it takes a second
        self._lock = threading.Lock()
        self._slots = threading.BoundedSemaphore(_MAX_CONNECTIONS)
        self._incomplete: dict[Any, None] = {}  # connections without a complete request, in order

    @property
    def site(self) -> Site:
        """The document and the runs, opened at the first request."""
        with self._site_lock:
            if self._site is None:
                self._site = self._open_site()
            return self._site

    def wait_for_watchers(self, patience_s: float) -> None:
        """Wait until nobody gets events any more."""
        end = time.monotonic() + patience_s
        for _ in range(_MAX_WATCHERS):
            if not self.watchers.acquire(timeout=max(end - time.monotonic(), 0.0)):
                return

    def get_request(self) -> tuple[socket, Any]:
        """Accept a connection. The TLS handshake is left to its thread."""
        connection, address = self.socket.accept()
        return connection if self.keys is None else self.keys.wrap(connection), address

    def process_request(self, request: Any, client_address: Any) -> None:
        """Start a thread for a connection, if need be after another one has ended."""
        if not self._slots.acquire(blocking=False):
            with self._lock:
                oldest = next(iter(self._incomplete), None)
            if oldest is not None:
                with suppress(OSError):
                    oldest.shutdown(SHUT_RDWR)
            if not self._slots.acquire(timeout=1.0):
                super().shutdown_request(request)
                return
        with self._lock:
            self._incomplete[request] = None
        super().process_request(request, client_address)

    def has_request(self, connection: Any) -> None:
        """Keep a connection until it is answered."""
        with self._lock:
            self._incomplete.pop(connection, None)

    def shutdown_request(self, request: Any) -> None:
        """Close a connection."""
        self.has_request(request)
        super().shutdown_request(request)
        self._slots.release()

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignore clients that are too slow, break off or do not speak HTTP."""
        logger.debug("a request failed", exc_info=True)


class _Handler(BaseHTTPRequestHandler):
    """Answers one request."""

    server: PageServer
    timeout = _TIMEOUT_S
    disable_nagle_algorithm = True
    rbufsize = 0
    _has_answered = False

    def setup(self) -> None:
        super().setup()
        self.rfile = _RequestReader(cast(RawIOBase, self.rfile))

    def handle(self) -> None:
        if isinstance(self.connection, ssl.SSLSocket):
            self.connection.do_handshake()
        with suppress(LineTooLong):
            super().handle()

    def do_GET(self) -> None:
        self.server.has_request(self.connection)
        path, _, query = self.path.partition("?")
        is_encrypted = self.server.keys is not None
        if path == "/health":
            is_healthy = self.server.is_healthy()
            status = HTTPStatus.OK if is_healthy else HTTPStatus.SERVICE_UNAVAILABLE
            self._send_text(status, "serving" if is_healthy else "not serving")
        elif cookie := self.server.access.new_cookie(query, is_encrypted):
            headers = {"Set-Cookie": cookie, "Location": "./"}
            self._send(HTTPStatus.SEE_OTHER, "text/plain", b"", headers)
        elif problem := self.server.access.problem(self.headers, self._is_watcher()):
            self._send_text(HTTPStatus.FORBIDDEN, problem)
        else:
            try:
                self._show(path, query)
            except (ConnectionError, TimeoutError, ssl.SSLError):
                raise
            except Exception as error:
                logger.debug("cannot show a run", exc_info=True)
                is_known = isinstance(error, ComladError)  # a damaged file, or one just deleted
                reason = str(error) if is_known else describe_exception(error)
                if not self._has_answered:
                    self._send_text(HTTPStatus.INTERNAL_SERVER_ERROR, reason)

    do_HEAD = do_GET

    def _show(self, path: str, query: str) -> None:
        site = self.server.site
        if path == "/":
            policy = {"Content-Security-Policy": site.policy}
            self._send(HTTPStatus.OK, "text/html", site.document.encode(), policy)
        elif path == "/runs":
            self._send(HTTPStatus.OK, "application/json", site.views.list())
        elif path.startswith("/runs/"):
            if view := self._find(unquote(path.removeprefix("/runs/"))):
                update = view.next()
                self._send(HTTPStatus.OK, "application/json", update.text)
                self._note_end(update)
        elif path == "/events":
            if view := self._find(parse_qs(query).get("run", [""])[0]):
                self._send_events(view)
        else:
            self._send_text(HTTPStatus.NOT_FOUND, "no such page")

    def _send_events(self, view: "View") -> None:
        """Send the view after each change, until the run in progress is over."""
        if not self.server.watchers.acquire(blocking=False):
            reason = f"{_MAX_WATCHERS} pages are open: must be at most that many"
            self._send_text(HTTPStatus.SERVICE_UNAVAILABLE, reason)
            return
        try:
            update = view.next()
            self._send_head(HTTPStatus.OK, "text/event-stream", {})
            if self.command == "HEAD":
                return
            self.wfile.write(b"data: %b\n\n" % update.text)
            while not update.is_last:
                before, update = update, view.next(update.number, _HEARTBEAT_S)
                is_new = update.number != before.number
                self.wfile.write(b"data: %b\n\n" % update.text if is_new else b":\n\n")
            self._note_end(update)
        finally:
            self.server.watchers.release()

    def _note_end(self, update: "Update") -> None:
        if update.is_last:
            self.server.has_shown_end.set()

    def _find(self, id: str) -> "View | None":
        if (view := self.server.site.views.find(id)) is None:
            self._send_text(HTTPStatus.NOT_FOUND, "no such run")
        return view

    def _is_watcher(self) -> bool:
        keys, connection = self.server.keys, self.connection
        return keys is not None and keys.is_watcher(cast(ssl.SSLSocket, connection))

    def _send_text(self, status: HTTPStatus, text: str) -> None:
        self._send(status, "text/plain", f"{text}\n".encode())

    def _send(
        self, status: HTTPStatus, kind: str, body: bytes, headers: dict[str, str] | None = None
    ) -> None:
        self._send_head(status, kind, {"Content-Length": str(len(body)), **(headers or {})})
        if self.command != "HEAD":
            self.wfile.write(body)

    def _send_head(self, status: HTTPStatus, kind: str, headers: dict[str, str]) -> None:
        self._has_answered = True
        self.send_response(status)
        encoding = "" if kind == "application/json" else "; charset=utf-8"
        for name, value in {"Content-Type": kind + encoding, **_HEADERS, **headers}.items():
            self.send_header(name, value)
        self.end_headers()

    def send_error(self, code: int, message: str | None = None, explain: str | None = None) -> None:
        """Answer a malformed request, or one with another method than GET and HEAD."""
        is_method = code == HTTPStatus.NOT_IMPLEMENTED
        status = HTTPStatus.METHOD_NOT_ALLOWED if is_method else HTTPStatus(code)
        self._send_text(status, status.phrase)

    def version_string(self) -> str:
        return "comlad"

    def log_message(self, format: str, *arguments: Any) -> None:
        """Requests are not logged."""


class _RequestReader(BufferedReader):
    """Reads the lines of one request, which has a greatest size."""

    _left = _MAX_REQUEST_BYTES

    def readline(self, size: int | None = -1, /) -> bytes:
        line = super().readline(self._left + 1)
        self._left -= len(line)
        if self._left < 0:
            raise LineTooLong("request")
        return line
