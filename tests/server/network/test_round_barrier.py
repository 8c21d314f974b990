"""The server's waits, with a real coordinator and a virtual clock."""

import asyncio
import math
from collections.abc import Callable
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest
from support.coordinator_driver import Driver

from comlad.errors import RoundError
from comlad_server.coordinator import inputs, outputs
from comlad_server.network.round_loop import RoundBarrier
from comlad_server.records.events.base import Event
from comlad_server.records.events.measurements import DelayMeasured, WaitContinues
from comlad_server.records.events.shutdown import FinalModelPending
from comlad_server.records.events.startup import DevicesAwaited
from comlad_server.records.events.training import (
    DeadlineMissed,
    RoundExtended,
    RoundPaused,
    RoundStillOpen,
    TrainingContinued,
    TrainingStalled,
)


class Server:
    """A barrier, for which this class plays the dispatcher, the recorder and the clock.

    Attributes:
        changes: The changes that end a sleep, by their time.
        events: All events except `WaitContinues`.
        waits: The round and the unanswered devices of each `WaitContinues`.
        woke_at: The end of each sleep.
        saved_at: The times at which the recorder was asked to save.
    """

    def __init__(self, count: int = 5, **keys: Any) -> None:
        self.driver = Driver(count, **keys)
        self.changes: dict[float, Callable[[], object]] = {}
        self.events: list[Event] = []
        self.waits: list[tuple[int | None, set[int]]] = []
        self.woke_at: list[float] = []
        self.saved_at: list[float] = []
        self.is_stopped = False
        self.is_over = False
        self.finish_evaluation: Callable[[], object] = lambda: None

        parts: Any = self
        self.barrier = RoundBarrier(self.driver.coordinator, parts, parts, parts, self.observe)

    def observe(self, event: Event) -> None:
        if isinstance(event, WaitContinues):
            self.waits.append((event.round, set(event.unanswered)))
        else:
            self.events.append(event)

    def clock(self) -> float:
        return self.driver.now

    def tick(self) -> list[outputs.Action]:
        return self.driver.handle(inputs.Tick())

    async def wait_for_change(self, timeout_s: float | None) -> None:
        timeout = math.inf if timeout_s is None else self.driver.now + timeout_s
        self.driver.now = min([timeout, *self.changes])
        assert self.driver.now < 1000, "the wait has no end"
        self.woke_at.append(self.driver.now)
        self.changes.pop(self.driver.now, lambda: None)()
        if self.is_stopped:
            raise RoundError("stopped", code="unavailable")

    async def record_finished_evaluation(self) -> None:
        self.finish_evaluation()

    def save_while_waiting(self) -> None:
        self.saved_at.append(self.driver.now)

    def wait(self) -> bool:
        return asyncio.run(self.barrier.wait())

    def wait_for_start(self, peers: str = "", max_connections: int = 100) -> None:
        """Each letter of `peers` is a ready stream, and names its connection."""
        streams = Mock(ready=[Mock(peer=peer) for peer in peers])
        asyncio.run(self.barrier.wait_for_start(streams, max_connections))

    def wait_for_final_model(self) -> None:
        """Publish a model that only device 4 wants."""
        self.driver.handle(inputs.DevicesJoined((4,), wants_model=True))
        self.driver.handle(inputs.Published())
        asyncio.run(self.barrier.wait_for_final_model())

    def stop(self) -> None:
        self.is_stopped = True


