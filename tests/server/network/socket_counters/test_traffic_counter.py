"""Each term of a connection's byte count, with kernel counters and a clock that the test sets."""

import asyncio
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import Any
from unittest.mock import Mock

import pytest

from comlad.system.tcp import ConnectionIndex, TcpInfo
from comlad.v1 import training_pb2 as pb
from comlad_server.ledger.accounts import Accounts, Direction, Purpose, add_accounts, total_of
from comlad_server.ledger.byte_count import ByteCount, OutgoingMessage
from comlad_server.network.socket_counters import traffic_counter
from comlad_server.network.socket_counters.interfaces import LinkCounter, Traffic
from comlad_server.network.socket_counters.traffic_counter import TrafficCounter

UP = Direction.UP
DOWN = Direction.DOWN
DEVICES = 6
# The kernel's numbers for two states of a connection.
ESTABLISHED = 1
CLOSED = 7
NO_TRAFFIC = TcpInfo(*[0] * len(TcpInfo._fields))._replace(state=ESTABLISHED)


@dataclass(eq=False)
class Connection:
    """The kernel's view of a TCP connection."""

    info: TcpInfo = NO_TRAFFIC
    is_remote: bool = False

    def set(self, **fields: int) -> None:
        self.info = self.info._replace(**fields)

    def carry(self, up: int, down: int = 0) -> None:
        self.set(received=self.info.received + up, sent=self.info.sent + down)


class Descriptor:
    """Stands in for a `TcpCounter`."""

    def __init__(self, connection: Connection) -> None:
        self.is_remote = connection.is_remote
        self.final: TcpInfo | None = None
        self._connection = connection

    def read(self) -> TcpInfo:
        return self.final or self._connection.info

    def close(self) -> None:
        self.final = self.read()


@dataclass(eq=False)
class Stream:
    devices: tuple[int, ...]
    peer: str


@dataclass
class Clock:
    """Stands in for the module `time`, the module `asyncio` and its event loop."""

    now: float = 0
    timers: list[tuple[float, Callable[[], None]]] = field(default_factory=list)

    def monotonic(self) -> float:
        return self.now

    def get_running_loop(self) -> Clock:
        return self

    def call_later(self, seconds: float, callback: Callable[[], None]) -> Any:
        timer = (self.now + seconds, callback)
        self.timers.append(timer)
        return Timer(cancel=lambda: self.timers.remove(timer))

    async def sleep(self, seconds: float) -> None:
        self.advance(seconds)

    def advance(self, seconds: float) -> None:
        self.now = round(self.now + seconds, 6)
        for timer in list(self.timers):
            due_at, callback = timer
            if due_at <= self.now:
                self.timers.remove(timer)
                callback()


@dataclass
class Timer:
    cancel: Callable[[], None]


class Server:
    """A traffic counter with its surroundings."""

    def __init__(self) -> None:
        self.clock = Clock()
        self.start()

    def start(self, earlier: Accounts | None = None, links: LinkCounter | None = None) -> None:
        self.connections: dict[str, Connection] = {}  # by peer
        self.descriptors: list[Descriptor] = []
        self.saved: list[Accounts] = []
        self.traffic = TrafficCounter(DEVICES, earlier, self.saved.append, links)

    def find(self, peer: str) -> Descriptor | None:
        if peer not in self.connections:
            return None
        self.descriptors.append(Descriptor(self.connections[peer]))
        return self.descriptors[-1]

    @property
    def open_descriptors(self) -> int:
        return sum(descriptor.final is None for descriptor in self.descriptors)

    def connect(self, peer: str = "a", *, is_remote: bool = False) -> Connection:
        self.connections[peer] = Connection(is_remote=is_remote)
        return self.connections[peer]

    def admit(self, *devices: int, peer: str = "a") -> Stream:
        stream = Stream(devices, peer)
        self.traffic.add(stream)
        return stream

    def join(self, *devices: int, peer: str = "a") -> Stream:
        stream = self.admit(*devices, peer=peer)
        self.traffic.mark_ready(stream)
        return stream

    def disconnect(self, stream: Stream) -> None:
        self.connections[stream.peer].set(state=CLOSED)
        self.traffic.remove(stream)

    def begin_round(self, round: int = 0) -> ByteCount:
        count = ByteCount(DEVICES)
        self.traffic.begin_round(round, count)
        return count

    def claim(self, peer: str = "a", **report: int) -> int:
        return self.traffic.count_retransmissions(peer, pb.ReportRetransmissionsRequest(**report))

    def final_uploads(self) -> dict[tuple[object, ...], int]:
        self.traffic.close()
        return sizes(self.traffic.unrecorded())


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Server:
    server = Server()
    monkeypatch.setattr(ConnectionIndex, "find", lambda _, peer: server.find(peer))
    monkeypatch.setattr(traffic_counter, "asyncio", server.clock)
    monkeypatch.setattr(traffic_counter, "time", server.clock)
    return server


