"""The timeouts of downloads, on an event loop with a simulated clock."""

import asyncio
from collections.abc import Coroutine, Iterator
from typing import Any

import pytest
from support.simulated_clock import loop_clock, simulate

from comlad.errors import MessageError, Status
from comlad_server.monitoring.console.log import EventLog
from comlad_server.network.connections.downloads import Downloads
from comlad_server.network.connections.streams import Stream
from comlad_server.records.events.base import Event
from comlad_server.records.events.startup import DevicesAwaited

CHUNK = 10**4
MIN_RATE = 1000  # the slowest download that the server accepts, in bytes per second


def stream_of(device: int) -> Stream:
    return Stream((device,), lambda _: asyncio.sleep(0), f"peer {device}")


async def fetch(downloads: Downloads, stream: Stream, size: int, rate: float) -> None:
    async def chunks() -> Iterator[tuple[bytes, int]]:
        return iter([(b"", CHUNK)] * (size // CHUNK))

    await downloads.send(stream, chunks, lambda _, n: asyncio.sleep(n / rate), range(size))


async def times_out(coroutine: Coroutine[Any, Any, Any]) -> None:
    with pytest.raises(MessageError) as error:
        await coroutine
    assert (error.value.status, error.value.code) == (Status.UNAVAILABLE, "stopped")


@pytest.mark.parametrize("devices", [1, 20])
def test_waits_for_ready_while_the_servers_link_carries_the_minimum_rate(devices: int) -> None:
    downloads = Downloads(lambda _: None, loop_clock())

    async def set_up(stream: Stream) -> None:
        async with downloads.while_progressing(stream):
            await fetch(downloads, stream, 10**6, MIN_RATE / devices)
            await asyncio.sleep(100)

    async def set_up_all() -> None:
        await asyncio.gather(*(set_up(stream_of(device)) for device in range(devices)))

    assert simulate(set_up_all()) == pytest.approx(1000 * devices + 100)


def test_ends_a_trickle() -> None:
    trickle = fetch(Downloads(lambda _: None, loop_clock()), stream_of(0), 10**7, MIN_RATE / 10)

    assert simulate(times_out(trickle)) < 700


def test_repeated_bytes_are_not_progress() -> None:
    downloads = Downloads(lambda _: None, loop_clock())
    stream = stream_of(0)

    async def repeat() -> None:
        async with downloads.while_progressing(stream):
            for _ in range(30):
                await fetch(downloads, stream, 10**6, 10 * MIN_RATE)

    assert simulate(times_out(repeat())) == pytest.approx(700)


def test_a_device_that_loads_slowly_succeeds_on_a_later_attempt() -> None:
    downloads = Downloads(lambda _: None, loop_clock())

    async def load() -> None:
        async with downloads.while_progressing(stream_of(0)):
            await asyncio.sleep(1000)

    async def retry() -> None:
        await times_out(load())
        await load()

    assert simulate(retry()) == pytest.approx(1600)


def test_closing_a_stream_ends_its_download_without_a_warning() -> None:
    events: list[Event] = []
    downloads = Downloads(events.append, loop_clock())
    stream = stream_of(0)

    async def close() -> None:
        asyncio.get_running_loop().call_later(1, downloads.close, stream)
        await times_out(fetch(downloads, stream, 10**6, MIN_RATE))

    assert (simulate(close()), events) == (1, [])


def test_throttles_a_device_that_rejoins_to_fetch_again() -> None:
    downloads = Downloads(lambda _: None, loop_clock())

    async def repeat() -> None:
        for _ in range(9):
            await fetch(downloads, stream_of(0), 10**7, 1e9)

    with pytest.raises(MessageError) as error:
        simulate(repeat())

    assert (error.value.status, error.value.code) == (Status.UNAVAILABLE, "unavailable")


def test_the_log_tells_downloading_devices_from_absent_ones(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level("INFO")
    log = EventLog(2)

    simulate(fetch(Downloads(log.observe, loop_clock()), stream_of(1), 2 * CHUNK, MIN_RATE))
    log.observe(DevicesAwaited(devices=[0, 1]))

    lines = [vars(record) for record in caplog.records]
    assert [(line["event"], line["devices"], line.get("mb")) for line in lines] == [
        ("downloading", [1], 0),
        ("downloading", [1], 0.01),
        ("waiting", [0], None),
    ]
