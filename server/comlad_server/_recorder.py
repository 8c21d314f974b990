"""Evaluate models after rounds, and write the records of rounds in order, and checkpoints."""

import asyncio
import math
import time
from collections.abc import Callable
from dataclasses import replace

from comlad.runs import Metrics, RoundRecord
from comlad.session import ClosedRound, Session
from comlad_server._events import Observer
from comlad_server.checkpoints import Checkpoint, Checkpoints, ServerTotals
from comlad_server.result_files import Results

# An evaluation is run in a thread if the last one took longer. For a shorter one the thread would
# cost more than it gains.
_LONG_EVALUATION_S = 0.005


class Recorder:
    """Records the closed rounds of a run.

    While a large model is evaluated in a thread, further rounds close. Their records are written
    after its own, so that the results do not depend on how long an evaluation takes.

    Args:
        session: The run.
        results: Its files.
        checkpoints: Writes a checkpoint if one is due after a record.
        observe: Called with the event of each round.
        with_claims: Adds to a record what devices claimed since the last call.
        on_evaluated: Called when an evaluation in a thread has ended.
    """

    def __init__(
        self,
        session: Session,
        results: Results,
        checkpoints: "CheckpointWriter",
        observe: Observer,
        with_claims: Callable[[RoundRecord], RoundRecord],
        *,
        on_evaluated: Callable[[], object] = lambda: None,
    ) -> None:
        self._on_evaluated = on_evaluated
        self._session = session
        self._results = results
        self._checkpoints = checkpoints
        self._observe = observe
        self._with_claims = with_claims
        self._evaluation: asyncio.Task[RoundRecord] | None = None  # in a thread
        self._waiting: list[RoundRecord] = []  # of the rounds after the one that it evaluates
        self._evaluation_seconds = math.inf  # of the last one

    async def add(self, closed: ClosedRound, reply_seconds: float, close_seconds: float) -> None:
        """Record a round; it is dropped if the run has diverged before.

        If its model is to be evaluated, waits until the evaluation before it has ended.
        """
        is_evaluated = self._session.is_evaluated(closed)
        if self._evaluation is not None and (is_evaluated or self._evaluation.done()):
            await self.finish()
        if not self._session.is_resumable:
            return
        started = time.perf_counter()
        record = self._session.new_record(closed, reply_seconds + close_seconds)
        seconds = time.perf_counter() - started
        phases = {"replies": reply_seconds, "close": close_seconds, "record": seconds}
        record = self._with_claims(replace(record, phases=phases))
        if self._evaluation is not None:
            self._waiting.append(record)
        elif not is_evaluated:
            self._write([record])
        elif self._evaluation_seconds > _LONG_EVALUATION_S:
            in_thread = asyncio.to_thread(self._evaluate, record, self._session.evaluation(closed))
            self._evaluation = asyncio.create_task(in_thread)
            self._evaluation.add_done_callback(lambda _: self._on_evaluated())
        else:
            self._write([self._evaluate(record, self._session.evaluation(closed))])

    async def finish_if_evaluated(self) -> None:
        """Write the records that no longer wait for an evaluation, which frees an earlier model."""
        if self._evaluation is not None and self._evaluation.done():
            await self.finish()

    async def finish(self) -> None:
        """Wait for the evaluation, and write all records."""
        if self._evaluation is not None:
            if not self._evaluation.done():
                await asyncio.wait([self._evaluation])
            evaluation, self._evaluation = self._evaluation, None
            waiting, self._waiting = self._waiting, []
            self._write([evaluation.result(), *waiting])

    def save_during_evaluation(self) -> None:
        """Start a checkpoint of the recorded rounds if the process may end before an evaluation."""
        if self._evaluation is not None:
            self._checkpoints.write_if_due(self._session, at_the_end=True)

    def _evaluate(self, record: RoundRecord, evaluation: Callable[[], Metrics]) -> RoundRecord:
        """The record with its metrics."""
        started = time.perf_counter()
        metrics = evaluation()
        self._evaluation_seconds = time.perf_counter() - started
        phases = {**record.phases, "record": record.phases["record"] + self._evaluation_seconds}
        return replace(record, metrics=metrics, phases=phases)

    def _write(self, records: list[RoundRecord]) -> None:
        for record in records:
            self._session.add(record)
            self._results.add_round(record)
            self._observe({"event": "round", "record": record})
            if not self._session.is_resumable:
                return
        self._checkpoints.write_if_due(self._session)


class CheckpointWriter:
    """Writes the checkpoints of a run, one at a time, in a thread.

    Args:
        checkpoints: Where they are written; None: none are.
        results: The files of the run.
        totals: Saved with each checkpoint.
        observe: Called with events.
        announce: Called with the rounds of all checkpoints at the start, and before one is written.
    """

    def __init__(
        self,
        checkpoints: Checkpoints | None,
        results: Results,
        totals: ServerTotals,
        observe: Observer,
        announce: Callable[[set[int]], object] = lambda _: None,
    ) -> None:
        self._checkpoints = checkpoints
        self._results = results
        self._totals = totals
        self._observe = observe
        self._announce = announce
        self._writing: asyncio.Task[None] | None = None
        if checkpoints is not None:
            announce(checkpoints.rounds())

    @property
    def is_writing(self) -> bool:
        """True while a checkpoint is being written."""
        return self._writing is not None and not self._writing.done()

    def write_if_due(self, session: Session, *, at_the_end: bool = False) -> None:
        """Start to write a checkpoint if one is due and none is being written."""
        if not self.is_writing:
            self._start(session, at_the_end=at_the_end)

    async def write_last(self, session: Session) -> None:
        """Write a checkpoint of all recorded rounds, unless there is one."""
        if self._writing is not None:
            await self._writing
        self._start(session, at_the_end=True)
        if self._writing is not None:
            await self._writing

    def _start(self, session: Session, *, at_the_end: bool) -> None:
        checkpoints, rounds = self._checkpoints, self._results.rounds
        if checkpoints is None or not session.is_resumable:
            return
        if not checkpoints.due(rounds, at_the_end):
            return
        snapshot = session.snapshot()
        if snapshot.round != rounds:  # the last round could not be written to rounds.jsonl
            return
        self._announce({*checkpoints.rounds(), snapshot.round})
        checkpoint = Checkpoint(snapshot, self._results.rounds_bytes(), self._totals.to_table())
        self._writing = asyncio.create_task(self._write(checkpoints, checkpoint))

    async def _write(self, checkpoints: Checkpoints, checkpoint: Checkpoint) -> None:
        started, rounds = time.perf_counter(), checkpoint.snapshot.round
        try:
            # A checkpoint refers to the rounds before it, which must be on the disk first.
            await asyncio.to_thread(self._results.sync)
            path = await asyncio.to_thread(checkpoints.save, checkpoint)
        except OSError as error:  # the run continues; the checkpoint before is still there
            self._observe({"event": "no_checkpoint", "round": rounds, "reason": str(error)})
            return
        seconds = time.perf_counter() - started
        self._observe(
            {"event": "checkpoint", "round": rounds, "file": str(path), "seconds": seconds}
        )
