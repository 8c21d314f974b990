"""Limits that keep a device process from stalling the run or exhausting the server's memory."""

import math
from collections.abc import Collection
from typing import NamedTuple

from comlad.errors import MessageError, Status

# The number of rounds that can be buffered in the connection of a slow device.
_MAX_UNREAD_ROUNDS = 1000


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
