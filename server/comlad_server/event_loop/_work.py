"""Perform the work of a run's hooks without blocking the server's event loop."""

import asyncio
import math
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress

from comlad.errors import RoundError
from comlad.rounds import StateRequest
from comlad_server.connections.control import RunControl
from comlad_server.connections.dispatch import MEASUREMENT_INTERVAL_S, Dispatcher
from comlad_server.connections.round_channel import RoundChannel
from comlad_server.connections.uploads import StateUploads
from comlad_server.coordinator import events
from comlad_server.event_loop.emulated_speed import EmulatedSpeed
from comlad_server.events import Observer
from comlad_server.rounds import Announce, Compute, FetchStates, RoundHook, Work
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
        uploads: StateUploads,
        channel: RoundChannel,
        dispatcher: Dispatcher,
        control: RunControl,
        speed: EmulatedSpeed,
        observe: Observer,
    ) -> None:
        self._session = session
        self._hooks = hooks
        self._uploads = uploads
        self._channel = channel
        self._dispatcher = dispatcher
        self._control = control
        self._speed = speed
        self._observe = observe
        self._unfinished: ClosedRound | None = None  # from `round_closed` until `after_close`
        self._computation_s: dict[str, float] = {}  # each hook's last duration, by its name
        self._is_stopped = False
        self._is_last_round = False  # of the hooks' current work
        self._uploads.request(self._wanted_states())

    @property
    def has_work_after_close(self) -> bool:
        """True if any hook, such as an audit, works on rounds that have closed."""
        default = RoundHook.work_after_close
        return any(type(hook).work_after_close is not default for hook in self._hooks)

    async def while_waiting(self) -> None:
        """Let the hooks react to a change, such as a state that has arrived late."""
        if self._is_stopped:
            return
        for hook in self._hooks:
            await self._perform(hook, hook.work_while_waiting())

    async def before_close(self) -> None:
        """Do the work that precedes the step of the open round.

        Raises:
            RoundError: The run was stopped. A resumed run repeats the round and its work.
        """
        for hook in self._hooks:
            for item in hook.work_before_close():
                await self._perform(hook, [item])
                self._control.raise_if_stopped()

    def round_closed(self, closed: ClosedRound) -> None:
        """Request the states that hooks need, before the devices start the next round."""
        self._unfinished = closed
        self._uploads.charge_to(closed.opened.byte_count)
        self._uploads.request(self._wanted_states())

    async def after_close(self) -> None:
        """Do the work on the last closed round, unless it is done; raises the hooks' errors."""
        closed = self._unfinished
        if closed is None:
            return
        self._unfinished = None

        self._is_last_round = closed.state.round == self._session.progress.rounds
        may_upload = bool(self._wanted_states())
        for hook in self._hooks:
            await self._perform(hook, hook.work_after_close())
        if may_upload and self._is_last_round:  # no open round would count this traffic
            self._channel.count_traffic(closed.opened.byte_count)

        self._uploads.charge_to(None)
        self._uploads.keep_only(self._wanted_states())

    def stop(self) -> None:
        """Stop waiting for states, without blaming their devices."""
        self._is_stopped = True

    def _wanted_states(self) -> list[StateRequest]:
        return [request for hook in self._hooks for request in hook.wanted_states()]

    async def _perform(self, hook: RoundHook, work: Iterable[Work]) -> None:
        for item in work:
            match item:
                case FetchStates():
                    await self._fetch(item)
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

    async def _fetch(self, fetch: FetchStates) -> None:
        self._uploads.request(fetch.requests)
        if fetch.waits:
            await self._wait_for_uploads(fetch.requests)

        blames_devices = fetch.waits and not self._is_stopped
        for request in fetch.requests:
            state = self._uploads.take(request)
            if state is not None:
                fetch.states[request.device] = state
            elif blames_devices:
                fetch.failures[request.device] = self._uploads.describe_failure(request)

    async def _wait_for_uploads(self, requests: Sequence[StateRequest]) -> None:
        """Wait until every upload has ended, the coordinator gives up, or the run is stopped."""
        dispatcher = self._dispatcher
        reported = None
        with suppress(RoundError):
            while not self._is_stopped:
                missing = self._missing_states(requests)
                if not missing.awaited:
                    break
                if missing != reported:
                    dispatcher.handle(missing)
                    reported = missing
                if events.MayAudit() in dispatcher.tick():
                    break
                timeout_s = self._session.coordinator.next_wakeup() - time.monotonic()
                await self._control.wait_for_change(min(timeout_s, MEASUREMENT_INTERVAL_S))

        dispatcher.handle(events.StatesMissing(awaited=frozenset()))
        self._control.wake()  # the round loop must see the changes too

    def _missing_states(self, requests: Sequence[StateRequest]) -> events.StatesMissing:
        unfinished = self._uploads.unfinished()
        return events.StatesMissing(
            awaited={request.device for request in requests if request in unfinished},
            uploading={request.device for request in unfinished},
            is_last_round=self._is_last_round,
        )
