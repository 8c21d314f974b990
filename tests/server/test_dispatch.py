"""Which processes are sent a round, and how long the default deadline waits for them."""

import math
from typing import Any
from unittest.mock import Mock

import pytest
from expected_errors import raises
from samples import small

from comlad.coordinator import SILENCE_S, Devices
from comlad.errors import MessageError
from comlad.session import OpenRound, Session
from comlad.v1 import training_pb2 as pb
from comlad.wire import Broadcast
from comlad_server._dispatch import Dispatcher
from comlad_server._stream import Stream

# A dense model and a dense reply have 800 kB each.
PREPARED = small(
    problem={"kind": "quadratic", "dimension": 100_000}, compressor={"kind": "identity"}
)
KEY = bytes(range(16))


class RecordingStream(Stream):
    """A stream that records the plans and offsets of its rounds instead of sending them."""

    def __init__(self, device: int, process_key: bytes = KEY) -> None:
        super().__init__((device,), self._unused, process_key=process_key)
        self.rounds: list[tuple[int, int]] = []

    async def _unused(self, _: bytes) -> None: ...

    def send_round(
        self, broadcast: Broadcast, byte_count: Any, base: int | None = None, offset: int = 0
    ) -> None:
        self.rounds.append((broadcast.plan_id, offset))


class Server:
    """A dispatcher with five connected devices, on a clock that the test advances."""

    def __init__(self, **devices: Any) -> None:
        self.now = 0.0
        self._session = Session(PREPARED)
        self.streams = {device: RecordingStream(device) for device in range(5)}
        self._session.roster.devices = Devices(5, **devices)
        self.dispatcher = Dispatcher(
            self._session.roster, self.streams, Mock(), clock=lambda: self.now
        )
        self.opened = self._open()

    def _open(self) -> OpenRound:
        self.opened = self._session.open_round()
        self.dispatcher.open(self.opened, self.streams.values(), set(self.streams))
        return self.opened

    def next_round(self) -> None:
        self.opened.cohort.missing |= self.opened.cohort.accepted  # there are no vectors
        self.opened.cohort.accepted.clear()
        self._session.close_round(self.opened)
        self._open()

    def reply(self, *devices: int) -> None:
        for device in devices:
            exchange = self.dispatcher.owed_by(self.streams[device])
            assert exchange is not None
            if exchange.round == self.opened.plan.round:
                self.opened.cohort.accept(device)
            self.dispatcher.replied(self.streams[device], exchange)

    def leave(self, device: int) -> None:
        self.dispatcher.left(self.streams.pop(device))

    def join(self, device: int, key: bytes = KEY) -> pb.Resume | None:
        self.streams[device] = RecordingStream(device, key)
        return self.dispatcher.joined(self.streams[device])

    def waits_for(self, device: int, seconds: int, rate: int = 0, working: bool = False) -> float:
        """Advance the clock while the device transfers or computes; return when the wait ends."""
        for second in range(seconds):
            self.now += 1
            if device in self.streams:
                self.streams[device].message_bytes += rate
            if working and second % 10 == 9:
                exchange = self.dispatcher.owed_by(self.streams[device])
                assert exchange is not None
                exchange.working(self.now)
            self.dispatcher.measure_progress()
            is_awaited = device in self.dispatcher.awaited
            if not (is_awaited and self.dispatcher.is_progressing([device])):
                return self.now
        return math.inf


class TestBusyProcess:
    def test_is_sent_no_round_until_it_replies(self) -> None:
        server = Server(deadline_s=1.0)
        first = server.opened.plan.plan_id
        for _ in range(3):
            server.reply(0, 1, 2, 3)
            server.next_round()

        assert server.streams[4].rounds == [(first, 0)]

        server.reply(4)

        assert server.streams[4].rounds == [(first, 0), (server.opened.plan.plan_id, 0)]
        assert len(server.streams[0].rounds) == 4

    def test_is_not_awaited_after_the_default_deadline_until_it_replies(self) -> None:
        server = Server()
        server.dispatcher.deadline_missed([4])
        server.next_round()

        assert server.dispatcher.awaited == {0, 1, 2, 3}

        server.reply(4)
        server.next_round()

        assert 4 in server.dispatcher.awaited


