"""The end of a run: delivery of Finished to a slow device."""

import asyncio
import socket
import sys
from contextlib import suppress
from unittest.mock import MagicMock

import pytest
from support.cluster import PATIENCE_S
from support.simulated_clock import loop_clock, simulate

from comlad_server.network.connections import ending
from comlad_server.network.connections.streams import Stream
from comlad_server.records.events.base import Event


@pytest.mark.skipif(sys.platform != "linux", reason="needs TCP_INFO")
def test_stays_until_the_peer_acknowledges(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ending, "_FINISH_S", 0.01)
    events: list[Event] = []

    async def finish(own: socket.socket, peer: socket.socket) -> None:
        async def fill_buffers(_: bytes) -> None:
            with suppress(BlockingIOError):
                while True:
                    own.send(bytes(2**16), socket.MSG_DONTWAIT)

        stream = Stream((3,), fill_buffers, f"ipv4:127.0.0.1:{peer.getsockname()[1]}")
        stream.transfer.tcp = MagicMock(is_remote=True)
        unnotified = ending.UnnotifiedDevices(events.append, loop_clock())
        unnotified.expect([], b"the end")
        await unnotified.notify_and_wait([stream])
        staying = asyncio.create_task(unnotified.wait(10 * PATIENCE_S))
        async with asyncio.timeout(PATIENCE_S):
            while not staying.done():
                await asyncio.sleep(0.01)
                with suppress(BlockingIOError):
                    peer.recv(2**20, socket.MSG_DONTWAIT)

    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as peer,
        listener.accept()[0] as own,
    ):
        asyncio.run(finish(own, peer))

    assert [(each.name(), each.to_json()["devices"]) for each in events] == [("staying", [3])]


# Finished gets 5 s to arrive, and the server then stays for up to 60 s.
@pytest.mark.parametrize(("reads_at", "exits_at"), [(64, 64), (66, 65)])
def test_limits_the_wait_for_a_device_that_does_not_read(reads_at: float, exits_at: float) -> None:
    async def deliver(_: bytes) -> None:
        await asyncio.sleep(reads_at)

    async def finish() -> None:
        stream = MagicMock(devices=(0,), transfer=MagicMock(tcp=None), flush_and_end=deliver)
        unnotified = ending.UnnotifiedDevices(MagicMock(), loop_clock())
        unnotified.expect([], b"the end")
        await unnotified.notify_and_wait([stream])
        await unnotified.wait(60)

    assert simulate(finish()) == pytest.approx(exits_at, abs=0.01)
