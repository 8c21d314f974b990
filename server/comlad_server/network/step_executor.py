"""Run the server's computations for a round without blocking its connections.

If `comlad run` emulates [network], they take at least the times in [network.server].
"""

import asyncio
import math
import os
import time
from collections.abc import Callable, Iterable, Sequence

from comlad.links.fleet import Fleet
from comlad.rounds.plan import ServerState
from comlad_server.records.events.base import Event, Observer
from comlad_server.training.hooks import Compute, RoundHook, Work
from comlad_server.training.round import RoundOutcome
from comlad_server.training.round_phases import RoundStep

# A computation runs in a thread if its hook's previous one took longer than this.
_LONG_COMPUTATION_S = 0.005


def is_emulated() -> bool:
    """Return True if this server's launcher emulates [network]."""
    return "COMLAD_EMULATED" in os.environ


class StepExecutor:
    """Runs the steps and the `Work` of hooks. One task makes all calls, so work never overlaps.

    Args:
        hooks: The hooks, in the order in which they work.
        fleet: Sets the server's speed if [network] is emulated.
        raise_if_stopped: Raises RoundError once the run has been stopped.
        observe: Receives the events that hooks announce.

    Attributes:
        has_work_after_close: Whether any hook, such as an audit, works on rounds that have closed.
    """

    def __init__(
        self,
        hooks: Sequence[RoundHook],
        fleet: Fleet | None,
        *,
        raise_if_stopped: Callable[[], None],
        observe: Observer,
    ) -> None:
        self.has_work_after_close = any(hook.works_after_close for hook in hooks)
        self._hooks = hooks
        self._raise_if_stopped = raise_if_stopped
        self._observe = observe
        self._computation_s: dict[str, float] = {}  # each hook's last duration, by its name

        self._min_gradient_s = 0.0
        self._min_step_s = 0.0
        if fleet is not None and is_emulated():
            self._min_gradient_s = fleet.server_gradient_s or 0.0
            self._min_step_s = fleet.aggregate_s or 0.0

    async def before_close(self) -> None:
        """Do the work that precedes the step of the open round.

        Raises:
            RoundError: The run was stopped. A resumed run repeats the round and its work.
        """
        for hook in self._hooks:
            for item in hook.work_before_close():
                await self._perform(hook, [item])
                self._raise_if_stopped()

    async def step(self, step: RoundStep, *, may_block: bool) -> tuple[ServerState, RoundOutcome]:
        """Run a round's step, in a thread if it may block."""
        started = time.perf_counter()
        result = await asyncio.to_thread(step) if may_block else step()
        await _sleep_until(started + self._min_step_s)
        return result

    async def after_close(self) -> None:
        """Do the work on the last closed round; raises the hooks' errors."""
        for hook in self._hooks:
            await self._perform(hook, hook.work_after_close())

    async def _perform(self, hook: RoundHook, work: Iterable[Work]) -> None:
        for item in work:
            match item:
                case Compute():
                    await self._compute(item, hook)
                case Event():
                    self._observe(item)

    async def _compute(self, computation: Compute, hook: RoundHook) -> None:
        workload = hook.workload

        def timed() -> float:
            started = time.perf_counter()
            gradients = computation.run(workload)
            self._computation_s[hook.name] = time.perf_counter() - started
            return gradients

        started = time.perf_counter()
        previous_s = self._computation_s.get(hook.name, math.inf)
        if computation.is_long or previous_s > _LONG_COMPUTATION_S:
            gradients = await asyncio.to_thread(timed)
        else:
            gradients = timed()

        if workload is not None and gradients:
            await _sleep_until(started + gradients * self._min_gradient_s)
            workload.gradient_s = (time.perf_counter() - started) / gradients


async def _sleep_until(end: float) -> None:
    remaining_s = end - time.perf_counter()
    if remaining_s > 0:
        await asyncio.sleep(remaining_s)
