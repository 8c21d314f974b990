import socket
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from unittest.mock import Mock

import psutil
import pytest
from support.expected_errors import raises
from support.notices import codes

from comlad.system.tcp import ConnectionIndex, TcpCounter, TcpInfo
from comlad_server.network.socket_counters import interfaces
from comlad_server.network.socket_counters.interfaces import LinkCounter, Traffic

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="links are counted on Linux only")


NEW_CONNECTION = TcpInfo(*[0] * len(TcpInfo._fields))._replace(options=1, max_segment_size=1000)


class Counters(dict[str, Traffic]):
    """The traffic of each interface."""

    def carry(self, name: str, up: int, down: int) -> None:
        before = self.get(name, Traffic(0, 0, 0, 0))
        self[name] = Traffic(before[0] + up, before[1] + down, before[2] + 2, before[3] + 1)


@pytest.fixture
def counters(monkeypatch: pytest.MonkeyPatch) -> Counters:
    counters = Counters()
    monkeypatch.setattr(interfaces, "_read_counters", lambda: dict(counters))
    monkeypatch.setattr(interfaces, "_find_interface", lambda address, _: address)
    monkeypatch.setattr(interfaces, "_is_ethernet", lambda name: name != "wg0")
    return counters


def connection_on(interface: str, **totals: int) -> Mock:
    tcp = Mock(addresses=(interface, "192.0.2.1"))  # the name stands for its address
    tcp.read.return_value = NEW_CONNECTION._replace(**totals)
    return tcp


def counter_of(*connections: TcpCounter) -> LinkCounter:
    links = LinkCounter()
    for tcp in connections:
        links.add(tcp)
    return links


