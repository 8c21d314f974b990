"""The server's clock and its timeouts during a suspension, on an event loop with simulated time."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from unittest.mock import MagicMock

import pytest
from support.simulated_clock import FakeClock, loop_clock, simulate, suspend

from comlad.errors import MessageError
from comlad_server.network.connections.clock import RunningClock
from comlad_server.network.connections.downloads import Downloads
from comlad_server.network.connections.ending import UnnotifiedDevices
from comlad_server.network.connections.handshake import Handshake
from comlad_server.network.connections.streams import Stream

SUSPENSION_S = 1000
HEARTBEAT_S = 0.25


@pytest.fixture(autouse=True)
def cpu(monkeypatch: pytest.MonkeyPatch) -> FakeClock:
    """The CPU time of the event loop."""
    clock = FakeClock()
    monkeypatch.setattr(time, "thread_time", clock)
    return clock


def run_monitored(work: Callable[[RunningClock], Awaitable[None]]) -> float:
    """Run `work` with a clock that detects suspensions, and return the simulated seconds."""

    async def run() -> None:
        clock = loop_clock()
        monitor = asyncio.create_task(clock.monitor())
        await asyncio.sleep(0)
        await work(clock)
        monitor.cancel()

    return simulate(run())


def test_leaves_out_a_suspension_even_before_the_next_heartbeat() -> None:
    async def read(clock: RunningClock) -> None:
        suspend(SUSPENSION_S)
        assert [clock(), clock()] == [HEARTBEAT_S, HEARTBEAT_S]

        await asyncio.sleep(10)
        assert clock() == 10 + HEARTBEAT_S

    run_monitored(read)


def test_counts_a_short_delay() -> None:
    async def read(clock: RunningClock) -> None:
        suspend(0.5)
        assert clock() == 0.5

    run_monitored(read)


def test_counts_the_time_in_which_devices_keep_the_server_busy(cpu: FakeClock) -> None:
    async def flood(clock: RunningClock) -> None:
        suspend(30)
        cpu.now += 30
        assert clock() == 30

        suspend(SUSPENSION_S)  # the same CPU time does not count again
        assert clock() == 30

    run_monitored(flood)


def test_a_timeout_expires_even_if_the_loop_is_blocked_in_every_iteration() -> None:
    async def block(clock: RunningClock) -> None:
        async with clock.timeout(10):
            for _ in range(1000):
                suspend(5)
                await asyncio.sleep(0)

    with pytest.raises(TimeoutError):
        run_monitored(block)


async def wait_for_timeout(clock: RunningClock) -> None:
    with suppress(TimeoutError):
        async with clock.timeout(20):
            await asyncio.Event().wait()


async def wait_for_download(clock: RunningClock) -> None:
    stream = Stream((0,), lambda _: asyncio.sleep(0), "peer")
    with suppress(MessageError):
        async with Downloads(lambda _: None, clock).while_progressing(stream):
            await asyncio.Event().wait()


async def wait_for_finished(clock: RunningClock) -> None:
    stream = MagicMock(transfer=MagicMock(tcp=None), flush_and_end=lambda _: asyncio.Event().wait())
    unnotified = UnnotifiedDevices(lambda _: None, clock)
    unnotified.expect([], b"the end")
    await unnotified.notify_and_wait([stream])


async def wait_for_join(clock: RunningClock) -> None:
    handshake = MagicMock(_clock=clock, _join_locks={})
    with suppress(MessageError):
        await Handshake._read_request(handshake, MagicMock(read=asyncio.Event().wait))


async def stay(clock: RunningClock) -> None:
    unnotified = UnnotifiedDevices(lambda _: None, clock)
    unnotified.expect([0], b"the end")
    await unnotified.wait(60)


@pytest.mark.parametrize(
    ("wait", "limit_s"),
    [
        (wait_for_timeout, 20),
        (wait_for_download, 600),
        (wait_for_finished, 5),
        (wait_for_join, 20),
        (stay, 60),
    ],
)
def test_a_wait_gets_its_whole_time_despite_a_suspension(
    wait: Callable[[RunningClock], Awaitable[None]], limit_s: float
) -> None:
    async def interrupt(clock: RunningClock) -> None:
        asyncio.get_running_loop().call_later(1.1, suspend, SUSPENSION_S)
        await wait(clock)

    assert run_monitored(interrupt) == pytest.approx(SUSPENSION_S + limit_s, abs=HEARTBEAT_S)


def test_an_expired_timeout_can_be_rescheduled_without_effect() -> None:
    async def wait(clock: RunningClock) -> None:
        async with clock.timeout(1) as timeout:
            try:
                await asyncio.Event().wait()
            finally:
                clock.reschedule(timeout, clock())  # as when its stream closes at the same time

    with pytest.raises(TimeoutError):
        run_monitored(wait)


def test_a_timeout_ends_with_its_block(caplog: pytest.LogCaptureFixture) -> None:
    async def wait(clock: RunningClock) -> None:
        async with clock.timeout(1):
            pass
        await asyncio.sleep(2)

    run_monitored(wait)

    assert not caplog.records  # the loop would log the error of a leftover timer
