"""The work on closed rounds that the server does while the devices compute the next round."""

import asyncio
import math
import time
from collections.abc import Callable, Coroutine
from typing import NamedTuple

from msgspec.structs import replace

from comlad_server.network.connections.device_claims import ClaimStore
from comlad_server.network.connections.device_feedback import DeviceFeedback
from comlad_server.network.socket_counters.traffic_counter import TrafficCounter
from comlad_server.network.step_executor import StepExecutor
from comlad_server.records.events.base import Observer
from comlad_server.records.events.training import (
    CheckpointFailed,
    CheckpointWritten,
    RoundRecorded,
    WarningIssued,
)
from comlad_server.records.metrics import Metrics
from comlad_server.records.round_record import RoundRecord
from comlad_server.storage.checkpoints import Checkpoint
from comlad_server.storage.result_files import ResultFiles
from comlad_server.training.round_phases import ClosedRound
from comlad_server.training.session import Session

# Evaluations that take longer than this run in a thread.
_LONG_EVALUATION_S = 0.005


class TimedRound(NamedTuple):
    """A closed round, and the duration of its phases."""

    closed: ClosedRound
    reply_seconds: float  # from opening the round until it could close
    close_seconds: float  # for aggregating the replies and updating the model


class RoundRecorder:
    """Audits, evaluates and writes closed rounds in order, and saves checkpoints in a thread.

    While a large model is evaluated in a thread, later rounds can close. Their records are held
    back, so that the results do not depend on how long the evaluation takes.
    """

    def __init__(
        self,
        session: Session,
        results: ResultFiles,
        *,
        executor: StepExecutor,
        feedback: DeviceFeedback,
        claims: ClaimStore,
        traffic: TrafficCounter,
        wake: Callable[[], None],
        observe: Observer,
    ) -> None:
        self._session = session
        self._progress = session.progress
        self._results = results
        self._executor = executor
        self._feedback = feedback
        self._claims = claims
        self._traffic = traffic
        self._wake = wake
        self._observe = observe
        self._unrecorded: TimedRound | None = None  # the last closed round, until it is recorded
        self._has_hook_work = False  # True until the hooks begin their work on that round
        self._evaluation_task: asyncio.Task[list[RoundRecord]] | None = None
        self._held_back_records: list[RoundRecord] = []  # until the evaluation has finished
        self._evaluation_seconds = math.inf  # duration of the last evaluation
        self._save_task: asyncio.Task[None] | None = None
        self._feedback.announce_checkpoints(results.checkpoints.rounds())

    def start_initial_evaluation(self) -> None:
        """Evaluate the initial model of a new run in a thread, while the devices join and train."""
        if self._progress.lacks_initial_metrics:
            self._start_evaluation(self._evaluate_initial_model())

    def add(self, timed_round: TimedRound) -> None:
        """Queue a round that has just closed. The previous round must have been recorded."""
        self._unrecorded = timed_round
        self._has_hook_work = True

    async def finish_hook_work(self) -> None:
        """Let the hooks finish their work on the last closed round, such as its audit."""
        if not self._has_hook_work:
            return
        self._has_hook_work = False
        timed_round = self._unrecorded
        self._unrecorded = None  # if a hook fails, the round is not recorded
        await self._executor.after_close()
        self._unrecorded = timed_round

    async def record(self) -> None:
        """Record the last closed round, if there is one; only one evaluation runs at a time."""
        await self.finish_hook_work()
        if self._unrecorded is None:
            return
        closed, reply_seconds, close_seconds = self._unrecorded
        self._unrecorded = None

        is_evaluation_due = self._progress.is_evaluation_due(closed)
        if self._evaluation_task is not None and (
            is_evaluation_due or self._evaluation_task.done()
        ):
            await self._finish_evaluation()
        if not self._progress.is_resumable:  # the run has diverged
            return

        started = time.perf_counter()
        record = self._progress.begin_record(closed, reply_seconds + close_seconds)
        record_seconds = time.perf_counter() - started
        phases = {"replies": reply_seconds, "close": close_seconds, "record": record_seconds}
        mismatched_builds = self._claims.take_mismatched()
        record = replace(record, phases=phases, mismatched_builds=mismatched_builds)

        if self._evaluation_task is not None:
            self._held_back_records.append(record)
        elif not is_evaluation_due:
            del closed  # a checkpoint builds the new model, which can then reuse the old memory
            self._write([record])
        elif self._evaluation_seconds > _LONG_EVALUATION_S:
            evaluation = self._progress.evaluation(closed)
            self._start_evaluation(self._evaluate_in_thread(record, evaluation))
        else:
            self._write([self._evaluate(record, self._progress.evaluation(closed))])

    async def record_all(self) -> None:
        """Write the records of all closed rounds, waiting for an evaluation if necessary."""
        await self.record()
        await self._finish_evaluation()

    async def record_finished_evaluation(self) -> None:
        """Record the background evaluation if it has finished. Its result may end the run."""
        if self._evaluation_task is not None and self._evaluation_task.done():
            await self._finish_evaluation()

    @property
    def has_initial_evaluation_failed(self) -> bool:
        return self._progress.lacks_initial_metrics and self._evaluation_task is None

    @property
    def _is_lagging(self) -> bool:
        """True if devices no longer have their states after the last recorded round.

        They keep the states of only the last two rounds, unless a checkpoint is announced. During a
        long evaluation, the recorded rounds can lag further behind.
        """
        unrecorded_count = self._session.state.round - self._results.rounds
        return unrecorded_count > 1

    def save_while_waiting(self) -> None:
        """Write a checkpoint if time alone has made one due."""
        if not self._is_lagging:
            self._save_if_due()

    def save_after_resume(self) -> None:
        """Rewrite the checkpoint of a resumed run, so that its new totals survive another crash."""
        self._save_if_due(at_the_end=True)

    def save_during_evaluation(self) -> None:
        """Checkpoint the recorded rounds now, in case the process is killed while evaluating."""
        would_lose_states = self._is_lagging and self._session.method.state.needs_last_accepted
        if self._evaluation_task is not None and not would_lose_states:
            self._save_if_due(at_the_end=True)

    async def save_last(self) -> None:
        """Write a checkpoint of all recorded rounds, unless it already exists."""
        await self.finish_saving()
        self._save_if_due(at_the_end=True)
        await self.finish_saving()

    async def finish_saving(self) -> None:
        """Wait for the checkpoint that is being written, if any."""
        if self._save_task is not None:
            await self._save_task

    def _start_evaluation(self, evaluation: Coroutine[None, None, list[RoundRecord]]) -> None:
        """Start an evaluation that returns the records that it has completed."""
        self._evaluation_task = asyncio.create_task(evaluation)
        self._evaluation_task.add_done_callback(lambda _: self._wake())

    async def _evaluate_initial_model(self) -> list[RoundRecord]:
        metrics = await asyncio.to_thread(self._progress.initial_evaluation())
        self._progress.add_initial(metrics)
        return []

    async def _evaluate_in_thread(
        self, record: RoundRecord, evaluation: Callable[[], Metrics]
    ) -> list[RoundRecord]:
        return [await asyncio.to_thread(self._evaluate, record, evaluation)]

    async def _finish_evaluation(self) -> None:
        evaluation = self._evaluation_task
        if evaluation is None:
            return
        if not evaluation.done():
            await asyncio.wait([evaluation])

        held_back = self._held_back_records
        self._evaluation_task = None
        self._held_back_records = []
        if records := [*evaluation.result(), *held_back]:
            self._write(records)

    def _evaluate(self, record: RoundRecord, evaluation: Callable[[], Metrics]) -> RoundRecord:
        started = time.perf_counter()
        metrics = evaluation()
        self._evaluation_seconds = time.perf_counter() - started
        phases = {**record.phases, "record": record.phases["record"] + self._evaluation_seconds}
        return replace(record, metrics=metrics, phases=phases)

    def _write(self, records: list[RoundRecord]) -> None:
        for evaluated in records:
            record = self._progress.add(evaluated)
            self._traffic.forget_round(record.round)
            self._results.add_round(record)
            self._observe(RoundRecorded(record=record))
            for problem in self._progress.problems_after(record):
                self._observe(problem)
            if not self._progress.is_resumable:
                return
        self._save_if_due()

    def _save_if_due(self, *, at_the_end: bool = False) -> None:
        if self._save_task is not None and not self._save_task.done():
            return
        if not self._progress.is_resumable or self._progress.lacks_initial_metrics:
            return
        if not self._results.is_checkpoint_due(self._session, at_the_end=at_the_end):
            for warning in self._results.checkpoints.take_warnings():
                self._observe(WarningIssued(warning))
            return

        snapshot = self._progress.snapshot()
        self._feedback.announce_checkpoints({*self._results.checkpoints.rounds(), snapshot.round})
        checkpoint = self._results.checkpoint(snapshot, self._results.totals.to_table())
        self._save_task = asyncio.create_task(self._save(checkpoint))

    async def _save(self, checkpoint: Checkpoint) -> None:
        started = time.perf_counter()
        rounds = checkpoint.snapshot.round
        try:
            path = await asyncio.to_thread(self._results.save, checkpoint)
        except OSError as error:  # the run continues; the previous checkpoint is still there
            self._observe(CheckpointFailed(round=rounds, reason=str(error)))
        else:
            seconds = time.perf_counter() - started
            self._observe(CheckpointWritten(round=rounds, file=str(path), seconds=seconds))
