"""Each term of a connection's byte count, with kernel counters that the test sets."""

import asyncio
from unittest.mock import Mock

import pytest
from support.simulated_clock import simulate

from comlad.system.tcp import ConnectionIndex, TcpCounter, TcpInfo
from comlad.v1 import training_pb2 as pb
from comlad_server.connections.streams import Stream
from comlad_server.ledger import (
    Account,
    ByteCount,
    Direction,
    OutgoingMessage,
    Purpose,
    traffic_counter,
)
from comlad_server.ledger.interfaces import LinkCounter
from comlad_server.ledger.traffic_counter import TrafficCounter

# The kernel's numbers for two states of a connection.
ESTABLISHED = 1
CLOSED = 7
NO_TRAFFIC = TcpInfo(*[0] * len(TcpInfo._fields))._replace(state=ESTABLISHED)


async def write(_: bytes) -> None: ...


class Link:
    """The successive connections of device 0 while a round is open."""

    def __init__(self) -> None:
        self.round = ByteCount(2)
        self.links = Mock(LinkCounter)
        self.links.count.return_value = None
        self.links.rest.return_value = (0, 0)
        self.traffic = TrafficCounter(2, links=self.links)
        self.traffic.begin_round(0, self.round)

    def connect(self, *, is_ready: bool = True) -> None:
        self.tcp = Mock(TcpCounter, is_remote=False)
        self.tcp.read.return_value = NO_TRAFFIC
        self.stream = Stream((0,), write, "ipv4:192.0.2.1:1234")
        self.traffic.add(self.stream)
        if is_ready:
            self.traffic.mark_ready(self.stream)

    def disconnect(self) -> None:
        self.set_counters(state=CLOSED)
        self.traffic.remove(self.stream)

    def set_counters(self, **totals: int) -> None:
        self.tcp.read.return_value = self.tcp.read()._replace(**totals)

    def count(self) -> None:
        self.traffic.count([self.stream])

    def claim(self, **report: int) -> int:
        """Report retransmissions, and return the round's total of retransmitted bytes."""
        request = pb.ReportRetransmissionsRequest(**report)
        self.traffic.count_retransmissions(self.stream.peer, request)
        self.count()
        return self.round.framing()["up"]["retransmitted"]


@pytest.fixture
def link(monkeypatch: pytest.MonkeyPatch) -> Link:
    link = Link()
    monkeypatch.setattr(ConnectionIndex, "find", lambda *_: link.tcp)
    monkeypatch.setattr(TrafficCounter, "_schedule_sweep", lambda _: None)  # it needs an event loop
    return link


def up_and_down(account: Account, layer: str = "tcp") -> tuple[int, int]:
    return account.bytes["up"][layer], account.bytes["down"][layer]


def test_charges_each_byte_once_to_the_setup_or_the_round(link: Link) -> None:
    link.connect(is_ready=False)
    link.set_counters(received=10, sent=20)
    link.traffic.mark_ready(link.stream)
    link.set_counters(received=110, sent=220, retransmitted=50)  # `sent` includes these 50
    link.count()
    link.traffic.end_round()
    link.set_counters(received=111, sent=222)
    link.disconnect()

    assert up_and_down(link.round.total()) == (100, 200)
    assert up_and_down(link.traffic.unrecorded()[Purpose.SETUP]) == (11, 22)


def test_charges_a_stream_that_never_becomes_ready_to_the_setup(link: Link) -> None:
    link.connect(is_ready=False)
    link.set_counters(received=10, sent=20)
    link.disconnect()

    assert up_and_down(link.traffic.unrecorded()[Purpose.SETUP]) == (10, 20)


@pytest.mark.parametrize(("position", "messages"), [(149, 0), (150, 1), (249, 1), (250, 2)])
def test_counts_a_message_once_its_last_byte_has_left(
    link: Link, position: int, messages: int
) -> None:
    link.connect()
    link.set_counters(sent=37, retransmitted=7, unsent=20)  # the messages start at 37 − 7 + 20 = 50
    message = OutgoingMessage((0,), size=100, payload=80, parts=())
    for _ in range(2):
        link.traffic.count_when_sent(link.stream.peer, message)

    link.set_counters(sent=position + 7)
    link.count()

    assert up_and_down(link.round.total(), "message") == (0, 100 * messages)
    assert up_and_down(link.round.total(), "payload") == (0, 80 * messages)


def test_a_device_can_claim_at_most_the_bytes_that_have_arrived(link: Link) -> None:
    link.connect()
    link.set_counters(received=100)

    # Each report is a total, so a lower or repeated one adds nothing.
    counted = [link.claim(bytes=total) for total in (30, 10, 30, 99, 101, 10**9)]

    assert counted == [30, 30, 30, 99, 100, 100]
    assert up_and_down(link.round.total()) == (200, 0)


def test_the_link_count_gets_only_the_accepted_claim(link: Link) -> None:
    link.connect()
    link.set_counters(received=100)

    link.claim(bytes=101)

    link.links.count.assert_called_with(link.tcp, 100)


