"""Tell the devices that the run is over, even if they are disconnected or far behind.

A device that misses the end would wait for the server forever.
"""

import asyncio
from collections.abc import Collection
from contextlib import closing, nullcontext, suppress

from comlad.process.tcp import ConnectionIndex
from comlad_server._events import Observer
from comlad_server._stream import Stream

# The time after which a connected device counts as late, and its increase per stream.
_FINISH_S, _FINISH_PER_STREAM_S = 5.0, 0.003
# The interval between checks for an acknowledgement.
_POLL_S = 0.05


class LateDevices:
    """The devices that do not know yet that the run is over."""

    def __init__(self, observe: Observer) -> None:
        self.finished: bytes | None = None  # the answer to a Join, once the run is over
        self._observe = observe
        self._devices: set[int] = set()
        self._tasks: list[asyncio.Task[None]] = []
        self._changed, self._is_stopped = asyncio.Event(), False

    def expect(self, devices: Collection[int], finished: bytes) -> None:
        """Record the Finished message and the devices that missed it."""
        self.finished, self._devices = finished, set(devices)

    async def tell(self, streams: Collection[Stream]) -> None:
        """Send Finished, and wait a few seconds. Unfinished streams continue until `close`."""
        self._devices.update(*(each.devices for each in streams))
        sockets = ConnectionIndex()
        self._tasks += [asyncio.create_task(self._finish(each, sockets)) for each in streams]
        if streams:
            await asyncio.wait(self._tasks, timeout=_FINISH_S + _FINISH_PER_STREAM_S * len(streams))

    def tell_later(self, stream: Stream) -> None:
        """Send Finished to a stream that was still receiving the final model."""
        self._tasks.append(asyncio.create_task(self._finish(stream, ConnectionIndex())))

    async def _finish(self, stream: Stream, sockets: ConnectionIndex) -> None:
        """Send Finished, and wait until it has arrived or the connection breaks."""
        assert self.finished is not None
        # gRPC considers a message sent once the kernel has it, even during an outage.
        tcp = sockets.find(stream.peer) if stream.tcp and stream.tcp.is_remote else None
        with closing(tcp) if tcp else nullcontext():
            await stream.finish(self.finished)
            end = (info := tcp.read()).sent_once + info.unsent if tcp else 0
            while tcp and (info := tcp.read()).acknowledged < end:
                if not info.is_open:
                    return
                await asyncio.sleep(_POLL_S)
        self._devices.difference_update(stream.devices)
        self._changed.set()

    def told(self, devices: Collection[int]) -> None:
        if late := sorted(self._devices.intersection(devices)):
            self._observe({"event": "told", "devices": late})
            self._devices.difference_update(late)
        self._changed.set()

    def stop(self) -> None:
        """Make current and future calls of `wait` return."""
        self._is_stopped = True
        self._changed.set()

    async def wait(self, seconds: float | None) -> None:
        """Wait until all devices are notified or the time is up; if None, wait for `stop`."""
        if seconds and (late := sorted(self._devices)):
            self._observe({"event": "staying", "devices": late, "seconds": seconds})
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while (self._devices or seconds is None) and not self._is_stopped:
                    self._changed.clear()
                    await self._changed.wait()

    def close(self) -> None:
        """Give up the streams that have not finished."""
        for task in self._tasks:
            task.cancel()
