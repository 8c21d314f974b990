"""Perform the work of a run's hooks without blocking the server's event loop."""

import asyncio
import math
import time
from collections.abc import Iterable, Sequence

from comlad_server.connections.dispatch import Dispatcher
from comlad_server.event_loop.emulated_speed import EmulatedSpeed
from comlad_server.events import Observer
from comlad_server.rounds import Announce, Compute, RoundHook, Work
from comlad_server.session import ClosedRound, Session

# A computation runs in a thread if its hook's previous one took longer than this.
_LONG_COMPUTATION_S = 0.005


class HookWorker:
    """Performs the `Work` items of hooks. Only the round loop calls it, so work never overlaps."""

    def __init__(
        self,
        session: Session,
        hooks: Sequence[RoundHook],
        *,
        dispatcher: Dispatcher,
        speed: EmulatedSpeed,
        observe: Observer,
    ) -> None:
        self._hooks = hooks
        self._dispatcher = dispatcher
        self._speed = speed
        self._observe = observe
        self._unfinished: ClosedRound | None = None  # from `round_closed` until `after_close`
        self._computation_s: dict[str, float] = {}  # each hook's last duration, by its name
        self._is_stopped = False

    @property
    def has_work_after_close(self) -> bool:
        """True if any hook, such as an audit, works on rounds that have closed."""
        default = RoundHook.work_after_close
        return any(type(hook).work_after_close is not default for hook in self._hooks)

    async def before_close(self) -> None:
        """Do the work that precedes the step of the open round.

        Raises:
            RoundError: The run was stopped. A resumed run repeats the round and its work.
        """
        for hook in self._hooks:
            for item in hook.work_before_close():
                await self._perform(hook, [item])
                self._dispatcher.raise_if_stopped()

    def round_closed(self, closed: ClosedRound) -> None:
        """Request the states that hooks need, before the devices start the next round."""
        self._unfinished = closed

    async def after_close(self) -> None:
        """Do the work on the last closed round, unless it is done; raises the hooks' errors."""
        closed = self._unfinished
        if closed is None:
            return
        self._unfinished = None

        for hook in self._hooks:
            await self._perform(hook, hook.work_after_close())

    def stop(self) -> None:
        """Stop waiting for states, without blaming their devices."""
        self._is_stopped = True

    async def _perform(self, hook: RoundHook, work: Iterable[Work]) -> None:
        for item in work:
            match item:
                case Compute():
                    await self._compute(item, hook)
                case Announce(event):
                    self._observe(event)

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
            await self._speed.finish_gradients(started, gradients)
            workload.gradient_s = (time.perf_counter() - started) / gradients