def sizes(
    accounts: Accounts, direction: str = "up", layer: str = "tcp"
) -> dict[tuple[object, ...], int]:
    """The bytes of each entry. A key is the purpose, followed by the ids of the owners."""
    entries: dict[tuple[object, ...], int] = {}
    for purpose, account in accounts.items():
        for device, size in enumerate(account.devices[direction].get(layer, [])):
            entries[purpose, device] = size
        for stream in account.streams:
            layers = stream["up"] if direction == "up" else stream["down"]
            entries[purpose, *stream["devices"]] = layers.get(layer, 0)
    return {key: size for key, size in entries.items() if size}


class RandomRun:
    """A server whose peers connect, join, send and leave in any order."""

    def __init__(self, server: Server, rng: Random) -> None:
        self.server = server
        self.rng = rng
        self.streams: list[Stream] = []
        self.open_round: tuple[int, ByteCount] | None = None
        self.records: Accounts = {}
        self.expected = Counter[str]()  # the TCP bytes of each direction

    def step(self, number: int) -> None:
        server = self.server
        traffic = server.traffic
        rng = self.rng
        peer = rng.choice("abc")
        streams = [stream for stream in self.streams if stream.peer == peer]
        connection = server.connections.get(peer)
        if connection is None or not (connection.info.is_open or streams):
            connection = server.connect(peer)  # it may reuse an address
            traffic.add_call(peer)

        if connection.info.is_open:
            up, down = rng.choices([0, 50, 20_000], k=2)
            connection.carry(up, down)
            self.expected.update(up=up, down=down)
            traffic.note(peer, rng.choice([UP, DOWN]), rng.choice(list(Purpose)), up)

        idle = set(range(DEVICES)).difference(*(stream.devices for stream in self.streams))
        match rng.randrange(9):
            case 0 | 1 if idle and connection.info.is_open:
                devices = rng.sample(sorted(idle), min(len(idle), rng.randint(1, 2)))
                self.streams.append(server.admit(*devices, peer=peer))
            case 2 if streams:
                traffic.mark_ready(rng.choice(streams))
            case 3 if streams:
                self.streams.remove(streams[0])
                traffic.remove(streams[0])
            case 4 if self.streams:
                traffic.add_call(peer, rng.choice(self.streams))
            case 5:
                self.expected["up"] += server.claim(peer, bytes=rng.randrange(1000))
            case 6:
                connection.set(state=CLOSED)
            case 7:
                server.clock.advance(1)
            case 8:
                self.switch_round(number)

    def switch_round(self, number: int) -> None:
        if self.open_round is None:
            self.open_round = (number, self.server.begin_round(number))
            return

        round, count = self.open_round
        self.open_round = None
        self.server.traffic.count(self.streams)
        self.server.traffic.end_round()
        if self.rng.random() < 0.7:
            self.records = add_accounts(self.records, count.accounts())
            self.server.traffic.forget_round(round)


def test_every_byte_is_counted_once_in_any_order_of_events(server: Server) -> None:
    rng = Random(0)
    saved: Accounts = {}
    records: Accounts = {}
    expected = Counter[str]()
    for _ in range(10):
        server.start(earlier=saved)
        run = RandomRun(server, rng)
        for number in range(80):
            run.step(number)
            assert len(server.clock.timers) <= 1

        server.traffic.close()

        saved = server.saved[-1]
        records = add_accounts(records, run.records)
        expected += run.expected
        total = total_of(add_accounts(records, saved), DEVICES)
        assert {name: layers["tcp"] for name, layers in total.bytes.items()} == expected
        assert min(sizes(saved).values()) > 0
        assert server.open_descriptors == 0
        assert server.clock.timers == []


