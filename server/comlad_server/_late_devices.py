"""Notify devices that were disconnected when the run ended; otherwise they would wait forever."""

import asyncio
from collections.abc import Collection
from contextlib import suppress

from comlad_server._events import Observer


class LateDevices:
    """The devices that do not know yet that the run is over."""

    def __init__(self, observe: Observer) -> None:
        self.finished: bytes | None = None  # the answer to a Join, once the run is over
        self._observe = observe
        self._devices: set[int] = set()
        self._all_told, self._stopped = asyncio.Event(), asyncio.Event()

    def expect(self, devices: Collection[int], finished: bytes) -> None:
        """Record the Finished message and the devices that missed it."""
        self.finished, self._devices = finished, set(devices)

    def told(self, devices: Collection[int]) -> None:
        if late := sorted(self._devices.intersection(devices)):
            self._observe({"event": "told", "devices": late})
            self._devices.difference_update(late)
        if not self._devices:
            self._all_told.set()

    def stop(self) -> None:
        """Make current and future calls of `wait` return."""
        self._stopped.set()
        self._all_told.set()

    async def wait(self, seconds: float | None) -> None:
        """Wait until all devices are notified or the time is up; if None, wait for `stop`."""
        if seconds is None:
            await self._stopped.wait()
        elif self._devices and seconds:
            late = sorted(self._devices)
            self._observe({"event": "staying", "devices": late, "seconds": seconds})
            with suppress(TimeoutError):
                await asyncio.wait_for(self._all_told.wait(), seconds)