class TestRound:
    def test_saves_once_a_second_and_closes_at_its_deadline(self) -> None:
        server = Server(tolerate=1, deadline_s=3.25)
        server.driver.open().reply(0, 1, 2)
        server.changes[1.5] = partial(server.driver.reply, 3)

        assert server.wait()
        assert server.woke_at == [1, 1.5, 2, 3, 3.25]
        assert server.saved_at == [1, 2, 3]
        assert server.waits == [(0, {3, 4}), (0, {4}), (0, {4})]

    def test_does_not_wait_for_a_script_that_has_declined(self) -> None:
        server = Server(tolerate=1, deadline_s=1.5)
        server.driver.open().reply(0, 1, 2)
        server.driver.decline(3)

        assert server.wait()
        assert server.waits == [(0, {4})]

    def test_names_no_round_while_the_next_one_cannot_open(self) -> None:
        server = Server(connected=())
        server.changes[1.5] = server.stop

        with pytest.raises(RoundError, match="stopped"):
            server.wait()

        assert server.waits == [(None, set())]

    def test_reports_a_configured_deadline_even_during_a_stall(self) -> None:
        server = Server(quorum=5, deadline_s=3.0, connected=range(4))
        server.driver.open().reply(0, 1, 2, 3)
        server.changes[4] = server.stop

        with pytest.raises(RoundError, match="stopped"):
            server.wait()

        assert isinstance(server.events[0], TrainingStalled)
        assert DeadlineMissed(round=0, devices=[4]) in server.events

    def test_is_abandoned_if_an_evaluation_ends_the_run(self) -> None:
        server = Server()
        server.driver.open()
        server.finish_evaluation = partial(setattr, server, "is_over", True)

        assert not server.wait()
        assert server.woke_at == [1]

    def test_reports_its_overdue_replies(self) -> None:
        server = Server(7, tolerate=2, deadline_s=3.0)
        server.driver.open().reply(0, 1, 2, 3, 4)

        server.wait()

        assert server.events == [
            DeadlineMissed(round=0, devices=[5, 6]),
        ]

    def test_reports_the_wait_for_a_silent_device(self) -> None:
        server = Server(tolerate=1)
        server.driver.open().reply(0, 1, 2, 3)

        server.wait()

        assert server.events == [
            RoundStillOpen(round=0, seconds=30, devices=[4]),
            DelayMeasured(outputs.DelayMeasured([4], seconds=60, others_s=0)),
            DeadlineMissed(round=0, devices=[4], waited_s=60),
        ]

    def test_reports_its_extensions_and_then_stops_the_run(self) -> None:
        server = Server(quorum=5, connected=range(4))
        server.driver.open().reply(0, 1, 2, 3)

        with pytest.raises(RoundError, match="the quorum is 5"):
            server.wait()

        # The notices are due every minute from 10 s to 550 s.
        reason = "round 0: 4 of 5 devices replied, but the quorum is 5"
        extended = RoundExtended(
            round=0, devices=[4], reason=reason, extensions_left=9, may_be_skipped=False
        )
        assert server.events[1] == extended  # after the stall
        assert server.driver.now == 600

    def test_reports_its_pause(self) -> None:
        server = Server(quorum=5, too_few="wait", connected=range(4))
        server.driver.open().reply(0, 1, 2, 3)
        server.changes[20] = server.stop

        with pytest.raises(RoundError, match="stopped"):
            server.wait()

        reason = "4 of 5 devices replied, but the quorum is 5"
        assert server.events == [
            TrainingStalled(devices=[4], needed=1, reason=reason),
            RoundPaused(round=0, devices=[4], reason=reason, seconds=10),
        ]

    def test_reports_each_change_of_a_stall_once(self) -> None:
        server = Server(tolerate=2)
        driver = server.driver.open()
        server.changes[0.5] = partial(driver.leave, 4)
        server.changes[1.5] = partial(driver.reply, 0, 1, 2)
        server.changes[2.5] = partial(driver.leave, 3)
        server.changes[3.5] = partial(driver.join, 3, 4)
        server.changes[4.5] = partial(driver.reply, 3, 4)

        assert server.wait()

        reason = "{}, but f = 2 requires 5 for an honest majority".format
        assert server.events == [
            TrainingStalled(
                devices=[4], needed=1, reason=reason("at most 4 of 5 devices can reply")
            ),
            TrainingStalled(devices=[3, 4], needed=2, reason=reason("3 of 5 devices replied")),
            TrainingContinued(),
        ]

    def test_names_a_device_that_is_lost_after_replying_to_a_stalled_round(self) -> None:
        server = Server(tolerate=2)
        driver = server.driver.open()
        driver.reply(0, 1, 2, 3)
        driver.leave(4)
        server.changes[0.5] = partial(driver.leave, 0)
        server.changes[15] = server.stop

        with pytest.raises(RoundError, match="stopped"):
            server.wait()

        first, second = (event for event in server.events if isinstance(event, TrainingStalled))
        assert (first.devices, second.devices) == ([4], [4])
        assert second.reason == f"{first.reason}; also disconnected: device 0"
        # The user has set no deadline, and training does not continue without the device.
        assert not any(isinstance(event, DeadlineMissed) for event in server.events)


class TestStart:
    def test_names_the_absent_devices_until_they_join(self) -> None:
        server = Server(connected=range(4))
        server.changes[15] = partial(server.driver.join, 4)

        server.wait_for_start()

        advice = "start the missing devices, or check [devices] quorum and always_await"
        assert server.events == [DevicesAwaited(devices=[4], advice=advice)]
        assert server.woke_at == [10, 15]

    def test_ends_with_the_error_of_the_first_evaluation(self) -> None:
        server = Server(connected=())
        server.finish_evaluation = lambda: 1 / 0

        with pytest.raises(ZeroDivisionError):
            server.wait_for_start()

    @pytest.mark.parametrize("keys", [{}, {"quorum": 4}])
    def test_fails_if_needed_devices_cannot_connect(self, keys: dict[str, int]) -> None:
        server = Server(connected=range(3), **keys)

        with pytest.raises(RoundError, match="2 devices cannot join"):
            server.wait_for_start("abc", max_connections=3)

    def test_continues_at_the_limit_of_connections_with_a_quorum(self) -> None:
        server = Server(connected=range(3), quorum=3)

        server.wait_for_start("abc", max_connections=3)

        assert server.driver.now == 10

    def test_counts_a_shared_connection_once(self) -> None:
        server = Server(connected=range(3))
        server.changes[1] = partial(server.driver.join, 3, 4)

        server.wait_for_start("aab", max_connections=3)

        assert server.driver.now == 1


class TestFinalModel:
    def test_measures_transfers_every_second_until_it_is_confirmed(self) -> None:
        server = Server()
        server.changes[2.5] = partial(server.driver.handle, inputs.Confirmed((4,)))

        server.wait_for_final_model()

        assert server.events == [FinalModelPending(devices=[4])]
        assert server.woke_at == [1, 2, 2.5]

    def test_is_given_up_without_an_error_if_the_server_stops(self) -> None:
        server = Server()
        server.changes[0.5] = server.stop

        server.wait_for_final_model()

        assert server.woke_at == [0.5]

    def test_is_not_awaited_by_a_stopped_server(self) -> None:
        server = Server()
        server.stop()

        server.wait_for_final_model()

        assert not server.woke_at