class TestRounds:
    def test_have_only_the_bytes_of_ready_streams(self, server: Server) -> None:
        count = server.begin_round()
        connection = server.connect()
        connection.carry(4, 8)  # the handshake
        stream = server.admit(0)
        connection.carry(6, 12)
        server.traffic.mark_ready(stream)
        connection.set(received=110, sent=220, retransmitted=50)  # `sent` includes these 50
        server.traffic.count([stream])
        server.traffic.end_round()
        connection.carry(1, 2)
        server.disconnect(stream)

        assert sizes(count.accounts()) == {("rounds", 0): 100}
        assert sizes(count.accounts(), "down") == {("rounds", 0): 200}
        assert sizes(server.traffic.unrecorded()) == {("setup", 0): 11}
        assert sizes(server.traffic.unrecorded(), "down") == {("setup", 0): 22}

    def test_only_a_round_without_a_record_is_recovery(self, server: Server) -> None:
        connection = server.connect()
        stream = server.join(0)
        for round, size in enumerate([1, 20, 300]):
            server.begin_round(round)
            connection.carry(size)
            server.traffic.count([stream])

        server.traffic.forget_round(1)

        assert server.final_uploads() == {("recovery", 0): 301}

    def test_read_an_unsampled_device_only_if_it_has_sent_a_message(self, server: Server) -> None:
        connection = server.connect()
        stream = server.join(0)
        count = server.begin_round()

        connection.carry(114)
        server.traffic.counter(stream).add_message(UP, [(0,)], 100, purpose=Purpose.UNREQUESTED)
        server.traffic.count([])
        connection.carry(17)  # a ping
        server.traffic.count([])
        server.clock.advance(1)

        assert sizes(count.accounts()) == {("unrequested", 0): 114}

    def test_a_message_between_rounds_is_unrecorded(self, server: Server) -> None:
        server.connect()
        stream = server.join(0)

        server.traffic.counter(stream).add_message(UP, [(0,)], 100, payload=80)

        assert sizes(server.traffic.unrecorded(), layer="payload") == {("rounds", 0): 80}

    def test_a_message_counts_once_its_last_byte_has_left(self, server: Server) -> None:
        connection = server.connect()
        stream = server.join(0)
        count = server.begin_round()
        connection.set(sent=37, retransmitted=7, unsent=20)  # the messages start at 30 + 20
        message = OutgoingMessage((0,), size=100, payload=80, parts=(), purpose=Purpose.RECOVERY)
        for _ in range(2):
            server.traffic.count_when_sent("a", message)

        payloads = []
        for position in (149, 150, 249, 250):
            connection.set(sent=position + 7)
            server.traffic.count([stream])
            payloads.append(count.total().bytes["down"]["payload"])

        assert payloads == [0, 80, 80, 160]
        # Only two readings had a message that could give them its purpose.
        assert sizes(count.accounts(), "down") == {("rounds", 0): 156 + 99, ("recovery", 0): 2}

    def test_a_message_follows_all_earlier_ones_that_are_still_unsent(self, server: Server) -> None:
        connection = server.connect()
        stream = server.join(0)
        count = server.begin_round()
        message = OutgoingMessage((0,), size=100, payload=80, parts=(), purpose=Purpose.ROUNDS)
        for _ in range(4):
            server.traffic.count_when_sent("a", message)

        connection.set(sent=399)
        server.traffic.count([stream])

        assert count.total().bytes["down"]["payload"] == 3 * 80


