"""The rounds of a networked run. `RoundLoop` takes each through four phases.

1. `Session.open_round` plans the round, and `Dispatcher.open_round` broadcasts it.
2. `RoundBarrier` waits until the coordinator lets the round close. Meanwhile, the tasks of the
   streams pass the replies to `Receiver.receive`, which puts them in the round's inbox.
3. `StepExecutor` runs the session's step, which aggregates the replies and updates the model.
4. `RoundRecorder` evaluates and records the round, usually while the devices compute the next one.
"""

import asyncio
import math
import time
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

from comlad.arrays.memory import is_large
from comlad.errors import RoundError
from comlad.rounds.stages.failure import Failure, FailureReason
from comlad_server.coordinator import Action, Coordinator, outputs
from comlad_server.network.connections.device_claims import ClaimStore
from comlad_server.network.connections.device_feedback import DeviceFeedback
from comlad_server.network.connections.dispatch import MEASUREMENT_INTERVAL_S, Dispatcher
from comlad_server.network.connections.streams import StreamTable
from comlad_server.network.round_recorder import RoundRecorder, TimedRound
from comlad_server.network.step_executor import StepExecutor
from comlad_server.records.events.base import Observer
from comlad_server.records.events.measurements import DelayMeasured, WaitContinues
from comlad_server.records.events.shutdown import FinalModelPending
from comlad_server.records.events.startup import DevicesAwaited
from comlad_server.records.events.text import format_devices
from comlad_server.records.events.training import (
    DeadlineMissed,
    RoundExtended,
    RoundPaused,
    RoundStillOpen,
    TrainingContinued,
    TrainingStalled,
)
from comlad_server.training.progress.progress import Progress
from comlad_server.training.round_phases import ClosedRound, OpenRound
from comlad_server.training.session import Session


@dataclass(frozen=True, kw_only=True)
class RoundLoop:
    """Opens and closes the rounds of a session, as the devices' replies arrive."""

    session: Session
    dispatcher: Dispatcher
    claims: ClaimStore
    feedback: DeviceFeedback
    barrier: RoundBarrier
    executor: StepExecutor
    recorder: RoundRecorder

    async def run(self) -> None:
        """Run and record all remaining rounds; raises RoundError if the run must stop."""
        while not self.session.progress.is_over:
            await self._run_round()
        self.dispatcher.drop_round()  # an evaluation may have ended the run during a round
        await self.recorder.record_all()

    async def _run_round(self) -> None:
        """Run one round, unless the evaluation of an earlier round ends the run first."""
        if not await self._wait_to_open():
            return
        opened_at = time.perf_counter()
        self.claims.apply_samples()
        opened = self.session.open_round()
        self.dispatcher.open_round(opened)
        await asyncio.sleep(0)  # sends the broadcasts; from here on the devices compute

        # Recording the previous round earlier would have delayed the broadcast.
        await self.recorder.record()
        if not await self._wait_to_close():
            return

        replied_at = time.perf_counter()
        closed = await self._close_round(opened)
        reply_seconds = replied_at - opened_at
        close_seconds = time.perf_counter() - replied_at

        self.recorder.add(TimedRound(closed, reply_seconds, close_seconds))
        may_stop = self.session.progress.may_stop_after(closed)
        del opened, closed  # frees the round's model as soon as it is recorded
        await self._finish_urgent_work(may_stop=may_stop)
        if self.session.progress.is_over:
            self.dispatcher.end_rounds()

    async def _wait_to_open(self) -> bool:
        """Wait until the next round may open; return False if the run ends first."""
        if self.barrier.may_proceed():
            return True
        await self.recorder.record_all()  # the wait may be long
        if self.session.progress.is_over:
            return False
        return await self.barrier.wait()

    async def _wait_to_close(self) -> bool:
        """Wait until the open round may close; return False if an evaluation ends the run first."""
        if self.session.progress.is_over:
            return False
        may_close = await self.barrier.wait()
        if not may_close:
            return False
        # A step that evaluates models may share a module with the user's evaluation.
        if self.session.step_may_block or self.session.progress.blocks_closing:
            await self.recorder.record_all()
        await self.recorder.record_finished_evaluation()
        return not self.session.progress.is_over

    async def _close_round(self, opened: OpenRound) -> ClosedRound:
        """Stop accepting replies, aggregate them, and update the model."""
        await self.executor.before_close()
        self.dispatcher.count_traffic()
        claims = self.claims.take_for_round()
        silent = self.session.coordinator.silent
        self.session.device_notes.add_failures(dict.fromkeys(silent, Failure(FailureReason.SILENT)))

        step = self.session.begin_closing(opened)
        self.dispatcher.stop_accepting()
        stepped, outcome = await self.executor.step(step, may_block=self.session.step_may_block)
        closed = self.session.finish_closing(opened, stepped, outcome, claims)

        self.feedback.announce_unused(closed)
        return closed

    async def _finish_urgent_work(self, *, may_stop: bool) -> None:
        """Do the work on the closed round that cannot overlap with the next round.

        `may_stop` is True if the evaluation of the closed round may end the run.
        """
        if self.session.progress.is_over:  # a hook may still add rounds
            await self.recorder.finish_hook_work()
        elif may_stop:
            await self.recorder.record_all()
        elif self._should_free_model_first:
            # A checkpoint in progress still reads the old model.
            await self.recorder.finish_saving()
            await self.recorder.record()

    @property
    def _should_free_model_first(self) -> bool:
        """True if the old model should be freed first, so that the new one can reuse its memory.

        The work of hooks can take long, and must overlap with the next round.
        """
        method = self.session.method
        return is_large(method.width, method.dtype) and not self.executor.has_work_after_close


