"""The dispatcher: it sends and continues rounds, and reports signs of life to the coordinator."""

import math
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest
from support.expected_errors import raises
from support.samples import small
from support.simulated_clock import FakeClock

from comlad.errors import MessageError
from comlad.v1 import training_pb2 as pb
from comlad_server.coordinator import inputs, outputs
from comlad_server.network.connections.dispatch import Dispatcher, ExchangeTraffic
from comlad_server.network.connections.streams import Stream, StreamTable, TransferCounter
from comlad_server.training.broadcast import Broadcast
from comlad_server.training.round import RoundOutcome
from comlad_server.training.round_phases import OpenRound
from comlad_server.training.session import Session

KEY = bytes(range(16))


class RecordingStream(Stream):
    """A stream that records the plans and offsets of its rounds instead of sending them."""

    def __init__(self, device: int, process_key: bytes = KEY) -> None:
        super().__init__((device,), self._unused, process_key=process_key)
        self.rounds: list[tuple[int, int]] = []

    async def _unused(self, _: bytes) -> None: ...

    def send_round(
        self, broadcast: Broadcast, count: Any, base: int | None = None, offset: int = 0
    ) -> None:
        self.rounds.append((broadcast.plan_id, offset))


class Server:
    """A dispatcher with five connected devices and f = 1, on a clock that the test advances.

    A dense model and a dense reply have 800 kB each.
    """

    def __init__(self, *assignments: str) -> None:
        problem = {"kind": "quadratic", "dimension": 100_000}
        prepared = small(*assignments, problem=problem, compressor={"kind": "identity"})
        self._session = Session(prepared)
        self.coordinator = self._session.coordinator
        self.now = 0.0
        self._table = StreamTable(self.coordinator)
        self.streams: dict[int, RecordingStream] = {}
        self.dispatcher = Dispatcher(
            self.coordinator,
            self._table,
            Mock(),
            self._session.downloads,
            call_limit=Mock(),
            clock=lambda: self.now,
        )
        for device in range(5):
            self.join(device)
            self.dispatcher.ready(self.streams[device], None)
        self.opened = self._open()

    def _open(self) -> OpenRound:
        opened = self._session.open_round()
        self.dispatcher.open_round(opened)
        self.dispatcher.handle(inputs.Tick())
        return opened

    def next_round(self) -> None:
        # These replies have no vectors, so the round makes no step.
        session = self._session
        session.begin_closing(self.opened)
        state = replace(session.state, round=session.state.round + 1)
        session.finish_closing(self.opened, state, RoundOutcome(skipped="no vectors"))
        self.dispatcher.stop_accepting()
        self.opened = self._open()

    def owed_by(self, device: int) -> ExchangeTraffic:
        traffic = self.dispatcher.owed_by((device,))
        assert traffic is not None
        return traffic

    def reply(self, *devices: int) -> None:
        for device in devices:
            if self.owed_by(device).exchange.round == self.opened.plan.round:
                self.dispatcher.handle(inputs.ReplyAccepted([device]))
            self.dispatcher.replied((device,))

    def leave(self, device: int) -> None:
        self.dispatcher.handle(inputs.DevicesDisconnected((device,)))
        self._table.remove(self.streams.pop(device))

    def join(self, device: int, key: bytes = KEY) -> pb.Resume | None:
        self.streams[device] = RecordingStream(device, key)
        self._table.add(self.streams[device])
        return self.dispatcher.joined(self.streams[device])

    def waits_for(self, seconds: int, each_second: Callable[[], None]) -> float:
        """Advance the clock, and return the time at which the round closes; infinite if never."""
        for _ in range(seconds):
            self.now += 1
            each_second()
            if outputs.MayClose() in self.dispatcher.tick():
                return self.now
        return math.inf


def test_sends_a_busy_process_no_round_until_it_replies() -> None:
    server = Server()
    first = server.opened.plan.plan_id
    for _ in range(3):
        server.reply(0, 1, 2, 3)
        server.next_round()

    assert server.streams[4].rounds == [(first, 0)]

    server.reply(4)

    assert server.streams[4].rounds == [(first, 0), (server.opened.plan.plan_id, 0)]
    assert len(server.streams[0].rounds) == 4