class TestJoins:
    def test_are_setup_until_all_their_devices_have_been_ready(self, server: Server) -> None:
        server.begin_round()
        joins = [((0,), False), ((0,), True), ((0,), False), ((0, 1), True), ((1,), True)]
        for power, (devices, is_ready) in enumerate(joins):
            server.connect().carry(10**power)
            server.disconnect(server.join(*devices) if is_ready else server.admit(*devices))

        assert sizes(server.traffic.unrecorded()) == {
            ("setup", 0): 11,
            ("recovery", 0): 100,
            ("setup", 0, 1): 1000,
            ("recovery", 1): 10_000,
        }

    def test_are_recovery_after_a_restart_of_the_server(self, server: Server) -> None:
        server.connect().carry(1, 1)
        server.join(0, 1)
        server.traffic.close()
        server.start(earlier=server.saved[-1])

        for device in (1, 2):
            server.connect().carry(100)
            server.disconnect(server.join(device))

        expected = {("setup", 0, 1): 1, ("recovery", 1): 100, ("setup", 2): 100}
        assert server.final_uploads() == expected

    @pytest.mark.parametrize(
        ("is_ready", "is_in_round", "purpose"),
        [(True, True, "recovery"), (True, False, "setup"), (False, True, "setup")],
    )
    def test_a_connection_is_counted_after_its_stream_has_ended(
        self, server: Server, is_ready: bool, is_in_round: bool, purpose: str
    ) -> None:
        connection = server.connect()
        stream = server.join(0) if is_ready else server.admit(0)
        server.clock.advance(1)
        if is_in_round:
            server.begin_round()

        server.traffic.remove(stream)
        connection.carry(30)
        server.clock.advance(1)

        assert sizes(server.saved[-1]) == {(purpose, 0): 30}


class TestOwners:
    def test_a_handshake_waits_for_the_device_that_joins_later(self, server: Server) -> None:
        for peer, size in {"a": 100, "b": 7}.items():
            server.connect(peer).carry(size)
            server.traffic.add_call(peer)
        server.clock.advance(1)

        server.admit(0, peer="a")

        assert server.final_uploads() == {("setup", 0): 100, ("unrequested",): 7}

    def test_two_streams_share_a_connection_only_while_both_are_open(self, server: Server) -> None:
        connection = server.connect()
        first = server.join(1)
        count = server.begin_round()

        connection.carry(100)
        second = server.join(0)
        connection.carry(20)
        server.traffic.remove(second)
        connection.carry(3)
        server.clock.advance(1)  # only a round reads a connection with a ready stream
        assert sizes(count.accounts()) == {("rounds", 1): 100, ("rounds", 0, 1): 20}

        server.traffic.count([first])
        assert sizes(count.accounts()) == {("rounds", 1): 103, ("rounds", 0, 1): 20}

    def test_a_connection_for_downloads_belongs_to_all_its_users(self, server: Server) -> None:
        for peer, devices in {"a": (0, 1), "b": (1, 0)}.items():
            connection = server.connect(peer)
            connection.carry(5)  # the handshake
            for device in devices:
                server.traffic.add_call(peer, Stream((device,), "elsewhere"))
                connection.carry(100)

        # The order of the downloads creates no new entry.
        expected = {("setup", 0): 105, ("setup", 1): 105, ("setup", 0, 1): 200}
        assert server.final_uploads() == expected

    def test_a_download_cannot_charge_the_connection_of_a_stream(self, server: Server) -> None:
        connection = server.connect()
        server.admit(0)

        server.traffic.add_call("a", Stream((1,), "elsewhere"))
        connection.carry(100)

        assert server.final_uploads() == {("setup", 0): 100}

    def test_a_peer_gets_only_four_entries_for_combinations_of_ids(self, server: Server) -> None:
        for partner in (1, 2, 3, 4, 5, 1):
            server.connect().carry(100)
            server.disconnect(server.admit(0, partner))

        assert server.final_uploads() == {
            ("setup", 0, 1): 200,
            ("setup", 0, 2): 100,
            ("setup", 0, 3): 100,
            ("setup", 0, 4): 100,
            ("setup", 0): 100,
        }


