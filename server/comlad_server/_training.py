"""Train for one run: open and close rounds, wait for replies until deadlines, and write results.

`Connections` sends and receives the messages; the arithmetic of a round is in `comlad`.
"""

import asyncio
import time
from typing import NamedTuple

from comlad.errors import RoundError
from comlad.experiment import Prepared
from comlad.rounds import quorum_shortfall
from comlad.session import ClosedRound, OpenRound, Session
from comlad_server._checkpointing import CheckpointWriter, RunTotals
from comlad_server._connections import Connections
from comlad_server._events import Observer
from comlad_server._link import LinkCounter
from comlad_server._recorder import Recorder
from comlad_server.checkpoints import Checkpoint, Checkpoints
from comlad_server.result_files import Results, versions

# The longest time in seconds until a closed round is recorded, together with those closed since:
# the code for it is then loaded into the caches of the CPU once, not in every round. A round is
# recorded after the next broadcast if devices must be told of its checkpoint, or if models are
# evaluated in a thread.
_RECORD_S = 0.05


class _UnrecordedRound(NamedTuple):
    """A closed round, and the seconds spent on waiting for replies and on closing it."""

    closed: ClosedRound
    reply_seconds: float
    close_seconds: float


class TrainingRun:
    """Trains with the devices that connect.

    Args:
        prepared: The experiment.
        results: The result files of the run.
        observe: Called with events.
        links: The counter of the network interfaces; None: they are not counted.
        transport: How devices are connected, for the summary.
        checkpoints: The checkpoint files of the run; None: no checkpoints are written.
        resumed: The checkpoint from which the run continues.

    Raises:
        ConfigError: The checkpoint does not fit the experiment.
    """

    def __init__(
        self,
        prepared: Prepared,
        results: Results,
        observe: Observer,
        links: LinkCounter | None = None,
        *,
        transport: str = "plaintext on loopback",
        checkpoints: Checkpoints | None = None,
        resumed: Checkpoint | None = None,
    ) -> None:
        self._prepared = prepared
        self._devices = prepared.experiment.devices
        self._objective = prepared.objective
        self._results = results
        self._observe = observe
        self._transport = transport
        self._resumed = resumed
        self._session = Session(prepared, None if resumed is None else resumed.snapshot)
        self._totals = RunTotals(self._devices.count)
        if resumed is not None:
            self._totals.restore(resumed, results.repeated_rounds)
        self._unrecorded: list[_UnrecordedRound] = []
        # Closed rounds are recorded after the first broadcast from this time on, or, if there is
        # none for long, when the timer ends.
        self._record_at = 0.0
        self._record_timer: asyncio.TimerHandle | None = None
        self._has_gap = False  # whether a round could not be recorded
        self.connections = Connections(self._devices, self._totals, observe, links)
        self._checkpoints = CheckpointWriter(
            checkpoints, results, self._totals, observe, self.connections.send_checkpoints
        )
        take_metrics = self.connections.claims.take_metrics
        self._recorder = Recorder(self._session, results, self._checkpoints, observe, take_metrics)

    async def run(self) -> None:
        """Run all rounds and write the summary, also if the run fails.

        Raises:
            RoundError: The run ended before its last round; says why.
        """
        session, connections = self._session, self.connections
        if self._resumed is not None:
            round, file = self._resumed.snapshot.round, str(self._resumed.path)
            again = self._results.repeated_rounds
            self._observe({"event": "resumed", "round": round, "file": file, "again": again})
        try:
            if not session.is_over:
                await self._wait_for_devices()
                self._observe({"event": "started", "round": session.state.round})
                connections.count_traffic()
                self._totals.start_clock()
                await self._run_rounds()
                connections.close()
                await self._record_all()  # here, so that after an error there is a summary
        except RoundError as error:
            session.failure = str(error)
        except BaseException as error:
            session.failure = f"failed: {error}"
            connections.interrupt()
            raise
        finally:
            connections.run_is_over = True
            connections.close()
            await self._record_all()
            seconds = self._totals.seconds
            await self._checkpoints.write_last(session)
            summary = session.summary("processes", seconds, versions(), self._totals.strangers)
            summary |= {"transport": self._transport} | self._totals.summary()
            arrays = self._objective.named_arrays(session.recorded_model)
            self._results.finish(summary, session.recorded_model, arrays)
        if session.failure is None or not session.is_resumable:
            await connections.finish(session.state.round)
        else:
            connections.interrupt()
        if session.failure is not None:
            reason, resumable = session.failure, session.is_resumable
            self._observe({"event": "stopped", "reason": reason, "resumable": resumable})
            raise RoundError(session.failure)

    async def _wait_for_devices(self) -> None:
        """Wait for all devices, or until the quorum has been there for a deadline."""
        quorum, deadline_s = self._devices.quorum or self._devices.count, self._devices.deadline_s
        loop = asyncio.get_running_loop()
        had_quorum, end = False, loop.time() + deadline_s
        while missing := self.connections.other_devices:
            has_quorum = self._devices.count - len(missing) >= quorum
            if has_quorum and not had_quorum:
                end = loop.time() + deadline_s
            had_quorum = has_quorum
            try:
                async with asyncio.timeout_at(end):
                    await self.connections.wait_for_change()
            except TimeoutError:
                if has_quorum:
                    return
                self._observe({"event": "waiting", "devices": missing})
                end = loop.time() + deadline_s

    async def _run_rounds(self) -> None:
        """Run all rounds.

        All devices wait from the last reply to the next broadcast. What that does not need is done
        after it.
        """
        session, connections = self._session, self.connections
        while not session.is_over:
            if self._has_too_few_devices:
                connections.close()
                await self._record_all()
                if session.is_over:
                    return
                await self._wait_for_any_device()
            started = time.perf_counter()
            is_drawn = self._devices.per_round is not None
            opened = session.open_round(connections.ready_devices if is_drawn else None)
            connections.open(opened)
            await asyncio.sleep(0)  # the broadcasts go out; from here on the devices compute
            if self._should_record():
                await self._record()
                if session.is_over:
                    return
            await self._wait_for_replies(opened, started)
            if session.is_over:
                return
            replied = time.perf_counter()
            connections.count_traffic()
            if (claims := connections.claims).samples:
                opened.samples, opened.held_out = dict(claims.samples), dict(claims.held_out)
            closed = session.close_round(opened)
            seconds = replied - started, time.perf_counter() - replied
            self._record_soon(_UnrecordedRound(closed, *seconds))
            del opened, closed  # they have the round's model
            connections.run_is_over = session.is_over

    @property
    def _has_too_few_devices(self) -> bool:
        """Whether no round can open: without a device, or if all that are drawn are too few."""
        if self._devices.per_round is None:
            return not self.connections.ready
        drawn = min(len(self.connections.ready_devices), self._devices.per_round)
        return quorum_shortfall(self._prepared, drawn, rejected=0) is not None

    async def _wait_for_any_device(self) -> None:
        if self._has_too_few_devices:
            await self._record_all()  # the wait may be long
        while self._has_too_few_devices:
            self._observe({"event": "waiting", "devices": self.connections.other_devices})
            await self.connections.wait_for_change()

    async def _wait_for_replies(self, opened: OpenRound, started: float) -> None:
        """Wait until all awaited devices have replied, or until the deadline.

        If there are too few replies then, wait until there are enough from any devices, for as many
        more deadlines as [devices] repeats allows, or let the round be skipped. That is never
        before the deadline: devices whose replies are rejected could else use up all rounds.

        Args:
            opened: The round.
            started: When it was opened.

        Raises:
            RoundError: There are still too few.
        """
        connections, replies, devices = self.connections, opened.replies, self._devices
        number, loop = opened.plan.round, asyncio.get_running_loop()

        def has_enough() -> bool:
            return replies.shortfall() is None or not (devices.skips_rounds or replies.missing())

        def has_all_awaited() -> bool:
            return replies.all_replied(connections.awaited) and has_enough()

        may_close = has_all_awaited
        elapsed = time.perf_counter() - started
        for left in range(devices.repeats, -1, -1):
            try:
                async with asyncio.timeout(devices.deadline_s - elapsed) as deadline:
                    while not may_close():
                        if self._should_record():  # never in a thread, which could be cancelled
                            await self._record()
                        await connections.wait_for_change()
                        if not connections.ready and replies.shortfall():
                            # Without any connected device the deadline is suspended.
                            deadline.reschedule(None)
                            await self._wait_for_any_device()
                            deadline.reschedule(loop.time() + devices.deadline_s)
            except TimeoutError:
                if missing := replies.missing():
                    connections.deadline_missed(missing)
                    self._observe({"event": "late", "round": number, "devices": missing})
            shortfall = replies.shortfall()
            if shortfall is None or devices.skips_rounds:
                return
            reason = f"round {number}: {shortfall}"
            # Only missing devices can still reply: a rejected one has no second chance.
            if devices.too_few == "stop" or not left or not replies.missing():
                raise RoundError(reason)
            self._observe({"event": "repeated", "round": number, "reason": reason, "left": left})
            await self._wait_for_any_device()
            may_close, elapsed = has_enough, 0.0
            connections.awaited = set()  # so that `wait_for_change` returns after every reply

    def _record_soon(self, closed: _UnrecordedRound) -> None:
        if not self._unrecorded:
            loop = asyncio.get_running_loop()
            self._record_timer = loop.call_later(_RECORD_S, self.connections.wake)
            self._record_at = time.perf_counter() + _RECORD_S / 2
        self._unrecorded.append(closed)

    def _should_record(self) -> bool:
        """Whether to record all closed rounds now, while the devices compute."""
        if not self._unrecorded:
            return False
        is_urgent = self._recorder.is_slow or self._checkpoints.is_due(self._session.state.round)
        return is_urgent or time.perf_counter() >= self._record_at

    async def _record_all(self) -> None:
        """Write the records of all closed rounds, also if that means to wait for an evaluation."""
        await self._record()
        await self._recorder.finish()

    async def _record(self) -> None:
        """Record all closed rounds that are not recorded yet; after an error none are any more."""
        if self._record_timer is not None:
            self._record_timer.cancel()
        unrecorded, self._unrecorded = self._unrecorded, []
        while unrecorded and not self._has_gap:
            self._has_gap = True
            await self._recorder.add(*unrecorded.pop(0))
            self._has_gap = False