class RoundBarrier:
    """Waits until the coordinator lets a round open or close, and reports the reasons for a wait.

    The coordinator learns from each `Tick` that time has passed. The methods raise RoundError if
    the run must stop.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        progress: Progress,
        dispatcher: Dispatcher,
        recorder: RoundRecorder,
        observe: Observer,
    ) -> None:
        self._coordinator = coordinator
        self._progress = progress
        self._dispatcher = dispatcher
        self._clock = dispatcher.clock
        self._recorder = recorder
        self._observe = observe
        self._reported_stall: _StallSubject | None = None

    def may_proceed(self) -> bool:
        """Send a `Tick`; return True if a round may now open or close, or the run may finish."""
        actions = self._dispatcher.tick()
        for action in actions:
            if isinstance(action, outputs.Stop):
                raise action.error
            self._report_wait(action)
        if outputs.MayOpen() not in actions:  # a stall can outlast a round that is skipped
            self._report_stall()
        permissions = outputs.MayOpen | outputs.MayClose | outputs.MayFinish
        return any(isinstance(action, permissions) for action in actions)

    async def wait(self) -> bool:
        """Wait until `may_proceed`. Return False if an evaluation ends the run in the meantime."""
        next_measurement = self._clock() + MEASUREMENT_INTERVAL_S
        while not self.may_proceed():
            await self._wait_for_change(until=next_measurement)
            await self._recorder.record_finished_evaluation()
            if self._progress.is_over:
                return False
            if self._clock() >= next_measurement:
                self._recorder.save_while_waiting()
                self._report_unanswered()
                next_measurement = self._clock() + MEASUREMENT_INTERVAL_S
        return True

    async def wait_for_start(self, streams: StreamTable, max_connections: int) -> None:
        """Wait until the first round may open."""
        while not self.may_proceed():
            self._check_capacity(streams, max_connections)
            await self._wait_for_change()
            await self._recorder.record_finished_evaluation()  # reports its error at once

    async def wait_for_final_model(self) -> None:
        """Wait for devices to confirm the final model. Stopping the server only ends this wait."""
        with suppress(RoundError):
            while not self._dispatcher.is_stopped and not self.may_proceed():
                await self._wait_for_change(until=self._clock() + MEASUREMENT_INTERVAL_S)

    async def _wait_for_change(self, until: float = math.inf) -> None:
        """Sleep until the dispatcher announces a change.

        The wait ends early at the coordinator's next wakeup, or at `until` on the same clock.
        """
        wakeup = min(self._coordinator.next_wakeup(), until)
        timeout_s = None if wakeup == math.inf else wakeup - self._clock()
        await self._dispatcher.wait_for_change(timeout_s)

    def _check_capacity(self, streams: StreamTable, max_connections: int) -> None:
        """Raise RoundError if the limit on open files keeps too many devices from joining."""
        devices = self._coordinator.devices
        ready = streams.ready
        has_quorum = len(self._coordinator.connected) >= (devices.quorum or devices.member_count)
        if has_quorum or len(ready) < max_connections:
            return
        if len({stream.peer for stream in ready}) >= max_connections:
            raise RoundError(
                f"{len(self._coordinator.absent())} devices cannot join, because ulimit -n allows "
                f"only {max_connections} connections; raise it, or run more devices per process",
                code="unavailable",
            )

    def _report_unanswered(self) -> None:
        cohort = self._coordinator.cohort
        if cohort is None:
            self._observe(WaitContinues())
        else:
            self._observe(WaitContinues(round=cohort.round, unanswered=cohort.unanswered))

    def _report_stall(self) -> None:
        """Report the beginning of a stall, a change of the absent devices, and its end."""
        stall = self._coordinator.stall()
        if stall is None:
            if self._reported_stall is not None:
                self._observe(TrainingContinued())
            self._reported_stall = None
            return

        # This round does not need them, but the next one may.
        others = sorted(set(self._coordinator.absent()).difference(stall.devices))
        subject = _StallSubject(stall.devices, stall.needed, others)
        if subject != self._reported_stall:
            self._reported_stall = subject
            remark = f"; also disconnected: {format_devices(others)}" if others else ""
            reason = stall.reason + remark
            self._observe(
                TrainingStalled(devices=stall.devices, needed=stall.needed, reason=reason)
            )

    def _report_wait(self, action: Action) -> None:
        match action:
            case outputs.DevicesAwaited(devices, advice):
                self._observe(DevicesAwaited(devices=devices, advice=advice))
            case outputs.RoundStillOpen(round, devices, seconds):
                self._observe(RoundStillOpen(round=round, seconds=seconds, devices=devices))
            case outputs.DeadlineMissed():
                self._report_missed_deadline(action)
            case outputs.RoundExtended():
                self._observe(
                    RoundExtended(
                        round=action.round,
                        devices=action.devices,
                        reason=action.reason,
                        extensions_left=action.extensions_left,
                        may_be_skipped=action.may_be_skipped,
                    )
                )
            case outputs.RoundPaused(round, devices, reason, seconds):
                self._observe(
                    RoundPaused(round=round, devices=devices, reason=reason, seconds=seconds)
                )
            case outputs.FinalModelPending(devices):
                self._observe(FinalModelPending(devices=devices))
            case outputs.DelayMeasured():
                self._observe(DelayMeasured(action))

    def _report_missed_deadline(self, missed: outputs.DeadlineMissed) -> None:
        waited_s = None if self._coordinator.devices.deadline_s else missed.waited_s
        if waited_s is not None and self._reported_stall is not None:
            return  # the user has set no deadline, and the stall explains the wait
        self._observe(DeadlineMissed(round=missed.round, devices=missed.devices, waited_s=waited_s))


class _StallSubject(NamedTuple):
    """The facts about a stall whose change is worth a new report."""

    devices: list[int]
    needed: int
    other_absent_devices: list[int]
