"""Tactics that aim at the time bound: they spend as much of the run's time as they can.

The attackers know the rule, and the balance that it implies. Two further tactics act on a site's
connection instead of its messages, so `programs.Device` performs them.
"""

import asyncio
import math
from collections.abc import Callable
from random import Random

from comlad.wire.control import WORKING
from simulator.machine import now
from simulator.network import Call

_HEARTBEAT_S = 10.0
# If rounds need an attacker, its delay earns time, and would grow tenfold in every round.
_LONGEST_DELAY_S = 500.0
TRICKLE_FINAL_MODEL = "trickle the final model"
STAY_AWAY_AT_RESUME = "stay away at a resume"


class Delays:
    """The delaying tactics of one site. Each one gets a message that the server waits for.

    Args:
        balance_s: Returns the time for which the server can probably still wait.
        has_turn: Returns True if it is this site's turn to delay the open round.
    """

    def __init__(
        self, rng: Random, balance_s: Callable[[], float], has_turn: Callable[[], bool]
    ) -> None:
        self._rng = rng
        self._balance_s = balance_s
        self._has_turn = has_turn
        self._was_slow = False

    async def send_at_last_moment(self, call: Call, message: bytes) -> None:
        """Let the others reply, and then use up nearly all of the balance."""
        await _work(call, 1.0)
        await _work(call, self._most_of_balance_s())
        await call.send(message)

    async def take_turns(self, call: Call, message: bytes) -> None:
        if self._has_turn():
            await _work(call, self._rng.choice([5, 25, 55]))
        await call.send(message)

    async def alternate(self, call: Call, message: bytes) -> None:
        """Reply at once every other time, so that the server expects a fast reply."""
        self._was_slow = not self._was_slow
        if self._was_slow:
            await _work(call, self._rng.choice([25, 55, 200]))
        await call.send(message)

    async def rejoin_while_working(self, call: Call, message: bytes) -> None:
        """Start a new stream now and then, in the hope that it resets a timer."""
        await _work(call, self._rng.choice([4, 25, 55]))
        call.connection.cut()

    async def work_forever(self, call: Call, message: bytes) -> None:
        await _work(call, math.inf)  # until the call ends

    def _most_of_balance_s(self) -> float:
        seconds = self._balance_s() * self._rng.choice([0.5, 0.85, 0.99])
        return min(max(seconds, 0.0), _LONGEST_DELAY_S)


async def _work(call: Call, seconds: float) -> None:
    """Claim to be computing for some time."""
    end = now() + seconds
    while now() < end:
        await call.send(WORKING)
        await asyncio.sleep(min(end - now(), _HEARTBEAT_S))
