"""The dashboard's HTTP server: aiohttp, with limits on connections and on slow clients.

GET /               the HTML document; with ?token=… it first sets the cookie
GET /runs           the list of runs
GET /runs/ID        the view of a run
GET /events?run=ID  the same view as server-sent events, one per change
GET /health         200 while devices can connect, otherwise 503; needs no token
"""

import asyncio
import re
import threading
import time
from base64 import b64encode
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from hashlib import sha256
from http import HTTPStatus
from socket import SHUT_RDWR, socket

from aiohttp import web

from comlad.errors import ComladError, describe_exception
from comlad_server.monitoring.dashboard.access import Access, TlsKeys
from comlad_server.monitoring.dashboard.views import RunView, RunViews

_MAX_CONNECTIONS = 64
_MAX_STREAMS = 16
_MAX_REQUEST_BYTES = 16384
# Time that a client gets to send its request, or to read a response.
_TIMEOUT_S = 15.0
# The longest silence on an event stream; writing is the only way to detect a vanished browser.
_HEARTBEAT_S = 10.0
_HEARTBEAT = b":\n\n"  # an empty comment, which browsers ignore

_HEADERS = {
    "Cache-Control": "no-store",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "Server": "comlad",
    "X-Content-Type-Options": "nosniff",
}


class DashboardServer:
    """The dashboard's HTTP server, which answers one request per connection.

    Args:
        document: The HTML document that is served at /.
        views: Provides the list of runs and the view of each run.
        access: Decides which requests may read the runs.
        keys: The certificates for TLS, or None for plain HTTP.
        is_healthy: Returns True while devices can connect to the run; it answers /health.
    """

    def __init__(
        self,
        document: str,
        views: RunViews,
        access: Access,
        keys: TlsKeys | None = None,
        is_healthy: Callable[[], bool] = lambda: True,
    ) -> None:
        self._document = document
        self._views = views
        self._access = access
        self._keys = keys
        self._is_healthy = is_healthy
        self.streams = 0  # open event streams
        self.has_shown_end = threading.Event()  # set when a browser has received the final view

    @contextmanager
    def serving(self, listener: socket) -> Iterator[None]:
        """Serve in a background thread while the block runs, then close the listener."""
        loop = asyncio.SelectorEventLoop()  # the default loop of Windows has no add_reader
        loop.set_default_executor(ThreadPoolExecutor(_MAX_CONNECTIONS))  # reading a view blocks
        task = loop.create_task(self._accept(listener))
        thread = threading.Thread(target=loop.run_until_complete, args=(asyncio.wait([task]),))
        thread.start()
        try:
            yield
        finally:
            loop.call_soon_threadsafe(task.cancel)
            thread.join()
            loop.close()
            listener.close()

    def wait_for_streams(self, timeout_s: float) -> None:
        """Block until all event streams have closed, or the time is up."""
        end = time.monotonic() + timeout_s
        while self.streams and time.monotonic() < end:
            time.sleep(0.02)

    async def _accept(self, listener: socket) -> None:
        """Accept connections; at the limit, drop the oldest one that has not sent its request."""
        loop = asyncio.get_running_loop()
        server = web.Server(self._respond)
        listener.setblocking(False)
        # A cancelled `loop.sock_accept` would leak a connection that it has just accepted.
        is_pending = asyncio.Event()
        loop.add_reader(listener, is_pending.set)
        connections: list[_Connection] = []
        try:
            while True:
                is_pending.clear()  # so a flood of connections cannot starve the requests
                await is_pending.wait()
                try:
                    client, _ = listener.accept()
                except OSError:  # aborted by the client, or out of file descriptors
                    continue
                client.setblocking(False)

                connections = [other for other in connections if other.is_open()]
                if len(connections) >= _MAX_CONNECTIONS:
                    idle = [other for other in connections if not other.has_request]
                    if not idle:
                        client.close()
                        continue
                    idle[0].drop()
                    connections.remove(idle[0])
                connections.append(_Connection(server, client, self._keys))
        finally:
            loop.remove_reader(listener)
            for connection in connections:
                connection.drop()
            for connection in connections:  # the server knows a connection only after this
                await asyncio.wait([connection.handshake])
            await server.shutdown(0.1)

    async def _respond(self, request: web.BaseRequest) -> web.StreamResponse:
        connection = request.protocol
        assert isinstance(connection, _Connection)
        connection.has_request = True
        connection.timer.cancel()
        try:
            response = await self._authorize(request)
            if response is not None:
                return response
            return await self._route(request, connection)
        except Exception as error:  # for instance a file that is corrupt or was just deleted
            reason = str(error) if isinstance(error, ComladError) else describe_exception(error)
            return _text(500, reason)
        finally:
            connection.restart_timer()

    async def _authorize(self, request: web.BaseRequest) -> web.Response | None:
        """Answer a health check, a login or a refused request; return None for any other."""
        keys = self._keys
        if request.method not in ("GET", "HEAD"):
            return _text(405, "the dashboard is read-only")
        if request.path == "/health":
            is_healthy = await asyncio.to_thread(self._is_healthy)
            return _text(200, "serving") if is_healthy else _text(503, "not serving")

        token = request.query.get("token", "")
        if cookie := self._access.new_cookie(token, is_encrypted=keys is not None):
            headers = {"Set-Cookie": cookie, "Location": "./"}
            return _response(b"", "text/plain", status=303, headers=headers)

        is_watcher = keys is not None and keys.is_watcher(request.get_extra_info("peercert"))
        refusal = self._access.refusal(request.headers, is_watcher)
        return None if refusal is None else _text(403, refusal)

    async def _route(self, request: web.BaseRequest, client: _Connection) -> web.StreamResponse:
        path = request.path
        if path == "/":
            policy = {"Content-Security-Policy": _content_policy(self._document)}
            return _response(self._document.encode(), "text/html", headers=policy)
        if path == "/runs":
            runs = await asyncio.to_thread(self._views.list)
            return _response(runs, "application/json")

        if path == "/events":
            run_id = request.query.get("run", "")
        elif path.startswith("/runs/"):
            run_id = path.removeprefix("/runs/")
        else:
            return _text(404, "no such page")

        view = await asyncio.to_thread(self._views.find, run_id)
        if view is None:
            return _text(404, "no such run")
        if path == "/events":
            return await self._stream(request, client, view)
        return await self._send_view(request, client, view)

    async def _send_view(
        self, request: web.BaseRequest, client: _Connection, view: RunView
    ) -> web.StreamResponse:
        update = await asyncio.to_thread(view.next)
        response = _response(update.text, "application/json")
        await response.prepare(request)
        client.restart_timer()
        await response.write_eof()
        if update.is_last:
            self.has_shown_end.set()
        return response

    async def _stream(
        self, request: web.BaseRequest, client: _Connection, view: RunView
    ) -> web.StreamResponse:
        if self.streams >= _MAX_STREAMS:
            return _text(503, f"the dashboard is already open in {_MAX_STREAMS} tabs; close one")

        response = web.StreamResponse(headers=_HEADERS | {"Content-Type": "text/event-stream"})
        response.force_close()
        self.streams += 1
        try:
            sent_number = 0
            update = await asyncio.to_thread(view.next)
            await response.prepare(request)
            # After the headers, an error cannot be reported. The browser reconnects instead.
            with suppress(Exception):
                while request.method == "GET":
                    client.restart_timer()
                    if update.number != sent_number:
                        await response.write(b"data: %b\n\n" % update.text)
                    else:
                        await response.write(_HEARTBEAT)
                    sent_number = update.number
                    if update.is_last:
                        await response.write_eof()
                        self.has_shown_end.set()
                        break
                    client.timer.cancel()
                    update = await asyncio.to_thread(view.next, sent_number, _HEARTBEAT_S)
        finally:
            self.streams -= 1
        return response