# TCP acknowledges the SYN as one byte, so 100 received bytes explain at most 101.
@pytest.mark.parametrize(("acknowledged", "lost"), [(101, 40), (102, 0)])
def test_counts_the_bytes_that_a_broken_connection_has_lost(
    link: Link, acknowledged: int, lost: int
) -> None:
    link.connect()
    link.set_counters(received=100)
    link.disconnect()
    link.connect()

    assert link.claim(bytes=3, previous_sent=140, previous_acknowledged=acknowledged) == 3 + lost


@pytest.mark.parametrize("has_record", [False, True])
def test_only_a_round_without_a_record_is_recovery(link: Link, has_record: bool) -> None:
    link.connect()
    link.set_counters(received=100)
    link.traffic.counter(link.stream).add_message(Direction.UP, [(0,)], size=60)
    if has_record:
        link.traffic.forget_round(0)

    link.traffic.close()

    unrecorded = {purpose: up_and_down(each) for purpose, each in link.traffic.unrecorded().items()}
    assert unrecorded == ({} if has_record else {Purpose.RECOVERY: (100, 0)})


def test_two_streams_share_a_connection_only_while_both_are_open(link: Link) -> None:
    link.connect()
    second = Stream((1,), write, link.stream.peer)

    link.set_counters(received=100)
    link.traffic.add(second)
    link.set_counters(received=120)
    link.traffic.remove(second)
    link.set_counters(received=123)
    link.count()

    total = link.round.total()
    (shared,) = total.streams
    assert total.devices["up"]["tcp"] == [100 + 3, 0]
    assert (shared["devices"], shared["up"]["tcp"]) == ([0, 1], 20)


def test_the_rest_of_an_interface_belongs_to_no_device(link: Link) -> None:
    link.links.rest.return_value = (42, 84)

    link.traffic.close()

    unrequested = link.traffic.unrecorded()[Purpose.UNREQUESTED]
    assert up_and_down(unrequested, "link") == (42, 84)
    assert unrequested.no_device == unrequested.bytes


# Devices report every 0.25 s, and the round trip takes 0.2 s. The reports are therefore due
# 2 × (0.25 + 0.2) = 0.9 s after the end of the run. The limit is 2.5 s.
@pytest.mark.parametrize(
    ("is_remote", "is_interrupted", "drains_at", "ended_at", "expected_s"),
    [
        pytest.param(False, True, 9, 0, 0, id="local device"),
        pytest.param(True, False, 0, 0, 0.9, id="reports"),
        pytest.param(True, False, 1.5, 0, 1.5, id="queued data"),
        pytest.param(True, False, 9, 0, 2.5, id="stalled link"),
        pytest.param(True, True, 0, 0, 2.5, id="interrupted"),
        pytest.param(True, True, 0, -2, 0.5, id="ended earlier"),
    ],
)
def test_waits_briefly_for_the_last_bytes_of_remote_devices(
    link: Link,
    monkeypatch: pytest.MonkeyPatch,
    *,
    is_remote: bool,
    is_interrupted: bool,
    drains_at: float,
    ended_at: float,
    expected_s: float,
) -> None:
    link.connect()
    link.tcp.is_remote = is_remote
    link.set_counters(rtt_us=200_000, unsent=1)

    async def settle() -> None:
        loop = asyncio.get_running_loop()
        monkeypatch.setattr(traffic_counter, "time", Mock(monotonic=loop.time))
        loop.call_at(drains_at, lambda: link.set_counters(unsent=0))
        await link.traffic.settle(ended_at, is_interrupted=is_interrupted)

    assert simulate(settle()) == pytest.approx(expected_s, abs=0.06)  # it polls every 0.05 s


def test_a_round_has_the_tcp_bytes_of_a_message_from_an_unsampled_device(link: Link) -> None:
    link.connect()
    link.set_counters(received=114)
    link.traffic.counter(link.stream).add_message(
        Direction.UP, [(0,)], 100, purpose=Purpose.UNREQUESTED
    )

    link.traffic.count([])

    assert link.round.accounts()[Purpose.UNREQUESTED].bytes["up"]["tcp"] == 114


def test_losses_that_are_reported_after_the_last_round_are_not_setup(link: Link) -> None:
    link.connect()
    link.set_counters(received=100)
    link.count()
    link.traffic.end_round()

    link.claim(bytes=30)

    assert link.traffic.unrecorded()[Purpose.ROUNDS].bytes["up"]["tcp"] == 30


def test_the_order_of_downloads_on_a_connection_creates_no_new_entry(link: Link) -> None:
    for port, devices in enumerate([(0, 1), (1, 0)]):
        link.tcp = Mock(TcpCounter, is_remote=False)
        link.tcp.read.return_value = NO_TRAFFIC
        for device in devices:
            link.traffic.add_call(f"ipv4:192.0.2.1:{port}", Stream((device,), write))
        link.set_counters(sent=100)

    link.traffic.close()

    (shared,) = link.traffic.unrecorded()[Purpose.SETUP].streams
    assert (shared["devices"], shared["down"]["tcp"]) == ([0, 1], 200)
