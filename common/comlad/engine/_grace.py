"""The grace period: how long a round waits for stragglers. The engine supplies all times."""

from collections.abc import Iterable
from math import inf
from typing import Any


class GracePeriod:
    """A multiple of the upper median of the devices' latest reply times.

    A device that has never replied counts as infinitely slow. Attackers are a minority, so they can
    move the median only between the reply times of honest devices. `seconds` is infinite while the
    median is unknown, and without a factor.
    """

    def __init__(self, factor: float | None) -> None:
        self._factor, self.seconds = factor, inf
        self._sent: dict[int, tuple[int, float]] = {}  # each device's last round, and its time
        self._reply_seconds: dict[int, float] = {}

    def sent(self, devices: Iterable[int], round: int, now: float) -> None:
        """Start timing the replies of these devices."""
        if self._factor is not None:
            self._sent.update(dict.fromkeys(devices, (round, now)))

    def replied(self, devices: Iterable[int], now: float) -> dict[int, int]:
        """Time replies, even those that are too stale to count, and return the round of each."""
        if self._factor is None:
            return {}
        sent = {device: self._sent[device] for device in devices if device in self._sent}
        self._reply_seconds.update({device: now - time for device, (_, time) in sent.items()})
        if self.seconds == inf:
            self.update()
        return {device: round for device, (round, _) in sent.items()}

    def state(self) -> list[Any]:
        """A copy of the measurements as JSON values."""
        return [[*self._sent.items()], [*self._reply_seconds.items()]]

    def restore(self, state: list[Any]) -> None:
        self._sent, self._reply_seconds = map(dict, state)

    def update(self) -> None:
        """Recompute `seconds`. It stays fixed during a round, once it is known."""
        middle, self.seconds = len(self._sent) // 2, inf
        if self._factor is not None and len(self._reply_seconds) > middle:
            self.seconds = self._factor * sorted(self._reply_seconds.values())[middle]