def test_wakes_the_round_loop_only_if_the_round_may_close(monkeypatch: pytest.MonkeyPatch) -> None:
    server = Server()
    wake = Mock()
    monkeypatch.setattr(server.dispatcher, "wake", wake)

    server.reply(0, 1)
    wake.assert_not_called()

    server.reply(2, 3, 4)
    wake.assert_called()


class TestSignsOfLife:
    """Only device 0 has yet to reply. The round gives it up after 60 s without a sign of life."""

    def awaiting_one_device(self, *assignments: str) -> tuple[Server, TransferCounter]:
        server = Server(*assignments)
        server.reply(1, 2, 3, 4)
        server.dispatcher.tick()
        return server, server.streams[0].transfer

    # Up to 200 bytes per second may be gRPC's answers to keepalive pings.
    @pytest.mark.parametrize(("rate", "closes_at"), [(0, 60), (200, 60), (201, math.inf)])
    @pytest.mark.parametrize("count", [TransferCounter.count_sent, TransferCounter.count_received])
    def test_include_messages_in_either_direction(
        self, count: Callable[[TransferCounter, int], None], rate: int, closes_at: float
    ) -> None:
        server, transfer = self.awaiting_one_device()

        assert server.waits_for(1000, partial(count, transfer, rate)) == closes_at

    @pytest.mark.parametrize(("rate", "closes_at"), [(200, 60), (201, math.inf)])
    def test_include_the_tcp_bytes_of_incomplete_messages(
        self, rate: int, closes_at: float
    ) -> None:
        server, transfer = self.awaiting_one_device()
        transfer.tcp = Mock(transferred=lambda: int(rate * server.now))

        assert server.waits_for(1000, lambda: None) == closes_at

    def test_end_with_the_transfer(self) -> None:
        server, transfer = self.awaiting_one_device()
        server.waits_for(100, partial(transfer.count_received, 300_000))

        assert server.waits_for(1000, lambda: None) == 100 + 60

    def test_do_not_include_the_traffic_of_other_devices(self) -> None:
        server, _ = self.awaiting_one_device()
        other = server.streams[1].transfer

        assert server.waits_for(1000, partial(other.count_received, 300_000)) == 60

    def test_include_working_messages(self) -> None:
        server, _ = self.awaiting_one_device()
        server.waits_for(50, lambda: None)

        server.dispatcher.working(server.owed_by(0))

        assert server.waits_for(1000, lambda: None) == 50 + 60

    def test_do_not_extend_the_wait_budget(self) -> None:
        server, transfer = self.awaiting_one_device("devices.wait_budget=1.0")

        # The others have replied at once, so the account has only its initial 60 s.
        assert server.waits_for(1000, partial(transfer.count_received, 300_000)) == 60

    def test_refuses_a_flood_of_working_messages(self, monkeypatch: pytest.MonkeyPatch) -> None:
        real_clock = FakeClock()
        monkeypatch.setattr(
            "comlad_server.network.connections.dispatch.time", Mock(monotonic=real_clock)
        )
        server = Server()
        real_clock.now = 0.5
        server.dispatcher.working(server.owed_by(0))

        real_clock.now = 0.6
        with raises("unexpected", error=MessageError):
            server.dispatcher.working(server.owed_by(0))

    def test_accepts_the_working_messages_that_pile_up_during_a_suspension(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        real_clock = FakeClock()
        monkeypatch.setattr(
            "comlad_server.network.connections.dispatch.time", Mock(monotonic=real_clock)
        )
        server = Server()

        real_clock.now = 100.0  # the server's own clock stands still
        for _ in range(10):
            server.dispatcher.working(server.owed_by(0))

        assert server.owed_by(0).working_messages == 10


class TestDisconnectedProcess:
    def test_continues_its_download(self) -> None:
        server = Server()
        plan_id = server.opened.plan.plan_id
        server.leave(0)

        assert server.join(0) == pb.Resume(plan_id=plan_id, offset=0)

        server.dispatcher.ready(server.streams[0], pb.Resume(plan_id=plan_id, offset=70_000))

        assert server.streams[0].rounds == [(plan_id, 70_000)]
        assert 0 in server.coordinator.awaited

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