class TestPurposes:
    @pytest.mark.parametrize(
        ("notes", "measured", "expected"),
        [
            # The reply takes one TLS record, and the state three. They share 400 bytes of overhead.
            ({"recovery": 40_000, "rounds": 100}, 40_500, {"rounds": 200, "recovery": 40_300}),
            # Header compression has made the calls smaller than their noted size.
            ({"unrequested": 40_000, "rounds": 100}, 5000, {"rounds": 100, "unrequested": 4900}),
            # The overhead of 11 bytes leaves a remainder.
            (
                {"setup": 1, "rounds": 2, "recovery": 3},
                17,
                {"setup": 4, "rounds": 6, "recovery": 7},
            ),
            # A note without bytes has no effect.
            ({"recovery": 0}, 50, {"rounds": 50}),
        ],
    )
    def test_get_their_messages_and_overhead_by_tls_records(
        self, server: Server, notes: dict[str, int], measured: int, expected: dict[str, int]
    ) -> None:
        connection = server.connect()
        stream = server.join(0)
        count = server.begin_round()

        for purpose, size in notes.items():
            server.traffic.note("a", UP, Purpose(purpose), size)
        connection.carry(measured)
        server.traffic.count([stream])

        assert sizes(count.accounts()) == {(purpose, 0): size for purpose, size in expected.items()}

    def test_share_the_overhead_of_both_directions(self, server: Server) -> None:
        connection = server.connect()
        stream = server.join(0)
        count = server.begin_round()

        server.traffic.note("a", UP, Purpose.ROUNDS, 100)
        server.traffic.note("a", DOWN, Purpose.ROUNDS, 200)
        server.traffic.note("a", DOWN, Purpose.RECOVERY, 300)
        connection.carry(100 + 32, 500 + 60)
        server.traffic.count([stream])

        # The round has two of the three TLS records. Its share of 32 bytes is rounded down.
        assert sizes(count.accounts()) == {("rounds", 0): 121, ("recovery", 0): 11}
        assert sizes(count.accounts(), "down") == {("rounds", 0): 240, ("recovery", 0): 320}

    def test_follow_a_rejected_reply(self, server: Server) -> None:
        connection = server.connect()
        counter_of = server.traffic.counter
        stream = server.join(0)
        count = server.begin_round()

        counter_of(stream).add_message(UP, [(0,)], 100)
        counter_of(stream).move_upload((0,), 100, [], old=Purpose.ROUNDS, new=Purpose.UNREQUESTED)
        connection.carry(114)
        server.traffic.count([])

        assert sizes(count.accounts(), layer="message") == {("unrequested", 0): 100}
        assert sizes(count.accounts()) == {("unrequested", 0): 114}

    def test_never_get_negative_bytes_after_a_late_rejection(self, server: Server) -> None:
        connection = server.connect()
        stream = server.join(0)
        count = server.begin_round()
        counter = server.traffic.counter(stream)

        # An earlier reading has counted these 100 bytes.
        counter.move_upload((0,), 100, [], old=Purpose.ROUNDS, new=Purpose.UNREQUESTED)
        server.traffic.note("a", DOWN, Purpose.ROUNDS, 10)
        connection.carry(50, 10)
        server.traffic.count([])

        assert sizes(count.accounts()) == {("unrequested", 0): 50}
        assert sizes(count.accounts(), "down") == {("rounds", 0): 10}


class TestLinks:
    @pytest.fixture
    def links(self, server: Server) -> Mock:
        links = Mock()
        links.count.return_value = None
        links.rest.return_value = (0, 0)
        server.start(links=links)
        return links

    def test_headers_follow_the_number_of_packets(self, server: Server, links: Mock) -> None:
        connection = server.connect()
        stream = server.join(0)
        count = server.begin_round()

        server.traffic.note("a", DOWN, Purpose.ROUNDS, 1448)
        server.traffic.note("a", DOWN, Purpose.RECOVERY, 1449)
        connection.carry(0, 1448 + 1449)
        links.count.return_value = Traffic(66, 1448 + 1449 + 3 * 66, 1, 3)
        server.traffic.count([stream])

        # A packet has up to 1,448 bytes of data, so the recovery has two of the three.
        down = {("rounds", 0): 1448 + 66, ("recovery", 0): 1449 + 2 * 66}
        assert sizes(count.accounts(), "down", "link") == down
        assert sizes(count.accounts(), "up", "link") == {("rounds", 0): 22, ("recovery", 0): 44}
        assert [framing["packets"] for framing in count.framing().values()] == [1, 3]
        links.add.assert_called_once_with(*server.descriptors)

    def test_get_only_the_accepted_claim(self, server: Server, links: Mock) -> None:
        server.connect().carry(100)
        stream = server.join(0)

        server.claim(bytes=101)
        server.traffic.count([stream])

        links.count.assert_called_with(*server.descriptors, 100)

    def test_the_rest_of_an_interface_has_no_device(self, server: Server, links: Mock) -> None:
        links.rest.return_value = (42, 84)

        server.traffic.close()

        assert sizes(server.saved[-1], "up", "link") == {("unrequested",): 42}
        assert sizes(server.saved[-1], "down", "link") == {("unrequested",): 84}


