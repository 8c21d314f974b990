"""The policy that keeps a wait without limit ([devices] too_few = "wait") from flooding the log.

A site may wait in its cluster's queue for days. The first notice about it passes at once. It is
repeated after a minute, and then at doubling intervals of up to an hour. A notice about different
devices always passes, so the latest notice is never out of date for long.
"""

import math
from collections.abc import Iterable

from comlad_server.coordinator.outputs import Action, DevicesAwaited, FinalModelPending, RoundPaused

_FIRST_INTERVAL_S = 60.0
_LONGEST_INTERVAL_S = 3600.0


class Reminders:
    """Thins out the repeated notices of one wait."""

    def __init__(self) -> None:
        self._subject: tuple[type, list[int]] | None = None  # of the last notice that has passed
        self._interval_s = _FIRST_INTERVAL_S
        self._next_reminder = -math.inf

    def filter(self, actions: Iterable[Action], now: float) -> list[Action]:
        """Drop the notices that repeat a recent one, and keep all other actions."""
        return [action for action in actions if self._passes(action, now)]

    def _passes(self, action: Action, now: float) -> bool:
        if not isinstance(action, DevicesAwaited | RoundPaused | FinalModelPending):
            return True

        subject = (type(action), action.devices)
        if subject != self._subject:
            self._interval_s = _FIRST_INTERVAL_S
        elif now >= self._next_reminder:
            self._interval_s = min(2 * self._interval_s, _LONGEST_INTERVAL_S)
        else:
            return False
        self._subject = subject
        self._next_reminder = now + self._interval_s
        return True
