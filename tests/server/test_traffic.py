import socket
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from unittest.mock import Mock

import psutil
import pytest
from expected_errors import raises

from comlad.process.tcp import ConnectionIndex
from comlad.runs import Traffic
from comlad_server import _traffic
from comlad_server._stream import Stream
from comlad_server._traffic import LinkCounter

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="links are counted on Linux only")


async def write(_: bytes) -> None: ...


class Counters(dict[str, Traffic]):
    """The traffic of each interface."""

    def carry(self, name: str, up: int, down: int) -> None:
        before = self.get(name, Traffic(0, 0, 0, 0))
        self[name] = Traffic(before[0] + up, before[1] + down, before[2] + 2, before[3] + 1)


@pytest.fixture
def counters(monkeypatch: pytest.MonkeyPatch) -> Counters:
    counters = Counters()
    monkeypatch.setattr(_traffic, "_read_counters", lambda: dict(counters))
    monkeypatch.setattr(_traffic, "_find_interface", lambda address, _: address)
    return counters


def stream(interface: str, *devices: int) -> Stream:
    stream = Stream(devices, write)
    stream.tcp = Mock(addresses=(interface, "192.0.2.1"))  # the name stands for its address
    return stream


def counter_of(*streams: Stream) -> LinkCounter:
    links = LinkCounter()
    for stream in streams:
        links.add(stream)
    return links


class TestLinkCounter:
    def test_charges_an_interface_to_its_only_stream(self, counters: Counters) -> None:
        counters.carry("veth3", 1000, 1000)
        left = stream("veth3", 3)
        right = stream("veth7", 7, 5)
        links = counter_of(left, right)

        counters.carry("veth3", 100, 900)
        counters.carry("veth7", 10, 90)

        assert list(links.count([left, right], [])) == [
            ((3,), Traffic(100, 900, 2, 1)),
            ((7, 5), Traffic(10, 90, 2, 1)),
        ]

    def test_charges_a_shared_interface_to_all_its_devices_together(
        self, counters: Counters
    ) -> None:
        streams = [stream("eth0", 2), stream("eth0", 0, 1)]
        links = counter_of(*streams)

        counters.carry("eth0", 100, 900)

        assert list(links.count(streams, [])) == [((0, 1, 2), Traffic(100, 900, 2, 1))]

    def test_counts_an_interface_later_if_other_streams_use_it(self, counters: Counters) -> None:
        early = stream("eth0", 0)
        late = stream("eth0", 1)
        links = counter_of(early, late)
        counters.carry("eth0", 100, 900)

        assert list(links.count([late], [early])) == []
        ((_, traffic),) = links.count([early, late], [])
        assert traffic == Traffic(100, 900, 2, 1)

    def test_counts_traffic_once(self, counters: Counters) -> None:
        only = stream("eth0", 0)
        links = counter_of(only)
        counters.carry("eth0", 100, 900)

        list(links.count([only], []))

        assert list(links.count([only], [])) == [((0,), Traffic(0, 0, 0, 0))]

    def test_does_not_know_the_traffic_of_a_removed_interface(self, counters: Counters) -> None:
        counters.carry("veth0", 100, 900)
        only = stream("veth0", 0)
        links = counter_of(only)

        del counters["veth0"]

        assert list(links.count([only], [])) == [((0,), None)]

    @pytest.mark.parametrize("is_readable_at_first", [False, True])
    def test_does_not_know_the_traffic_if_the_counters_were_unreadable(
        self, counters: Counters, monkeypatch: pytest.MonkeyPatch, is_readable_at_first: bool
    ) -> None:
        counters.carry("eth0", 100, 900)
        readings = (
            [{}, PermissionError()] if is_readable_at_first else [PermissionError(), counters]
        )
        monkeypatch.setattr(_traffic, "_read_counters", Mock(side_effect=readings))
        only = stream("eth0", 0)

        assert list(counter_of(only).count([only], [])) == [((0,), None)]

    def test_does_not_know_the_traffic_of_an_unknown_connection(self) -> None:
        only = Stream((0,), write)

        assert list(counter_of(only).count([only], [])) == [((0,), None)]

    def test_needs_linux(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(sys, "platform", "darwin")

        with raises("unavailable", "--count-link"):
            LinkCounter()


@contextmanager
def connection(host: str) -> Iterator[str]:
    """A connection of this process with itself; yields the peer's name as in gRPC.

    The name is the one at the accepting end: packets from the address of docker0 get that of
    another interface even on this host.
    """
    with socket.create_server((host, 0)) as server:
        with socket.create_connection(server.getsockname()):
            with server.accept()[0] as accepted:
                yield "ipv4:{}:{}".format(*accepted.getpeername())


def own_addresses() -> set[str]:
    """Loopback, and the address of the default route. Other interfaces may come and go."""
    with socket.socket(type=socket.SOCK_DGRAM) as probe, suppress(OSError):
        probe.connect(("192.0.2.1", 9))  # sends nothing
        return {"127.0.0.1", probe.getsockname()[0]}
    return {"127.0.0.1"}


def test_a_peer_on_a_different_interface_of_this_host_is_local(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    addresses = {"eth0": "192.0.2.1", "docker0": "172.17.0.1"}
    found = {name: [Mock(family=socket.AF_INET, address=each)] for name, each in addresses.items()}
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: found)

    assert _traffic._find_interface("172.17.0.1", "192.0.2.1") is None
    assert _traffic._find_interface("172.17.0.1", "172.17.0.2") == "docker0"


# Packets to any address of this host take the loopback interface.
@pytest.mark.parametrize("host", sorted(own_addresses()))
def test_a_connection_within_this_host_has_no_interface(host: str) -> None:
    with connection(host) as peer:
        local = Stream((0,), write)
        local.tcp = ConnectionIndex().find(peer)
        links = counter_of(local)

        assert local.tcp is not None
        assert local.tcp.addresses == (host, peer.split(":")[1])
        assert list(links.count([local], [])) == [((0,), None)]
        local.tcp.close()