class TestLostBytes:
    def test_a_device_can_claim_at_most_the_bytes_that_have_arrived(self, server: Server) -> None:
        connection = server.connect()
        stream = server.join(0)
        count = server.begin_round()
        connection.carry(100)

        accepted = []
        for total in (30, 10, 30, 99, 101, 10**9):
            accepted.append(server.claim(bytes=total))
            server.traffic.count([stream])

        # Each report is a total, so a lower or repeated one adds nothing.
        assert accepted == [30, 0, 0, 69, 1, 0]
        assert sizes(count.accounts()) == {("rounds", 0): 200}
        assert count.framing()["up"]["retransmitted"] == 100

    # TCP acknowledges the SYN as one byte, so 100 received bytes explain at most 101.
    @pytest.mark.parametrize(("acknowledged", "lost"), [(101, 40), (102, 0)])
    def test_a_new_connection_reports_the_losses_of_the_previous_one(
        self, server: Server, acknowledged: int, lost: int
    ) -> None:
        for received in (7, 100):
            server.connect().carry(received)
            server.disconnect(server.join(0))
        server.connect()
        server.join(0)
        report = {"bytes": 3, "previous_sent": 140, "previous_acknowledged": acknowledged}

        assert server.claim("a", **report) == 3 + lost
        assert server.claim("a", **report) == 0
        assert server.claim(bytes=10**9) == 7 + 100 - 3 - lost

    def test_a_new_stream_on_the_same_connection_continues_its_total(self, server: Server) -> None:
        server.connect().carry(100)
        stream = server.join(0)
        server.claim(bytes=30)

        server.traffic.remove(stream)
        server.join(0)

        assert server.claim(bytes=31) == 1
        assert server.claim(bytes=10**9) == 100 - 31

    def test_switching_between_connections_does_not_raise_the_limit(self, server: Server) -> None:
        server.connect("a").carry(100)
        server.connect("b").carry(20)

        accepted = []
        for peer, total in [("a", 0), ("b", 50), ("a", 200), ("b", 450)]:
            stream = server.join(0, peer=peer)
            accepted.append(server.claim(peer, bytes=total))
            server.traffic.remove(stream)

        # The connection "a" has been replaced, so its second report is ignored.
        assert accepted == [0, 50, 0, 120 - 50]

    def test_only_the_connection_of_a_stream_can_claim(self, server: Server) -> None:
        for peer in ("stranger", "download"):
            server.connect(peer).carry(100)
        server.traffic.add_call("stranger")
        server.traffic.add_call("download", Stream((0,), "elsewhere"))

        for peer in ("stranger", "download", "unknown"):
            assert server.claim(peer, bytes=30) == 0

    @pytest.mark.parametrize(
        ("is_ready", "has_had_round", "purpose"),
        [(True, True, "rounds"), (True, False, "setup"), (False, True, "setup")],
    )
    def test_a_report_after_a_round_belongs_to_the_rounds(
        self, server: Server, is_ready: bool, has_had_round: bool, purpose: str
    ) -> None:
        server.connect().carry(100)
        stream = server.join(0) if is_ready else server.admit(0)
        if has_had_round:
            server.begin_round()
            server.traffic.end_round()

        server.claim(bytes=30)
        server.traffic.count([stream])

        expected = Counter({("setup", 0): 100}) + Counter({(purpose, 0): 30})
        assert sizes(server.traffic.unrecorded()) == expected

    def test_a_report_within_a_round_follows_its_messages(self, server: Server) -> None:
        connection = server.connect()
        stream = server.join(0)
        count = server.begin_round()

        server.traffic.note("a", UP, Purpose.RECOVERY, 100)
        connection.carry(100)
        server.claim(bytes=30)
        server.traffic.count([stream])

        assert sizes(count.accounts()) == {("recovery", 0): 130}


