"""Slow the server down to the speed in [network.server], if `comlad run` emulates that table."""

import asyncio
import os
import time
from dataclasses import dataclass
from typing import Self

from comlad.experiment.network import Fleet


def is_emulated() -> bool:
    """Return True if this server's launcher emulates [network]."""
    return "COMLAD_EMULATED" in os.environ


@dataclass(frozen=True, slots=True)
class EmulatedSpeed:
    """The least time that the server's work takes. `started` is a `time.perf_counter()`."""

    gradient_s: float = 0.0
    aggregate_s: float = 0.0

    @classmethod
    def of(cls, fleet: Fleet | None) -> Self:
        if fleet is None or not is_emulated():
            return cls()
        return cls(fleet.server_gradient_s or 0.0, fleet.aggregate_s or 0.0)

    async def finish_gradients(self, started: float, count: float) -> None:
        await _sleep_until(started + count * self.gradient_s)

    async def finish_aggregation(self, started: float) -> None:
        await _sleep_until(started + self.aggregate_s)


async def _sleep_until(end: float) -> None:
    remaining_s = end - time.perf_counter()
    if remaining_s > 0:
        await asyncio.sleep(remaining_s)
