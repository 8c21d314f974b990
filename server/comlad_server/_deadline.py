"""Wait for devices to join, and for the replies of a round until its deadline."""

import math
import time

from comlad.errors import RoundError
from comlad.rounds import SHORTEST_DEADLINE_S, SILENCE_S
from comlad.session import OpenRound
from comlad_server._connections import Connections
from comlad_server._recorder import Recorder

# The intervals between measurements of the devices' progress, and between log lines about it.
_MEASURE_S = 1.0
_LOG_S = 30.0


class ReplyWait:
    def __init__(self, opened: OpenRound, connections: Connections, recorder: Recorder) -> None:
        self._cohort = opened.cohort
        self._connections = connections
        self._recorder = recorder
        self._roster = connections.roster
        self._dispatcher = connections.dispatcher
        self._devices = self._roster.devices
        self._logged_at = time.monotonic()
        self._elapsed = 0.0  # since the broadcast, at the last test of the grace period

    async def run(self) -> None:
        """Wait until the round may close; raises RoundError if it still has too few replies.

        If there are too few replies at the deadline, either wait for up to [devices] repeats more
        deadlines, or let the round be skipped. A round is never skipped before its deadline,
        because devices that send invalid replies could otherwise use up all rounds.
        """
        cohort = self._cohort
        devices = self._devices
        dispatcher = self._dispatcher
        seconds = devices.deadline_s or SHORTEST_DEADLINE_S
        left = devices.repeats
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
            self._connections.emit("repeated", round=cohort.round, reason=reason, left=left)
            await wait_until_startable(self._connections, self._recorder)
            seconds = devices.deadline_s or SILENCE_S
            left = left - 1
            dispatcher.repeat_deadline()

    async def _wait_one_deadline(self, seconds: float) -> bool:
        """Wait until the round may close or its deadline passes; return True if the run is over."""
        connections = self._connections
        dispatcher = self._dispatcher
        cohort = self._cohort
        now = time.monotonic()
        end = now + seconds
        next_check = now + min(seconds, _MEASURE_S)
        while not self._may_close():
            if (now := time.monotonic()) >= next_check:
                dispatcher.measure_progress()
                if now >= end and not self._is_extended():
                    self._announce_late()
                    return False
                if now - self._logged_at >= _LOG_S and (missing := sorted(cohort.missing)):
                    self._logged_at = now
                    age = dispatcher.elapsed
                    connections.emit("long_round", round=cohort.round, seconds=age, devices=missing)
                next_check = min(now + _MEASURE_S, end) if now < end else now + _MEASURE_S
                continue
            grace_s = self._roster.grace.seconds - self._elapsed
            timeout_s = min(next_check - now, grace_s) if grace_s > 0 else next_check - now
            await connections.wait_for_change(timeout_s)
            if await self._recorder.poll():
                return True
            if not connections.ready and self._roster.shortfall(cohort):
                await wait_until_startable(connections, self._recorder)  # suspends the deadline
                end = time.monotonic() + seconds
        return False

    def _may_close(self) -> bool:
        self._elapsed = self._dispatcher.elapsed
        if self._roster.grace_has_ended(self._cohort, self._elapsed):
            return True
        return self._cohort.all_replied(self._dispatcher.awaited) and self._has_enough()

    def _is_extended(self) -> bool:
        """Return True if the default deadline waits on, because a needed device makes progress."""
        if self._devices.deadline_s is not None:
            return False
        missing = self._cohort.missing
        needed = missing & self._dispatcher.awaited if self._has_enough() else missing
        return self._dispatcher.is_progressing(needed)

    def _announce_late(self) -> None:
        if missing := sorted(self._cohort.missing):
            for exchange in self._dispatcher.deadline_missed(missing):
                self._connections.slow.overdue(exchange)
            waited = {} if self._devices.deadline_s else {"waited_s": self._dispatcher.elapsed}
            self._connections.emit("late", round=self._cohort.round, devices=missing, **waited)

    def _has_enough(self) -> bool:
        if not self._roster.shortfall(self._cohort):
            return True
        if self._cohort.missing:
            return self._roster.is_declined(self._cohort)
        return not self._devices.skips_rounds


async def wait_for_devices(connections: Connections, max_connections: float) -> None:
    """Wait for all devices, or until the quorum has been connected for one deadline."""
    roster = connections.roster
    devices = connections.roster.devices
    ready = connections.ready
    present = connections.ready_devices
    deadline_s = devices.deadline_s or SHORTEST_DEADLINE_S
    had_quorum = False
    end = time.monotonic() + deadline_s
    # Not `absent_devices`, which would visit all devices at every join.
    while missing := devices.count - len(present) - len(set(roster.excluded) - present):
        has_quorum = len(present) >= (devices.quorum or devices.count)
        may_be_full = not has_quorum and len(ready) >= max_connections
        if may_be_full and len({stream.peer for stream in ready}) >= max_connections:
            raise RoundError(
                f"{missing} devices cannot join, because ulimit -n allows only "
                f"{max_connections} connections; raise it, or run more devices per process",
                code="unavailable",
            )
        if has_quorum and not had_quorum:
            end = time.monotonic() + deadline_s
        had_quorum = has_quorum
        if not await connections.wait_for_change(end - time.monotonic()):
            if has_quorum:
                return
            connections.emit("waiting", devices=connections.absent_devices)
            end = time.monotonic() + deadline_s


async def wait_until_startable(connections: Connections, recorder: Recorder) -> None:
    roster = connections.roster
    next_event = -math.inf
    if not roster.can_start(connections.ready_devices):
        await recorder.record_all()  # the wait may be long
    while not roster.can_start(connections.ready_devices):
        if roster.is_empty:
            raise RoundError("all devices have been banned", code="too-few-replies")
        if (now := time.monotonic()) >= next_event:
            # The event lists all absent devices, so a large run cannot afford one per join.
            next_event = now + roster.devices.count // 1000 / 10
            connections.emit("waiting", devices=connections.absent_devices)
        await connections.wait_for_change()
