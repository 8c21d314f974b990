"""Limits that keep a device process from exhausting the server's time, memory or link."""

import math
from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterable
from typing import NamedTuple

from comlad.errors import MessageError, Status

# The number of rounds that can be buffered in the connection of a slow device.
_MAX_UNREAD_ROUNDS = 1000
# A device must pause whenever one round has sent it this many copies of the model.
_MAX_COPIES = 4
# The optional calls per second and round. comlad-device makes at most four per second.
_MAX_CALLS = 32
_CALL_PERIOD_S = 1.0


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


class DownloadLimit:
    """Finds the devices that download the model again and again within one round.

    Only the bytes that were sent count. A device on a bad link that continues its download, or that
    needs only the model's changes, can therefore reconnect much more often.
    """

    def __init__(self) -> None:
        self._copies: dict[int, float] = {}  # by device id

    def begin_round(self) -> None:
        self._copies.clear()

    def add(self, devices: Collection[int], copies: float) -> None:
        """Count a transfer, as a fraction of the whole model."""
        for device in devices:
            self._copies[device] = self._copies.get(device, 0.0) + copies

    def take_excess(self, devices: Collection[int]) -> bool:
        """Return True if these devices must pause. Their allowance then starts again."""
        if all(self._copies.get(device, 0.0) < _MAX_COPIES for device in devices):
            return False
        self._copies.update(dict.fromkeys(devices, 0.0))
        return True


class CallLimit:
    """Limits optional calls and messages. Each second and each round renews the allowance.

    `clock` returns monotonic seconds.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._calls: Counter[Hashable] = Counter()
        self._renewed_at = -math.inf

    def begin_round(self) -> None:
        self._calls.clear()

    def count(self, sender: Hashable, name: str) -> None:
        """Count a call or a message; raises MessageError if the sender has made too many."""
        now = self._clock()
        if now - self._renewed_at >= _CALL_PERIOD_S:
            self._calls.clear()
            self._renewed_at = now

        self._calls[sender, name] += 1
        if self._calls[sender, name] > _MAX_CALLS:
            reason = f"{name} was sent too often; send it at most {_MAX_CALLS} times per second"
            raise MessageError(reason, Status.RESOURCE_EXHAUSTED, code="unexpected")


class RejectionBudget:
    """Limits the number of rejected messages on one stream over the whole run.

    A straggler replies to rounds that are already closed, so every round that is sent allows one
    rejection per device. Beyond that, only a few stray messages are allowed.
    """

    def __init__(self, devices: int) -> None:
        self.expected_replies = 0  # replies still expected for the rounds that were sent
        self._devices = devices
        self._strays_left = 4 * devices + 4

    def round_sent(self) -> None:
        self.expected_replies = min(
            self.expected_replies + self._devices, _MAX_UNREAD_ROUNDS * self._devices
        )

    def message_received(self, rejections: int) -> None:
        """Charge a message's rejections; raises MessageError if the budget is exhausted."""
        if not rejections:  # a reply to the open round, so no older reply will follow
            self.expected_replies = 0
            return

        allowed = min(self.expected_replies, rejections)
        self.expected_replies -= allowed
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

    __slots__ = ("_min_rate", "_silence_s", "expires_at")

    def __init__(self, now: float, silence_s: float, min_rate: float) -> None:
        self._silence_s = silence_s
        self._min_rate = min_rate
        self.expires_at = now + silence_s

    def advance(self, size: int, now: float) -> None:
        """Postpone the expiry for `size` bytes that have just arrived."""
        self.expires_at = min(self.expires_at + size / self._min_rate, now + self._silence_s)


class Pause(NamedTuple):
    """The latest pause that an `ExponentialBackoff` has imposed on a key."""

    end: float = -math.inf
    seconds: float = 0.0


class ExponentialBackoff[Key: Hashable]:
    """Imposes pauses on keys such as device ids, doubling from `first_s` up to `longest_s`.

    A key that has not been paused for `longest_s` starts again at `first_s`.
    """

    def __init__(self, first_s: float, longest_s: float) -> None:
        self._first_s = first_s
        self._longest_s = longest_s
        self._pruned_at = -math.inf
        self.pauses: dict[Key, Pause] = {}

    def suspend(self, keys: Iterable[Key], now: float) -> None:
        """Start a pause for each key. A current pause is not extended."""
        cutoff = now - self._longest_s  # pauses that ended before this time are forgotten
        # Pruning visits all keys, so it runs at most once per `longest_s`.
        if self._pruned_at <= cutoff:
            self.pauses = {key: pause for key, pause in self.pauses.items() if pause.end > cutoff}
            self._pruned_at = now

        for key in keys:
            previous = self.pauses.get(key, Pause())
            if previous.end > now:
                continue
            seconds = self._first_s
            if previous.end > cutoff:
                seconds = min(2 * previous.seconds, self._longest_s)
            self.pauses[key] = Pause(now + seconds, seconds)

    def remaining(self, keys: Iterable[Key], now: float) -> float:
        """The seconds until the last pause of these keys ends; 0 if none is paused."""
        ends = [self.pauses[key].end for key in keys if key in self.pauses]
        return max([now, *ends]) - now
