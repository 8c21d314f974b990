"""The reply times of earlier rounds, and the two estimates that follow from them.

The grace period depends on the median, which f attackers cannot increase. A device's expected reply
time depends only on the device itself, so it decides only how the waiting account is spent.
"""

import math
from collections.abc import Iterable, Mapping
from typing import Any

from comlad.rounds.device_settings import Devices
from comlad_server.coordinator._account import WaitAccount


class GracePeriod:
    """The wait for stragglers: a multiple of the upper median of the devices' last reply times.

    A device that has never replied counts as infinitely slow. Attackers are a minority, so they can
    move the median only between the reply times of honest devices. `seconds` is infinite while the
    median is unknown.

    Args:
        factor: The multiple of the median; None turns the grace period off (`seconds` is infinite).
    """

    def __init__(self, factor: float | None) -> None:
        self.seconds = math.inf
        self._factor = factor
        self._asked: set[int] = set()  # the devices that were ever sent a round
        self._reply_seconds: dict[int, float] = {}

    def sent(self, devices: Iterable[int]) -> None:
        if self._factor is not None:
            self._asked.update(devices)

    def replied(self, devices: Iterable[int], seconds: float) -> None:
        """Note the duration of a reply, even if it is too late to count."""
        if self._factor is None:
            return
        self._reply_seconds.update(dict.fromkeys(devices, seconds))
        if self.seconds == math.inf:  # once it is known, the period stays fixed during a round
            self.update()

    def update(self) -> None:
        """Recompute `seconds` from the latest reply times."""
        middle = len(self._asked) // 2
        self.seconds = math.inf
        if self._factor is not None and len(self._reply_seconds) > middle:
            self.seconds = self._factor * sorted(self._reply_seconds.values())[middle]

    def state(self) -> dict[str, Any]:
        return {"asked": sorted(self._asked), "reply_seconds": list(self._reply_seconds.items())}

    def restore(self, state: Mapping[str, Any]) -> None:
        self._asked = set(state["asked"])
        self._reply_seconds = dict(state["reply_seconds"])


class ReplyTimes:
    """Predicts each device's reply time from the shorter of its last two.

    One slow reply, such as the first one or one during an outage, then changes no later round.
    """

    def __init__(self) -> None:
        self._last_two: dict[int, tuple[float, float]] = {}  # by device id, the older one first

    def replied(self, devices: Iterable[int], seconds: float) -> None:
        """Note the duration of a reply, even if it is too late to count."""
        first_reply = (seconds, seconds)
        for device in devices:
            _, previous_s = self._last_two.get(device, first_reply)
            self._last_two[device] = (previous_s, seconds)

    def expected_s(self, device: int) -> float:
        """Return the expected reply time; 0 if the device has never replied."""
        return min(self._last_two.get(device, (0.0,)))

    def state(self) -> list[Any]:
        return list(self._last_two.items())

    def restore(self, state: Iterable[Any]) -> None:
        self._last_two = {device: tuple(seconds) for device, seconds in state}


class Stragglers:
    """The facts about slow devices that outlast a round."""

    def __init__(self, settings: Devices) -> None:
        self.grace = GracePeriod(settings.grace)
        self.reply_times = ReplyTimes()
        self.account = WaitAccount(settings.wait_budget)

    def state(self) -> dict[str, Any]:
        """A copy of everything that affects later rounds, as JSON values."""
        return {
            "grace": self.grace.state(),
            "reply_times": self.reply_times.state(),
            "delays": self.account.state(),
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        self.grace.restore(state["grace"])
        self.reply_times.restore(state["reply_times"])
        self.account.restore(state["delays"])
