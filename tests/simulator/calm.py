"""Let every seed end with calm rounds, which no accident disturbs. Attackers keep attacking.

Rounds are much shorter than faults, so most runs would be over before the last repair. The server
therefore pauses before its last rounds until the devices have recovered. That pause counts as the
server's own work, and earns no time to wait for anybody.
"""

import asyncio
import math
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from unittest.mock import patch

from comlad_server.network.round_loop import RoundLoop
from simulator.machine import now

CALM_ROUNDS = 3
# The longest pause of a device between two attempts to connect, and the time to join.
_RECONNECT_S = 12.0
_POLL_S = 2.0


class Calm:
    """Knows from when on no fault has any effect.

    Args:
        honest_s: The longest time that an honest site needs for a round.
        on_fault: Called whenever a fault begins.
    """

    def __init__(self, honest_s: float, on_fault: Callable[[], None]) -> None:
        self._recovery_s = _RECONNECT_S + honest_s
        self._on_fault = on_fault
        self._active_count = 0
        self._recovered_at = 0.0

    @property
    def begins_at(self) -> float:
        return math.inf if self._active_count else self._recovered_at

    @property
    def has_begun(self) -> bool:
        return now() >= self.begins_at

    @contextmanager
    def disturbed(self) -> Iterator[None]:
        """Mark a block in which faults strike, and are repaired."""
        self._active_count += 1
        self._on_fault()
        try:
            yield
        finally:
            self._active_count -= 1
        self.disturb_until(now())

    def disturb_until(self, repaired_at: float) -> None:
        self._recovered_at = max(self._recovered_at, repaired_at + self._recovery_s)
        self._on_fault()

    async def wait(self, is_cancelled: Callable[[], bool] = lambda: False) -> None:
        while not self.has_begun and not is_cancelled():
            await asyncio.sleep(min(self.begins_at - now(), _POLL_S))


def pausing_before_calm_rounds(
    calm: Calm, rounds: int, own_work: Callable[[], AbstractContextManager[None]]
) -> AbstractContextManager[object]:
    """Keep the server from opening any of its last rounds until the calm has begun."""
    original = RoundLoop._wait_to_open

    async def wait_to_open(loop: RoundLoop) -> bool:
        if loop.session.state.round >= rounds - CALM_ROUNDS and not calm.has_begun:
            with own_work():
                await calm.wait(is_cancelled=lambda: loop.dispatcher.is_stopped)
        return await original(loop)

    return patch.object(RoundLoop, "_wait_to_open", wait_to_open)