class TestDefaultDeadline:
    def test_waits_a_minute_for_a_silent_device(self) -> None:
        assert Server().waits_for(0, 1000) == SILENCE_S

    def test_waits_for_a_whole_transfer_at_the_minimum_rate(self) -> None:
        server = Server()
        server.reply(1, 2, 3)

        assert server.waits_for(0, 1600, rate=1000) == math.inf

    def test_waits_while_all_devices_share_a_slow_server_link(self) -> None:
        server = Server()

        assert server.waits_for(0, 1000, rate=200) == math.inf
        assert server.dispatcher.has_transferred([0], 10)

    def test_waits_through_repeated_outages(self) -> None:
        server = Server()
        for _ in range(20):
            assert server.waits_for(0, 20, rate=4000) == math.inf
            assert server.waits_for(0, 50) == math.inf

    @pytest.mark.parametrize(("min_rate", "rate"), [(1000, 100), (50_000, 5000)])
    def test_soon_drops_a_device_that_trickles(self, min_rate: float, rate: int) -> None:
        server = Server(min_bytes_per_s=min_rate)
        server.reply(1, 2, 3)

        assert server.waits_for(0, 1000, rate) < 1.2 * SILENCE_S

    def test_gives_no_credit_for_a_fast_start(self) -> None:
        server = Server()
        server.waits_for(0, 3, rate=400_000)

        assert server.waits_for(0, 1000) == 3 + SILENCE_S

    def test_ignores_bytes_beyond_those_that_a_round_needs(self) -> None:
        assert Server().waits_for(0, 1000, rate=1_000_000) < 1.2 * SILENCE_S

    def test_waits_for_any_computation_until_half_have_replied(self) -> None:
        server = Server()
        server.reply(1, 2)  # attackers

        assert server.waits_for(0, 7200, working=True) == math.inf

    def test_limits_a_computation_to_ten_times_the_median(self) -> None:
        server = Server()
        server.waits_for(0, 30, working=True)
        server.reply(1, 2, 3)

        assert server.waits_for(0, 1000, working=True) == 10 * 30 + SILENCE_S

    def test_limits_a_computation_if_the_others_have_left(self) -> None:
        server = Server(tolerate=2, quorum=2)
        server.reply(1)
        for device in (2, 3, 4):
            server.leave(device)

        assert server.waits_for(0, 1000, working=True) == SILENCE_S

    def test_limits_a_computation_if_the_others_reconnect_and_reply(self) -> None:
        server = Server(tolerate=2, quorum=3)
        for device in (2, 3, 4):
            server.leave(device)
        for device in (2, 3, 4):
            offer = server.join(device)
            server.dispatcher.ready(server.streams[device], offer)
        server.reply(2, 3, 4)

        assert server.waits_for(0, 1000, working=True) == SILENCE_S

    def test_waits_for_any_computation_after_all_have_reconnected(self) -> None:
        server = Server(tolerate=2, quorum=3)
        for device in range(5):
            server.leave(device)
        for device in range(5):
            offer = server.join(device)
            server.dispatcher.ready(server.streams[device], offer)

        assert server.waits_for(0, 1000, working=True) == math.inf

    def test_gives_no_further_time_for_joining_again(self) -> None:
        server = Server()
        server.waits_for(0, 50)
        server.leave(0)
        server.join(0, key=b"")
        server.dispatcher.ready(server.streams[0], None)

        assert server.waits_for(0, 1000) == SILENCE_S

    def test_refuses_a_flood_of_working_messages(self) -> None:
        server = Server()
        exchange = server.dispatcher.owed_by(server.streams[0])
        assert exchange is not None
        exchange.working(0.5)

        with raises("unexpected", error=MessageError):
            exchange.working(0.6)


class TestDisconnectedProcess:
    @pytest.mark.parametrize(("worked_s", "until"), [(0, 1), (5, 10), (200, 260)])
    def test_is_awaited_as_long_as_it_has_worked(self, worked_s: int, until: float) -> None:
        server = Server()
        server.waits_for(0, worked_s, rate=2000)
        server.leave(0)

        assert server.waits_for(0, 1000) == until

    def test_continues_its_download(self) -> None:
        server = Server()
        plan_id = server.opened.plan.plan_id
        server.leave(0)

        assert server.join(0) == pb.Resume(plan_id=plan_id, offset=0)

        server.dispatcher.ready(server.streams[0], pb.Resume(plan_id=plan_id, offset=70_000))

        assert server.streams[0].rounds == [(plan_id, 70_000)]
        assert 0 in server.dispatcher.awaited

    def test_is_not_sent_a_round_that_it_has(self) -> None:
        server = Server()
        server.leave(0)
        server.join(0)

        server.dispatcher.ready(
            server.streams[0], pb.Resume(plan_id=server.opened.plan.plan_id, has_round=True)
        )

        assert server.streams[0].rounds == []

    @pytest.mark.parametrize(
        ("key", "plan", "offset"), [(bytes(16), 0, 9), (b"", 0, 9), (KEY, 1, 9), (KEY, 0, 2**60)]
    )
    def test_begins_again_if_its_claim_is_wrong(self, key: bytes, plan: int, offset: int) -> None:
        server = Server()
        plan_id = server.opened.plan.plan_id
        server.leave(0)
        offer = server.join(0, key)

        server.dispatcher.ready(server.streams[0], pb.Resume(plan_id=plan_id ^ plan, offset=offset))

        assert (offer is not None) == (key == KEY)
        assert server.streams[0].rounds == [(plan_id, 0)]

    def test_is_offered_no_round_that_has_closed(self) -> None:
        server = Server()
        server.leave(0)
        server.next_round()

        assert server.join(0) is None
