"""Limits that keep a device process from stalling the run or exhausting the server's memory."""

import math
from collections.abc import Collection, Hashable, Iterable
from typing import NamedTuple

from comlad.errors import MessageError, Status
from comlad.rounds import Devices

# The number of rounds that can be buffered in the connection of a slow device.
_MAX_UNREAD_ROUNDS = 1000
# The maximum time for which a straggler is excused, in deadlines.
_MAX_EXCUSED_DEADLINES = 64


class _JoinPeriod(NamedTuple):
    start: float = -math.inf
    joins: int = 0


class JoinRateLimit:
    """Allows each device `max_joins` joins per period; a period starts with a join."""

    def __init__(self, max_joins: int, period_s: float) -> None:
        self._max_joins = max_joins
        self._period_s = period_s
        self._periods: dict[int, _JoinPeriod] = {}  # by device id

    def is_exceeded(self, devices: Collection[int], now: float) -> bool:
        """Count a join of these devices; return True if any of them has joined too often."""
        for device in devices:
            period = self._periods.get(device, _JoinPeriod())
            if now - period.start < self._period_s:
                self._periods[device] = _JoinPeriod(period.start, period.joins + 1)
            else:
                self._periods[device] = _JoinPeriod(start=now, joins=1)
        return any(self._periods[device].joins > self._max_joins for device in devices)


class _Suspension(NamedTuple):
    end: float = -math.inf
    seconds: float = 0.0


class ExponentialBackoff:
    """Suspends devices or certificates, doubling the duration from `first_s` up to `longest_s`.

    The duration is reset after `longest_s` without a suspension.
    """

    def __init__(self, first_s: float, longest_s: float) -> None:
        self._first_s = first_s
        self._longest_s = longest_s
        self._last: dict[Hashable, _Suspension] = {}
        self._pruned_at = -math.inf

    def suspend(self, keys: Iterable[Hashable], now: float) -> None:
        """Suspend these keys from `now` on. A current suspension is not extended."""
        forgotten = now - self._longest_s
        if self._pruned_at <= forgotten:  # not in every call, because it visits all keys
            self._last = {key: last for key, last in self._last.items() if last.end > forgotten}
            self._pruned_at = now

        for key in keys:
            last = self._last.get(key, _Suspension())
            if last.end > now:
                continue
            if last.end > forgotten:
                seconds = min(2 * last.seconds, self._longest_s)
            else:
                seconds = self._first_s
            self._last[key] = _Suspension(end=now + seconds, seconds=seconds)

    def remaining(self, keys: Iterable[Hashable], now: float) -> float:
        """Seconds until the last suspension of these keys ends."""
        ends = [self._last[key].end for key in keys if key in self._last]
        return max([now, *ends]) - now

    def suspended(self, now: float) -> dict[Hashable, float]:
        """All keys that are suspended, with the seconds that remain."""
        return {key: last.end - now for key, last in self._last.items() if last.end > now}


class StragglerPolicy:
    """Decides which devices a round waits for.

    A device that misses a deadline is excused: rounds close without waiting for it, for one
    deadline at first and twice as long after each repeat. A silent device can therefore at most
    halve the speed of a run. Its replies are still accepted if they arrive in time.

    At most as many devices are excused as a round can spare; more stragglers than that suggest a
    network problem.
    """

    def __init__(self, devices: Devices, deadline_s: float) -> None:
        self._devices = devices
        self._backoff = ExponentialBackoff(deadline_s, _MAX_EXCUSED_DEADLINES * deadline_s)

    def deadline_missed(self, devices: Collection[int], now: float) -> None:
        self._backoff.suspend(devices, now)

    def is_late(self, devices: Iterable[int], now: float) -> bool:
        """Return True if any of these devices missed a deadline and is still excused."""
        return self._backoff.remaining(devices, now) > 0

    def awaited(self, connected: set[int], now: float) -> set[int]:
        """The connected devices that a round must wait for."""
        remaining_s = self._backoff.suspended(now)
        if not remaining_s:
            return connected
        stragglers = connected & remaining_s.keys()
        longest_first = sorted(stragglers, key=lambda device: (-remaining_s[device], device))

        participants = self._devices.participants
        spare = self._devices.tolerated_per_round
        if self._devices.quorum is not None:
            spare = min(spare, participants - self._devices.quorum)
        absent = participants - len(connected)
        max_excused = max(spare - absent, 0)
        return connected.difference(longest_first[:max_excused])


class RejectionBudget:
    """Limits the number of rejected messages on one stream over the whole run.

    A straggler replies to rounds that are already closed, so every round that is sent allows one
    rejection per device. Beyond that, only a few stray messages are allowed.
    """

    def __init__(self, devices: int) -> None:
        self.due_replies = 0  # replies still expected for the rounds that were sent
        self._devices = devices
        self._strays_left = 4 * devices + 4

    def round_sent(self) -> None:
        self.due_replies = min(self.due_replies + self._devices, _MAX_UNREAD_ROUNDS * self._devices)

    def message_received(self, rejections: int) -> None:
        """Charge a message's rejections; raises MessageError if the budget is exhausted."""
        if not rejections:  # a reply to the open round, so no older reply will follow
            self.due_replies = 0
            return

        allowed = min(self.due_replies, rejections)
        self.due_replies -= allowed
        self._strays_left -= rejections - allowed
        if self._strays_left < 0:
            reason = "too many stray messages"
            raise MessageError(reason, Status.RESOURCE_EXHAUSTED, code="unexpected")


class ProgressTimer:
    """A timeout that measures lack of progress, with a floor on the transfer rate.

    Each byte postpones the expiry by 1 / `min_rate` seconds, to at most `silence_s` from now. A
    transfer at `min_rate` bytes per second or more therefore never expires. A peer that trickles
    expires almost as soon as a silent one, and cannot save up time by being fast at first.
    """

    def __init__(self, now: float, silence_s: float, min_rate: float) -> None:
        self._silence_s = silence_s
        self._min_rate = min_rate
        self.expires_at = now + silence_s

    def advance(self, size: int, now: float, since: float | None = None) -> None:
        """Credit bytes that arrived between `since` and `now`; `since` revives an expired timer."""
        start = self.expires_at if since is None else max(self.expires_at, since)
        self.expires_at = min(start + size / self._min_rate, now + self._silence_s)