class TestLinkCounter:
    def test_counts_each_connection_of_a_shared_interface(self, counters: Counters) -> None:
        left = connection_on("eth0", **uploaded(100, 1))
        right = connection_on("eth0", sent=900, segments_sent=1)
        links = counter_of(left, right)

        counters.carry("eth0", 5000, 5000)

        # Each packet has 66 bytes of headers.
        assert links.count(left, 0) == Traffic(166, 0, 1, 0)
        assert links.count(right, 0) == Traffic(0, 966, 0, 1)
        assert links.rest() == (5000 - 166, 5000 - 966)

    def test_the_rest_has_only_the_new_bytes_of_used_interfaces(self, counters: Counters) -> None:
        counters.carry("veth3", 1000, 1000)
        links = counter_of(connection_on("veth3"), connection_on("veth7"))

        counters.carry("veth3", 100, 900)
        counters.carry("veth7", 10, 90)
        counters.carry("eth0", 1, 9)

        assert links.rest() == (100 + 10, 900 + 90)

    @pytest.mark.usefixtures("counters")
    def test_counts_traffic_once(self) -> None:
        only = connection_on("eth0", **uploaded(100, 1))
        links = counter_of(only)

        links.count(only, 0)

        assert links.count(only, 0) == Traffic(0, 0, 0, 0)

    def test_a_removed_interface_loses_only_its_rest(self, counters: Counters) -> None:
        counters.carry("veth0", 100, 900)
        only = connection_on("veth0", **uploaded(100, 1))
        links = counter_of(only)

        del counters["veth0"]

        assert links.count(only, 0) == Traffic(100 + 66, 0, 1, 0)
        assert links.rest() == (0, 0)

    @pytest.mark.parametrize("is_readable_at_first", [False, True])
    def test_has_no_rest_if_the_counters_were_unreadable(
        self,
        counters: Counters,
        monkeypatch: pytest.MonkeyPatch,
        caplog: pytest.LogCaptureFixture,
        is_readable_at_first: bool,
    ) -> None:
        counters.carry("eth0", 100, 900)
        readings = (
            [{}, PermissionError()] if is_readable_at_first else [PermissionError(), counters]
        )
        monkeypatch.setattr(interfaces, "_read_counters", Mock(side_effect=readings))
        only = connection_on("eth0")
        links = counter_of(only)

        assert (links.count(only, 0) is not None) == is_readable_at_first
        assert links.rest() == (0, 0)
        assert codes(caplog) == ([] if is_readable_at_first else ["link-counters-unreadable"])

    def test_a_replaced_interface_has_no_rest(self, counters: Counters) -> None:
        counters["veth0"] = Traffic(100, 900, 1, 1)
        links = counter_of(connection_on("veth0"))

        counters["veth0"] = Traffic(5000, 500, 5, 5)  # its counters have started again

        assert links.rest() == (0, 0)

    def test_reads_the_received_bytes_of_an_interface_as_the_uplink(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        io = Mock(bytes_recv=1, bytes_sent=2, packets_recv=3, packets_sent=4)
        read = Mock(return_value={"eth0": io})
        monkeypatch.setattr(psutil, "net_io_counters", read)

        assert interfaces._read_counters() == {"eth0": Traffic(1, 2, 3, 4)}
        # psutil would otherwise take a replaced interface for a counter that has wrapped around.
        read.assert_called_once_with(pernic=True, nowrap=False)

    def test_does_not_know_the_traffic_of_an_unknown_connection(self) -> None:
        assert LinkCounter().count(connection_on("eth0"), 0) is None

    def test_needs_linux(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(sys, "platform", "darwin")

        with raises("unavailable", "--count-link"):
            LinkCounter()


class Wire:
    """One connection on an interface. Its headers have 66 bytes, and its segments 1,000."""

    def __init__(self, counters: Counters, name: str = "eth0") -> None:
        self.tcp = connection_on(name)
        self.links = counter_of(self.tcp)
        self._counters = counters
        self._name = name

    def count(self, interface: Traffic, claimed: int = 0, **tcp: int) -> Traffic | None:
        """Set the totals of the interface and of the connection, and count the connection."""
        self.tcp.read.return_value = NEW_CONNECTION._replace(**tcp)
        self._counters[self._name] = interface
        return self.links.count(self.tcp, claimed)


def uploaded(size: int, segments: int) -> dict[str, int]:
    return {"received": size, "segments_received": segments, "data_segments_received": segments}


class TestPacketsThatTheInterfaceMisses:
    @pytest.mark.parametrize("packets", [1, 4, 10])
    def test_every_segment_has_a_header(self, counters: Counters, packets: int) -> None:
        size = 10_000 + 66 * packets
        interface = Traffic(size, size, packets, packets)
        wire = Wire(counters)

        traffic = wire.count(interface, sent=10_000, segments_sent=10, **uploaded(10_000, 10))

        # Ten segments have 10 * 66 bytes of headers.
        assert traffic == Traffic(10_660, 10_660, 10, 10)
        assert wire.links.rest() == (0, 0)

    @pytest.mark.parametrize(("name", "header"), [("eth0", 66), ("wg0", 52), ("fd00::1", 86)])
    def test_the_header_depends_on_the_protocols(
        self, counters: Counters, name: str, header: int
    ) -> None:
        interface = Traffic(0, 10_000 + header, 0, 1)
        wire = Wire(counters, name)

        traffic = wire.count(interface, sent=10_000, segments_sent=10)

        # TCP with timestamps has 32 bytes, IPv4 20, IPv6 40, and Ethernet 14. wg0 has no Ethernet.
        assert traffic == Traffic(0, 10_000 + 10 * header, 0, 10)
        assert wire.links.rest() == (0, 0)

    @pytest.mark.usefixtures("counters")
    def test_a_connection_without_timestamps_has_shorter_headers(self) -> None:
        tcp = connection_on("eth0", options=0, segments_sent=1)

        assert counter_of(tcp).count(tcp, 0) == Traffic(0, 66 - 12, 0, 1)

    def test_keeps_the_tcp_options_that_only_the_interface_saw(self, counters: Counters) -> None:
        wire = Wire(counters)
        traffic = wire.count(Traffic(10_078, 0, 1, 0), **uploaded(10_000, 10))

        # Ten headers of 66 bytes, plus the 78 - 66 bytes of options.
        assert traffic == Traffic(10_660, 0, 10, 0)
        assert wire.links.rest() == (12, 0)

    def test_splits_a_large_packet_that_tcp_counts_as_one_segment(self, counters: Counters) -> None:
        wire = Wire(counters)
        traffic = wire.count(Traffic(9_566, 0, 1, 0), **uploaded(9_500, 1))

        # 9,500 bytes need ten segments, each with a header of 66 bytes.
        assert traffic == Traffic(10_160, 0, 10, 0)
        assert wire.links.rest() == (0, 0)

    def test_counts_packets_once_if_tcp_has_merged_them(self, counters: Counters) -> None:
        interface = Traffic(10_660, 0, 10, 0)
        wire = Wire(counters)

        assert wire.count(interface, **uploaded(10_000, 7)) == interface
        assert wire.links.rest() == (0, 0)

    def test_a_single_lost_byte_needs_a_segment(self, counters: Counters) -> None:
        wire = Wire(counters)
        arp_request = Traffic(60, 0, 1, 0)

        assert wire.count(arp_request, claimed=1) == Traffic(1 + 66, 0, 1, 0)
        assert wire.links.rest() == (60, 0)

    def test_counts_a_lost_packet(self, counters: Counters) -> None:
        interface = Traffic(10_660, 0, 10, 0)
        wire = Wire(counters)

        traffic = wire.count(interface, claimed=1000, **uploaded(10_000, 10))

        # Ten received packets and the lost packet have 1,066 bytes each.
        assert traffic == Traffic(11_726, 0, 11, 0)
        assert wire.links.rest() == (0, 0)

    def test_counts_a_retransmission_on_the_downlink(self, counters: Counters) -> None:
        interface = Traffic(0, 10_066, 0, 1)  # the lost packet never reached the interface
        wire = Wire(counters)

        traffic = wire.count(interface, sent=11_000, retransmitted=1000, segments_sent=11)

        assert traffic == Traffic(0, 11_000 + 11 * 66, 0, 11)
        assert wire.links.rest() == (0, 0)

    def test_counts_a_lost_packet_and_the_sack_options(self, counters: Counters) -> None:
        interface = Traffic(10_660 + 120, 0, 10, 0)
        wire = Wire(counters)

        traffic = wire.count(
            interface, claimed=1000, segments_retransmitted=1, **uploaded(10_000, 10)
        )

        assert traffic == Traffic(11_726, 0, 11, 0)
        assert wire.links.rest() == (120, 0)

    @pytest.mark.parametrize("lost", [0, 1])
    def test_a_lost_packet_does_not_hide_the_resets_of_a_broken_connection(
        self, counters: Counters, lost: int
    ) -> None:
        resets = 5  # of 54 bytes each, because they have no timestamps
        interface = Traffic(10_660 + 54 * resets, 0, 10 + resets, 0)
        wire = Wire(counters)

        traffic = wire.count(interface, claimed=1000 * lost, **uploaded(10_000, 10))

        assert traffic == Traffic(10_660 + 1066 * lost, 0, 10 + lost, 0)
        assert wire.links.rest() == (54 * resets, 0)

    def test_counts_a_lost_packet_once_over_several_readings(self, counters: Counters) -> None:
        interface = Traffic(
            10_660 + 54 * 5 + 100, 0, 10 + 5, 0
        )  # with five resets and some options
        wire = Wire(counters)

        for claimed in (1000, 0, 0):
            wire.count(interface, claimed, **uploaded(10_000, 10))

        # Each of the five packets of no connection can explain one header.
        assert wire.links.rest() == (5 * 66, 0)

    def test_a_merged_packet_is_not_lost(self, counters: Counters) -> None:
        interface = Traffic(10_660 + 100, 0, 10 + 1, 0)
        wire = Wire(counters)

        # The data needs 13 segments. Three were lost, and the kernel has merged three more.
        wire.count(interface, claimed=3000, **uploaded(10_000, 7))

        # Only the eleventh packet belongs to no connection.
        assert wire.links.rest() == (66, 0)

    def test_expects_sack_options_only_right_after_a_loss(self, counters: Counters) -> None:
        wire = Wire(counters)
        tcp = {"segments_retransmitted": 1}
        wire.count(Traffic(2132, 0, 2, 0), **uploaded(2000, 2), **tcp)

        interface = Traffic(10_660 + 500, 0, 10, 0)
        wire.count(interface, claimed=1000, **uploaded(10_000, 10), **tcp)

        # Each of the first two packets may have had 28 bytes of options.
        assert wire.links.rest() == (2 * 28, 0)

    def test_the_rest_is_zero_while_the_interface_lags_behind(self, counters: Counters) -> None:
        wire = Wire(counters)

        wire.count(Traffic(0, 2 * 42, 0, 2), sent=1000, segments_sent=1)

        assert wire.links.rest() == (0, 0)

    def test_counts_a_needless_retransmission_once(self, counters: Counters) -> None:
        wire = Wire(counters)
        interface = Traffic(11_726, 0, 11, 0)
        tcp = uploaded(10_000, 11) | {"segments_retransmitted": 1, "segments_duplicated": 1}

        # The kernel counts the duplicate's segment, and the device reports its data later.
        assert wire.count(interface, **tcp) == Traffic(10_726, 0, 11, 0)
        assert wire.count(interface, claimed=1000, **tcp) == Traffic(1000, 0, 0, 0)
        assert wire.links.rest() == (0, 0)

    def test_counts_a_queued_packet_once(self, counters: Counters) -> None:
        wire = Wire(counters)
        packet = Traffic(0, 1066, 0, 1)

        assert wire.count(Traffic(0, 0, 0, 0), sent=1000, segments_sent=1) == packet
        assert wire.count(packet, sent=1000, segments_sent=1) == Traffic(0, 0, 0, 0)
        assert wire.links.rest() == (0, 0)

    def test_follows_a_segment_counter_that_wraps_around(self, counters: Counters) -> None:
        wire = Wire(counters)
        wire.count(Traffic(0, 0, 0, 0), segments_sent=2**32 - 1)

        assert wire.count(Traffic(0, 0, 0, 0), segments_sent=2) == Traffic(0, 198, 0, 3)
        assert wire.links.rest() == (0, 0)

    def test_counts_a_connection_once_if_a_new_stream_reuses_it(self, counters: Counters) -> None:
        wire = Wire(counters)
        interface = Traffic(10_066, 0, 1, 0)
        wire.count(interface, **uploaded(10_000, 10))

        wire.links.add(wire.tcp)

        assert wire.count(interface, **uploaded(10_000, 10)) == Traffic(0, 0, 0, 0)
        assert wire.links.rest() == (0, 0)


@pytest.mark.parametrize(
    ("addresses", "expected"),
    [(["02:00:00:00:00:01"], True), (["00:00:00:00"], False), ([], False)],
)
def test_only_an_interface_with_a_mac_address_is_ethernet(
    monkeypatch: pytest.MonkeyPatch, addresses: list[str], expected: bool
) -> None:
    entries = [Mock(family=psutil.AF_LINK, address=address) for address in addresses]
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: {"net0": entries})

    assert interfaces._is_ethernet("net0") is expected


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

    assert interfaces._find_interface("172.17.0.1", "192.0.2.1") is None
    assert interfaces._find_interface("172.17.0.1", "172.17.0.2") == "docker0"


def test_an_address_needs_exactly_one_interface(monkeypatch: pytest.MonkeyPatch) -> None:
    addresses = {"eth0:alias": "192.0.2.1", "veth0": "10.0.0.1", "veth1": "10.0.0.1"}
    found = {name: [Mock(family=socket.AF_INET, address=each)] for name, each in addresses.items()}
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: found)

    assert interfaces._find_interface("192.0.2.1", "192.0.2.9") == "eth0"
    assert interfaces._find_interface("10.0.0.1", "192.0.2.9") is None
    assert interfaces._find_interface("10.0.0.2", "192.0.2.9") is None


# Packets to any address of this host take the loopback interface.
@pytest.mark.parametrize("host", sorted(own_addresses()))
def test_a_connection_within_this_host_has_no_interface(host: str) -> None:
    with connection(host) as peer:
        tcp = ConnectionIndex().find(peer)

        assert tcp is not None
        assert tcp.addresses == (host, peer.split(":")[1])
        assert counter_of(tcp).count(tcp, 0) is None
        tcp.close()
