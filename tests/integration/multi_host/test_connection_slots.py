"""Devices connect and reconnect while a peer on their address holds idle connections."""

import selectors
import socket
import ssl
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import Event, Thread

import pytest
from support.cluster import PATIENCE_S, SMALL, Server, serving, wait_until
from support.http2 import PREFACE, _frame, _request
from support.scripts.stranger import Stranger

from comlad.config.arguments import split_address
from comlad_deploy.local import server_command
from comlad_server.network.security.slots import SPARE_CONNECTIONS

pytestmark = [pytest.mark.integration, pytest.mark.long]
resource = pytest.importorskip("resource")

# Handshakes are slow, so most cases use a server whose file limit allows only 236 connections.
FEW_FILES = 600
# The peer opens connections in batches, and takes at least this long to replace them all.
BATCH = 20
RENEWAL_S = 10.0
HANDSHAKE = PREFACE + _frame(4, 0, 0, b"") + _frame(4, 1, 0, b"")  # SETTINGS and their ACK
CALL = HANDSHAKE + _request(1, "/comlad.v1.TrainingService/Train")
# For each state: whether the server uses TLS, whether the peer does, and the bytes that it sends.
STATES = {
    "bare-tcp": (True, False, b""),
    "tls-handshake": (True, True, b""),
    "http2-handshake": (False, False, HANDSHAKE),
    "call-without-join": (True, True, CALL),
}


@pytest.fixture(autouse=True)
def enough_files() -> Iterator[None]:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 4096), hard))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def tls_context(keys: Path) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(keys / "ca.pem")
    context.load_cert_chain(keys / "cert.pem", keys / "key.pem")
    context.set_alpn_protocols(["h2"])
    return context


def is_closed(connection: socket.socket) -> bool:
    try:
        return not connection.recv(2**16)
    except BlockingIOError, ssl.SSLWantReadError:
        return False
    except OSError:
        return True


@contextmanager
def holding(connect: Callable[[], socket.socket], count: int) -> Iterator[None]:
    """Try to hold `count` connections, and replace those that the server closes."""
    has_filled = Event()
    should_stop = Event()
    held: set[socket.socket] = set()

    def hold(selector: selectors.BaseSelector) -> None:
        attempts = 0
        while not should_stop.is_set():
            for _ in range(min(count - len(held), BATCH)):
                attempts += 1
                with suppress(OSError):
                    connection = connect()
                    connection.setblocking(False)
                    selector.register(connection, selectors.EVENT_READ, connection)
                    held.add(connection)
            if attempts >= count:
                has_filled.set()
                should_stop.wait(BATCH * RENEWAL_S / count)

            for key, _ in selector.select(0):
                if is_closed(key.data):
                    selector.unregister(key.data)
                    held.remove(key.data)
                    key.data.close()

    with selectors.DefaultSelector() as selector:
        thread = Thread(target=hold, args=[selector])
        thread.start()
        try:
            assert has_filled.wait(PATIENCE_S)
            yield
        finally:
            should_stop.set()
            thread.join()
            for connection in held:
                connection.close()


def count_departures(server: Server) -> int:
    return len(server.logged("gone")) + len(server.logged("not_ready"))


@pytest.mark.parametrize("state", STATES)
def test_devices_join_and_stay_while_idle_connections_are_renewed(
    state: str, tmp_path: Path, keys: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    has_tls, has_certificate, opening = STATES[state]
    context = tls_context(keys / "device-3")
    count = SPARE_CONNECTIONS + 100
    if state != "bare-tcp":
        count = FEW_FILES // 2
        limited = ["sh", "-c", f'ulimit -n {FEW_FILES} && exec "$@"', "sh"]
        monkeypatch.setattr(
            "support.cluster.server_command", lambda *args: limited + server_command(*args)
        )

    def connect() -> socket.socket:
        connection = socket.create_connection(split_address(server.address), PATIENCE_S)
        if has_certificate:
            connection = context.wrap_socket(connection, server_hostname="comlad-server")
        with suppress(OSError):  # the server has refused it
            connection.sendall(opening)
        return connection

    def join(device: int) -> Stranger:
        return Stranger(server.address, [device], keys / f"device-{device}" if has_tls else None)

    with serving(SMALL, tmp_path, "--log-format", "json", keys=keys if has_tls else None) as server:
        with join(0) as earlier, holding(connect, count):
            wait_until(lambda: server.says("of them from 127.0.0.1"), "the warning")
            for _ in range(2):
                with join(1) as later:
                    assert later.welcome.token
                    departures = count_departures(server)
                wait_until(lambda n=departures: count_departures(server) > n, "its end")  # type: ignore[misc]

            assert earlier.call.is_active()
