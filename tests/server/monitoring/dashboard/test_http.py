"""Requests to the dashboard's HTTP server, also hostile ones, over loopback."""

import json
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from http.client import HTTPConnection, HTTPResponse
from typing import cast

import pytest
from support.cluster import PATIENCE_S, wait_until

from comlad.errors import ConfigError
from comlad_server.monitoring.dashboard import http_server
from comlad_server.monitoring.dashboard.access import Access
from comlad_server.monitoring.dashboard.http_server import DashboardServer
from comlad_server.monitoring.dashboard.views import RunViews, Update

pytestmark = pytest.mark.central

DOCUMENT = "<!doctype html><script>start()</script>"


class OneRun:
    """In place of `RunViews`: a run "a b" whose view changes when the test says so."""

    def __init__(self) -> None:
        self.number = 1
        self.is_last = False
        self.changed = threading.Condition()

    def list(self) -> bytes:
        return b'[{"id": "a b"}]'

    def find(self, id: str) -> OneRun | None:
        return self if id == "a b" else None

    def next(self, seen: int = 0, patience_s: float = 0.0) -> Update:
        with self.changed:
            self.changed.wait_for(lambda: self.number != seen or self.is_last, patience_s)
            return Update(self.number, b'{"number": %d}' % self.number, self.is_last)

    def change(self, is_last: bool = False) -> None:
        with self.changed:
            self.number = self.number + 1
            self.is_last = is_last
            self.changed.notify_all()


class Server(DashboardServer):
    address: tuple[str, int]


@contextmanager
def served(
    run: OneRun, token: str = "", is_healthy: Callable[[], bool] = lambda: True
) -> Iterator[Server]:
    server = Server(DOCUMENT, cast(RunViews, run), Access(token, "comlad"), None, is_healthy)
    listener = socket.create_server(("127.0.0.1", 0), backlog=128)
    server.address = listener.getsockname()
    with server.serving(listener):
        yield server
    run.change(is_last=True)  # releases the threads that wait for a change


@pytest.fixture
def run() -> OneRun:
    return OneRun()


@pytest.fixture
def server(run: OneRun) -> Iterator[Server]:
    with served(run) as server:
        yield server


def connect(server: Server) -> socket.socket:
    return socket.create_connection(server.address, timeout=PATIENCE_S)


def get(server: Server, path: str, method: str = "GET", **headers: str) -> HTTPResponse:
    host, port = server.address
    connection = HTTPConnection(host, port, timeout=PATIENCE_S)
    connection.request(method, path, headers=headers)
    return connection.getresponse()


def test_has_a_document_a_list_and_views(server: Server) -> None:
    document, runs, view = (get(server, path) for path in ("/", "/runs", "/runs/a%20b"))

    assert document.read().decode() == DOCUMENT
    assert json.loads(runs.read()) == [{"id": "a b"}]
    assert json.loads(view.read()) == {"number": 1}


def test_allows_nothing_but_the_scripts_of_the_document(server: Server) -> None:
    response = get(server, "/")

    policy = response.getheader("Content-Security-Policy", "")
    assert "default-src 'none'; script-src 'sha256-" in policy
    assert "http" not in policy
    assert response.getheader("X-Content-Type-Options") == "nosniff"
    assert response.getheader("Referrer-Policy") == "no-referrer"


def test_sends_an_event_for_each_change_up_to_the_last(run: OneRun, server: Server) -> None:
    events = get(server, "/events?run=a+b")

    first = events.readline() + events.readline()
    run.change()
    second = events.readline() + events.readline()
    assert not server.has_shown_end.is_set()
    run.change(is_last=True)

    assert first == b'data: {"number": 1}\n\n'
    assert second == b'data: {"number": 2}\n\n'
    assert events.read() == b'data: {"number": 3}\n\n'
    assert server.has_shown_end.wait(PATIENCE_S)


