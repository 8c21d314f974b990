import errno
import os
import socket
import struct
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing
from typing import Any, NamedTuple
from unittest.mock import Mock

import pytest
from support.cluster import wait_until
from support.expected_errors import raises

from comlad.system.tcp import CongestionControl, ConnectionIndex, TcpCounter

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="TCP is counted on Linux only")


class Pair(NamedTuple):
    """Both ends of a connection, and gRPC's name for the client."""

    client: socket.socket
    accepted: socket.socket
    peer: str

    def upload(self, size: int) -> None:
        self.client.sendall(bytes(size))
        self.accepted.recv(size, socket.MSG_WAITALL)

    def close(self) -> None:
        self.client.close()
        self.accepted.close()


class Host(ExitStack):
    """A listening socket with an index of its connections."""

    def __init__(self) -> None:
        super().__init__()
        self.index = ConnectionIndex()
        self._listener = self.enter_context(socket.create_server(("127.0.0.1", 0)))

    def connect(self) -> Pair:
        client = socket.create_connection(self._listener.getsockname())
        accepted, (host, port) = self._listener.accept()
        return self.enter_context(closing(Pair(client, accepted, f"ipv4:{host}:{port}")))

    def count(self, pair: Pair) -> TcpCounter:
        counter = self.index.find(pair.peer)
        assert counter is not None
        return self.enter_context(closing(counter))


@pytest.fixture
def host() -> Iterator[Host]:
    with Host() as host:
        yield host


class TestConnectionIndex:
    def test_finds_each_connection_in_any_order(self, host: Host) -> None:
        pairs = {size: host.connect() for size in (30, 10, 40, 20)}
        for size, pair in pairs.items():
            pair.upload(size)

        assert [host.count(pairs[size]).read().received for size in sorted(pairs)] == sorted(pairs)

    @pytest.mark.parametrize("was_counted", [False, True])
    def test_notices_a_reused_descriptor(self, host: Host, was_counted: bool) -> None:
        old = host.connect()
        other = host.connect()
        host.count(other)  # indexes the older connection on its way
        if was_counted:
            host.count(old)
        new = host.connect()
        os.dup2(new.accepted.fileno(), old.accepted.fileno())
        new.accepted.close()
        new.client.sendall(bytes(7))
        old.accepted.recv(7, socket.MSG_WAITALL)

        if not was_counted:
            assert host.index.find(old.peer) is None
        assert host.count(new).read().received == 7

    @pytest.mark.parametrize("at_once", [1, 100])
    def test_examines_few_descriptors_per_connection(
        self, host: Host, at_once: int, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        def join() -> int:
            fstat.reset_mock()
            for _ in range(100 // at_once):
                for pair in reversed([host.connect() for _ in range(at_once)]):
                    host.count(pair)
            return fstat.call_count

        monkeypatch.setattr(os, "fstat", fstat := Mock(wraps=os.fstat))
        monkeypatch.setattr(os, "listdir", listdir := Mock(wraps=os.listdir))

        assert join() + 200 >= join()
        listdir.assert_not_called()

    def test_finds_the_open_connection_to_a_port(self, host: Host) -> None:
        old = host.connect()
        new = host.connect()
        old.client.shutdown(socket.SHUT_RDWR)

        counter = host.index.find_by_port(new.accepted.getsockname()[1])

        assert counter is not None
        with closing(counter):
            assert counter.socket.getsockname() == new.client.getsockname()

    @pytest.mark.parametrize("peer", ["unix:/run/socket", "ipv4:192.0.2.1:9", "ipv6:%5B::1%5D:9"])
    def test_does_not_find_an_unknown_peer(self, peer: str) -> None:
        assert ConnectionIndex().find(peer) is None


class TestTcpCounter:
    def test_reports_progress_in_both_directions(self, host: Host) -> None:
        pair = host.connect()
        counter = host.count(pair)

        pair.upload(100)
        pair.accepted.sendall(bytes(900))

        wait_until(lambda: counter.transferred() == 1000, "the acknowledgment")
        assert (counter.read().received, counter.read().sent_once) == (100, 900)

    def test_keeps_the_counts_of_a_lost_connection(self, host: Host) -> None:
        pair = host.connect()
        counter = host.count(pair)
        pair.upload(100)

        pair.client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        pair.close()
        counter.close()

        assert (counter.read().received, counter.read().is_open) == (100, False)


def connection(*, is_remote: bool = True, rtt_us: int = 40_000, error: int = 0) -> Any:
    """A counter whose socket records the selected `algorithm`, or refuses it with an errno."""

    def setsockopt(_: int, option: int, value: object) -> None:
        if option == socket.TCP_CONGESTION:
            if error:
                raise OSError(error, "refused")
            tcp.algorithm = value

    tcp = Mock(is_remote=is_remote, algorithm=None, socket=Mock(setsockopt=setsockopt))
    tcp.read().min_rtt_us = rtt_us
    return tcp


@pytest.mark.parametrize(
    ("choice", "is_remote", "algorithm"),
    [
        ("auto", True, b"bbr"),
        ("auto", False, None),
        ("system", True, None),
        ("reno", True, b"reno"),
        ("reno", False, b"reno"),
    ],
)
def test_selects_the_algorithm(choice: str, is_remote: bool, algorithm: bytes | None) -> None:
    tcp = connection(is_remote=is_remote)

    assert CongestionControl(choice).apply(tcp, "192.0.2.1:1") is None
    assert tcp.algorithm == algorithm


def test_limits_unsent_data_even_if_python_lacks_the_option(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(socket, "TCP_NOTSENT_LOWAT", raising=False)  # as in conda-forge's builds
    tcp = connection()
    tcp.socket = host.connect().client

    CongestionControl("system").apply(tcp, "192.0.2.1:1")

    assert tcp.socket.getsockopt(socket.IPPROTO_TCP, 25) == 2**16


def test_leaves_a_lan_connection_alone() -> None:
    tcp = connection(rtt_us=200)

    assert CongestionControl().apply(tcp, "192.0.2.1:1") is None
    assert tcp.algorithm is None


@pytest.mark.parametrize(("error", "fix"), [(errno.ENOENT, "modprobe"), (errno.EPERM, "sysctl")])
def test_warns_once_with_the_fix(error: int, fix: str) -> None:
    congestion = CongestionControl()

    first, second = (congestion.apply(connection(error=error), "192.0.2.1:1") for _ in range(2))

    assert fix in str(first)
    assert (second, congestion.warnings) == (None, [first])


def test_warns_on_a_different_system_except_on_loopback(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "platform", "darwin")
    congestion = CongestionControl()

    assert congestion.apply(None, "[::1]:1") is None
    assert congestion.apply(None, "192.0.2.1:1") is not None


def test_refuses_an_unknown_algorithm() -> None:
    with raises("unavailable", "--congestion"):
        CongestionControl("fastest")
