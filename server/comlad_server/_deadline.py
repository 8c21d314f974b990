"""Wait for the replies of a round: until its deadline, and longer if too few have arrived."""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress

from comlad.engine import SHORTEST_DEADLINE_S, SILENCE_S
from comlad.errors import RoundError
from comlad.session import OpenRound
from comlad_server._connections import Connections
from comlad_server._events import Observer

# The intervals between measurements of the devices' progress, and between log lines about it.
_MEASURE_S, _LOG_S = 1.0, 30.0


class ReplyWait:
    """The wait for the replies of one round.

    Args:
        on_change: Called whenever the wait wakes up; returns True if the run is over.
        wait_for_device: Returns once a device is connected.
    """

    def __init__(
        self,
        opened: OpenRound,
        connections: Connections,
        observe: Observer,
        on_change: Callable[[], Awaitable[bool]],
        wait_for_device: Callable[[], Awaitable[None]],
    ) -> None:
        self._cohort, self._connections, self._observe = opened.cohort, connections, observe
        self._on_change, self._wait_for_device = on_change, wait_for_device
        self._roster, self._dispatcher = connections.roster, connections.dispatcher
        self._devices = self._roster.devices
        self._opened_at = self._logged_at = time.monotonic()
        self._elapsed = 0.0  # since the broadcast, at the last test of the grace period

    async def run(self) -> None:
        """Wait until all awaited devices have replied, or until the grace period or deadline ends.

        If there are too few replies at the deadline, either wait for up to [devices] repeats more
        deadlines, or let the round be skipped. A round is never skipped before its deadline,
        because devices that send invalid replies could otherwise use up all rounds.

        Raises:
            RoundError: There are still too few replies.
        """
        cohort, devices, dispatcher = self._cohort, self._devices, self._dispatcher
        seconds, left = devices.deadline_s or SHORTEST_DEADLINE_S, devices.repeats
        while not await self._wait_one_deadline(seconds):
            too_few = self._roster.shortfall(cohort)
            if too_few is None or self._roster.may_skip(cohort):
                return
            reason = f"round {cohort.round}: {too_few.reason}"
            if dispatcher.has_transferred(cohort.missing, seconds):
                left = devices.repeats  # only deadlines without progress count
            # Only missing devices can still reply: a rejected one has no second chance.
            if devices.too_few == "stop" or not left or not cohort.missing:
                raise RoundError(reason, code=too_few.code)
            fields = {"round": cohort.round, "reason": reason, "left": left}
            self._observe({"event": "repeated", **fields})
            await self._wait_for_device()
            seconds, left = devices.deadline_s or SILENCE_S, left - 1
            dispatcher.repeat_deadline()

    async def _wait_one_deadline(self, seconds: float) -> bool:
        """Wait until the round may close or its deadline passes; return True if the run is over."""
        connections, dispatcher, now = self._connections, self._dispatcher, time.monotonic()
        end, next_check = now + seconds, now + min(seconds, _MEASURE_S)
        while not self._may_close():
            if (now := time.monotonic()) >= next_check:
                dispatcher.measure_progress()
                if now >= end and not self._is_extended():
                    self._announce_late()
                    return False
                self._announce_waiting(now)
                next_check = min(now + _MEASURE_S, end) if now < end else now + _MEASURE_S
                continue
            with suppress(TimeoutError):
                async with asyncio.timeout(min(next_check - now, self._grace_left())):
                    await connections.wait_for_change()
            if await self._on_change():
                return True
            if not connections.ready and self._roster.shortfall(self._cohort):
                await self._wait_for_device()  # the deadline is suspended until then
                end = time.monotonic() + seconds
        return False

    def _may_close(self) -> bool:
        self._elapsed = self._dispatcher.elapsed
        if self._roster.grace_has_ended(self._cohort, self._elapsed):
            return True
        return self._cohort.all_replied(self._dispatcher.awaited) and self._has_enough()

    def _grace_left(self) -> float:
        """The seconds until the grace period ends; infinite if it had ended in `_may_close`."""
        left = self._roster.grace.seconds - self._elapsed
        return left if left > 0 else math.inf

    def _is_extended(self) -> bool:
        """Return True if the default deadline waits on, because a needed device makes progress."""
        if self._devices.deadline_s is not None:
            return False
        missing = self._cohort.missing
        needed = missing & self._dispatcher.awaited if self._has_enough() else missing
        return self._dispatcher.is_progressing(needed)

    def _announce_late(self) -> None:
        if missing := sorted(self._cohort.missing):
            self._connections.deadline_missed(missing)
            event = {"event": "late", "round": self._cohort.round, "devices": missing}
            if self._devices.deadline_s is None:
                event["waited_s"] = time.monotonic() - self._opened_at
            self._observe(event)

    def _announce_waiting(self, now: float) -> None:
        if now - self._logged_at >= _LOG_S and (missing := sorted(self._cohort.missing)):
            self._logged_at = now
            fields = {"round": self._cohort.round, "seconds": now - self._opened_at}
            self._observe({"event": "long_round", **fields, "devices": missing})

    def _has_enough(self) -> bool:
        if not self._roster.shortfall(self._cohort):
            return True
        if self._cohort.missing:
            return self._roster.is_declined(self._cohort)
        return not self._devices.skips_rounds