def test_says_which_file_is_damaged(
    server: Server, run: OneRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> Update:
        raise ConfigError("out/rounds.jsonl: not written by a run")

    events = get(server, "/events?run=a+b")
    events.readline()
    monkeypatch.setattr(run, "next", fail)
    run.change()
    response = get(server, "/runs/a%20b")

    assert response.status == 500
    assert response.read() == b"out/rounds.jsonl: not written by a run\n"
    assert events.read() in (b"\n", b'\ndata: {"number": 2}\n\n')


def test_shows_the_end_to_a_browser_that_comes_late(run: OneRun, server: Server) -> None:
    run.change(is_last=True)

    assert get(server, "/events?run=a+b").read() == b'data: {"number": 2}\n\n'
    assert server.has_shown_end.wait(PATIENCE_S)


@pytest.mark.parametrize(
    "path",
    ["/runs/../../etc/passwd", "/runs/..%2f..%2fetc%2fpasswd", "/runs/", "/events?run=/etc", "/x"],
)
def test_knows_no_other_paths(server: Server, path: str) -> None:
    response = get(server, path)

    assert response.status == 404
    assert b"etc" not in response.read()


@pytest.mark.parametrize("method", ["POST", "PUT", "DELETE", "OPTIONS"])
def test_changes_nothing(server: Server, method: str) -> None:
    assert get(server, "/", method).status == 405


def test_rejects_an_unknown_method(server: Server) -> None:
    assert get(server, "/", "BREW").status in (400, 405)


def test_answers_head_without_a_body(server: Server) -> None:
    response = get(server, "/", "HEAD")

    assert response.getheader("Content-Length") == str(len(DOCUMENT))
    assert response.read() == b""


@pytest.mark.parametrize(
    ("host", "status"),
    [
        ("localhost:9000", 200),  # forwarded by ssh
        ("127.0.0.1", 200),
        ("[::1]:8080", 200),
        ("evil.example:8080", 403),  # whose DNS entry is 127.0.0.1 now
        ("localhost.evil.example", 403),
        ("127.0.0.1.evil.example", 403),
        ("", 403),
    ],
)
def test_refuses_names_that_another_site_can_give_itself(
    server: Server, host: str, status: int
) -> None:
    assert get(server, "/runs", Host=host).status == status


class TestToken:
    @pytest.fixture
    def server(self, run: OneRun) -> Iterator[Server]:
        with served(run, token="secret") as server:
            yield server

    @pytest.mark.parametrize("path", ["/", "/?token=", "/?token=secre", "/?token=s%C3%A9", "/runs"])
    def test_is_needed(self, server: Server, path: str) -> None:
        response = get(server, path, Cookie="comlad=; other=secret")

        assert response.status == 403
        assert b"token" in response.read()

    def test_becomes_a_cookie(self, server: Server) -> None:
        response = get(server, "/?token=secret", Host="server.example.org")

        cookie, *flags = response.getheader("Set-Cookie", "").split("; ")
        assert (response.status, response.getheader("Location")) == (303, "./")
        assert flags == ["Path=/", "HttpOnly", "SameSite=Lax"]
        again = get(server, "/", Host="server.example.org", Cookie=f"theme=dark; {cookie}")
        assert again.read().decode() == DOCUMENT


def test_tells_orchestrators_whether_devices_can_connect(run: OneRun) -> None:
    is_healthy = True
    with served(run, "secret", lambda: is_healthy) as server:
        before = get(server, "/health", Host="10.0.0.1")
        is_healthy = False
        after = get(server, "/health", Host="10.0.0.1")

    assert (before.status, after.status) == (200, 503)


@pytest.mark.parametrize(
    "request_bytes",
    [
        b"GET /" + b"x" * 20_000 + b" HTTP/1.1\r\n\r\n",
        b"GET / HTTP/1.1\r\n" + b"X: y\r\n" * 5_000 + b"\r\n",
        b"GET / HTTP/1.1\r\nX: " + b"y" * 20_000,
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03\r\n\r\n",
        b"\r\n\r\n",
        b"GET / HTTP/99.x\r\n\r\n",
    ],
)
def test_rejects_malformed_and_endless_requests(server: Server, request_bytes: bytes) -> None:
    with connect(server) as connection:
        connection.sendall(request_bytes)
        if request_bytes.isspace():  # HTTP allows blank lines before a request, so the server waits
            connection.shutdown(socket.SHUT_WR)
        try:
            answer = connection.recv(1000)
        except ConnectionResetError:
            answer = b""

    assert b" 200 " not in answer
    assert get(server, "/").status == 200


@pytest.mark.long
def test_closes_the_oldest_idle_connection_for_a_new_one(server: Server) -> None:
    with ExitStack() as stack:
        idle = [stack.enter_context(connect(server)) for _ in range(200)]

        assert get(server, "/").status == 200
        assert idle[0].recv(1) == b""
        assert all(each.recv(1) == b"" for each in idle[: -http_server._MAX_CONNECTIONS])


def test_drops_a_client_that_does_not_finish_its_request(
    run: OneRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http_server, "_TIMEOUT_S", 0.2)
    with served(run) as server, connect(server) as slow:
        slow.sendall(b"GET / HTTP/1.1\r\n")

        assert slow.recv(1) == b""


def test_drops_a_client_that_does_not_read(run: OneRun, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_server, "_TIMEOUT_S", 0.2)
    monkeypatch.setattr(
        OneRun, "next", lambda *_: Update(time.monotonic_ns(), b"x" * 10**7, is_last=False)
    )
    with served(run) as server, connect(server) as lazy:
        lazy.sendall(b"GET /events?run=a+b HTTP/1.0\r\nHost: localhost\r\n\r\n")
        wait_until(lambda: server.streams == 1, "the stream")

        wait_until(lambda: server.streams == 0, "its end")


def test_has_at_most_sixteen_streams(run: OneRun, server: Server) -> None:
    streams = [get(server, "/events?run=a+b") for _ in range(http_server._MAX_STREAMS)]

    refused = get(server, "/events?run=a+b")
    run.change(is_last=True)

    assert refused.status == 503
    assert b"16" in refused.read()
    assert all(b'"number": 2' in stream.read() for stream in streams)
    server.wait_for_streams(PATIENCE_S)
    assert server.streams == 0