class _Connection(web.RequestHandler):
    """A connection that is dropped if the client is too slow or sends too much."""

    def __init__(self, server: web.Server, client: socket, keys: TlsKeys | None) -> None:
        loop = asyncio.get_running_loop()
        super().__init__(server, loop=loop, max_field_size=_MAX_REQUEST_BYTES)
        self.client = client
        self.has_request = False
        self._received_bytes = 0
        self.timer = loop.call_later(_TIMEOUT_S, self.drop)

        context = None if keys is None else keys.context()
        handshake = loop.connect_accepted_socket(lambda: self, client, ssl=context)
        self.handshake = loop.create_task(handshake)
        self.handshake.add_done_callback(lambda task: task.exception())  # ignore failed handshakes

    def is_open(self) -> bool:
        return self.client.fileno() >= 0

    def restart_timer(self) -> None:
        self.timer.cancel()
        self.timer = asyncio.get_running_loop().call_later(_TIMEOUT_S, self.drop)

    def drop(self) -> None:
        with suppress(OSError):
            self.client.shutdown(SHUT_RDWR)

    def data_received(self, data: bytes) -> None:
        self._received_bytes += len(data)
        if self._received_bytes > _MAX_REQUEST_BYTES:
            self.drop()
        else:
            super().data_received(data)

    def handle_error(
        self, request: web.BaseRequest, status: int = 500, *_: object, **__: object
    ) -> web.StreamResponse:
        """Reject a malformed request without logging or echoing it."""
        return _text(status, HTTPStatus(status).phrase)


def _content_policy(document: str) -> str:
    """The Content-Security-Policy that allows only the document's own scripts."""
    scripts = re.findall(r"<script[^>]*>(.*?)</script>", document, re.DOTALL)
    digests = [b64encode(sha256(script.encode()).digest()).decode() for script in scripts]
    allowed = " ".join(f"'sha256-{digest}'" for digest in digests) or "'none'"
    return (
        f"default-src 'none'; script-src {allowed}; style-src 'unsafe-inline'; img-src data:; "
        "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    )


def _text(status: int, text: str) -> web.Response:
    return _response(f"{text}\n".encode(errors="replace"), "text/plain", status)


def _response(
    body: bytes, content_type: str, status: int = 200, headers: dict[str, str] | None = None
) -> web.Response:
    headers = _HEADERS | (headers or {})
    response = web.Response(
        body=body, status=status, headers=headers, content_type=content_type, charset="utf-8"
    )
    response.force_close()
    return response
