"""Timers that take the current time as an argument. All times are in seconds."""

import math
from collections.abc import Hashable, Iterable
from typing import Generic, NamedTuple, TypeVar

Key = TypeVar("Key", bound=Hashable)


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


class ExponentialBackoff(Generic[Key]):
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