class TestLifetime:
    def test_saves_changed_bytes_each_second_until_all_streams_are_ready(
        self, server: Server
    ) -> None:
        connection = server.connect()
        stream = server.admit(0)

        for size in (10, 0, 5):
            connection.carry(size)
            server.clock.advance(1)
        connection.carry(1)
        server.traffic.mark_ready(stream)
        server.clock.advance(1)

        assert [sizes(saved)["setup", 0] for saved in server.saved] == [10, 15, 16]
        assert server.clock.timers == []

    def test_releases_a_closed_connection_once_its_streams_have_ended(self, server: Server) -> None:
        connections = [server.connect(peer) for peer in "abc"]
        stream = server.admit(0, peer="a")
        server.traffic.add_call("b")
        server.traffic.add_call("c")

        for connection in connections:
            connection.carry(10)
            connection.set(state=CLOSED)
        server.clock.advance(1)
        assert server.open_descriptors == 1

        server.traffic.remove(stream)
        assert server.open_descriptors == 0

        server.traffic.add_call("b")  # a late call must not count the connection again
        assert server.open_descriptors == 0
        assert server.final_uploads() == {("setup", 0): 10, ("unrequested",): 20}

    def test_a_closed_counter_ignores_all_connections(self, server: Server) -> None:
        server.connect("a").carry(100)
        stream = server.join(0)
        server.clock.advance(1)
        server.traffic.close()

        server.traffic.remove(stream)
        server.connect("b").carry(100)
        server.join(1, peer="b")

        assert sizes(server.traffic.unrecorded()) == {("setup", 0): 100}
        assert server.open_descriptors == 0
        assert server.clock.timers == []

    @pytest.mark.parametrize("is_in_round", [False, True])
    def test_counts_only_messages_without_kernel_counters(
        self, server: Server, is_in_round: bool
    ) -> None:
        count = server.begin_round() if is_in_round else None
        stream = Stream((0,), "unix socket")

        assert server.traffic.add(stream) is None
        server.traffic.mark_ready(stream)
        server.traffic.add_call(stream.peer, stream)
        server.traffic.note(stream.peer, UP, Purpose.SETUP, 50)
        server.traffic.count_when_sent(stream.peer, OutgoingMessage((0,), 100, 80, ()))
        server.traffic.counter(stream).add_message(UP, [(0,)], 10, payload=8)
        server.traffic.count([stream])
        server.traffic.remove(stream)

        accounts = count.accounts() if count else server.traffic.unrecorded()
        assert accounts[Purpose.ROUNDS].bytes == {
            "up": {"payload": 8, "message": 10},
            "down": {"payload": 80, "message": 100},
        }


# Devices report every 0.25 s, and the longest round trip takes 0.2 s. The reports are therefore due
# 2 × (0.25 + 0.2) = 0.9 s after the end of the run. The limit is 2.5 s.
@pytest.mark.parametrize(
    ("is_remote", "is_interrupted", "drains_at", "ended_at", "expected_s"),
    [
        pytest.param(False, True, 9, 0, 0, id="local devices"),
        pytest.param(True, False, 0, 0, 0.9, id="reports"),
        pytest.param(True, False, 1.5, 0, 1.5, id="queued data"),
        pytest.param(True, False, 9, 0, 2.5, id="stalled link"),
        pytest.param(True, True, 0, 0, 2.5, id="interrupted"),
        pytest.param(True, True, 0, -2, 0.5, id="ended earlier"),
    ],
)
def test_waits_briefly_for_the_last_bytes_of_remote_devices(
    server: Server,
    *,
    is_remote: bool,
    is_interrupted: bool,
    drains_at: float,
    ended_at: float,
    expected_s: float,
) -> None:
    server.connect("stranger", is_remote=True).set(rtt_us=10**6, unsent=1)
    server.traffic.add_call("stranger")
    server.connect("near", is_remote=is_remote)
    server.join(0, peer="near")
    far = server.connect("far", is_remote=is_remote)
    far.set(rtt_us=200_000, unsent=1)
    server.join(1, peer="far")
    server.clock.call_later(drains_at, lambda: far.set(unsent=0))

    asyncio.run(server.traffic.settle(ended_at, is_interrupted=is_interrupted))

    assert server.clock.now == expected_s
