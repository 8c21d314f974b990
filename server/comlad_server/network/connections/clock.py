"""The clock of all waits for devices. It stands still while the server's process is suspended.

A server that does not run reads no messages, so that time is not a device's silence. The clock
recognizes a suspension by a late heartbeat, at the first reading after it.

Devices cannot stop the clock. It counts the event loop's CPU time, so a flood of messages is not a
suspension, and it counts the whole interval before each heartbeat.
"""

import asyncio
import math
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

_HEARTBEAT_S = 0.25  # at most this much of a suspension counts
_SHORTEST_SUSPENSION_S = 0.5  # a shorter delay is normal on a busy machine
_RESOLUTION_S = 0.001  # of the timers of uvloop


class RunningClock:
    """The seconds of a monotonic `source`, without suspensions. Only the event loop may use it."""

    def __init__(self, source: Callable[[], float]) -> None:
        self._source = source
        self._suspended_s = 0.0
        self._expected_at = math.inf  # the source's time by which a running server reads the clock
        self._cpu_s = time.thread_time()  # at the latest reading
        self._timers: dict[asyncio.Timeout, asyncio.TimerHandle] = {}

    def __call__(self) -> float:
        source_s = self._source()
        cpu_s = time.thread_time()
        delay_s = source_s - self._expected_at - (cpu_s - self._cpu_s)
        self._expected_at = max(self._expected_at, source_s)
        self._cpu_s = cpu_s

        if delay_s > _SHORTEST_SUSPENSION_S:
            self._suspended_s += delay_s
        return source_s - self._suspended_s

    async def monitor(self) -> None:
        """Detect suspensions until cancelled."""
        while True:
            self._expected_at = self() + self._suspended_s + _HEARTBEAT_S
            await asyncio.sleep(_HEARTBEAT_S)

    @asynccontextmanager
    async def timeout(self, seconds: float | None) -> AsyncIterator[asyncio.Timeout]:
        """Like `asyncio.timeout`, but on this clock."""
        async with asyncio.timeout(None) as timeout:
            if seconds is not None:
                self.reschedule(timeout, self() + seconds)
            try:
                yield timeout
            finally:
                self._cancel_timer(timeout)

    def reschedule(self, timeout: asyncio.Timeout, deadline: float) -> None:
        """Move a result of `timeout` to a time on this clock, unless it has expired."""
        self._cancel_timer(timeout)
        loop = asyncio.get_running_loop()
        remaining_s = deadline - self()
        if remaining_s > _RESOLUTION_S:
            # The loop's time includes suspensions, so its timer must check the deadline again.
            self._timers[timeout] = loop.call_later(remaining_s, self.reschedule, timeout, deadline)
        elif not timeout.expired():
            timeout.reschedule(loop.time())

    def _cancel_timer(self, timeout: asyncio.Timeout) -> None:
        if timer := self._timers.pop(timeout, None):
            timer.cancel()
