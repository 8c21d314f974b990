"""Evaluate the model, and write round records and checkpoints in order."""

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

# Evaluations that take longer than this run in a thread.
_LONG_EVALUATION_S = 0.005


class Recorder:
    """Records the closed rounds of a run.

    While a large model is evaluated in a thread, later rounds can close. Their records are held
    back, so that the results do not depend on how long the evaluation takes.

    Args:
        with_claims: Adds the values that devices reported since the last call to a record.
        on_evaluated: Called when an evaluation in a thread has finished.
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
        self._waiting: list[RoundRecord] = []  # held back until the evaluation has finished
        self._evaluation_seconds = math.inf  # duration of the last evaluation

    async def add(self, closed: ClosedRound, reply_seconds: float, close_seconds: float) -> None:
        """Record a round unless the run has diverged; only one evaluation runs at a time."""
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
        """Write the held-back records if the evaluation has finished, which frees its model."""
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
        """Checkpoint the recorded rounds now, in case the process is killed while evaluating."""
        if self._evaluation is not None:
            self._checkpoints.write_if_due(self._session, at_the_end=True)

    def _evaluate(self, record: RoundRecord, evaluation: Callable[[], Metrics]) -> RoundRecord:
        started = time.perf_counter()
        metrics = evaluation()
        self._evaluation_seconds = time.perf_counter() - started
        phases = {**record.phases, "record": record.phases["record"] + self._evaluation_seconds}
        return replace(record, metrics=metrics, phases=phases)

    def _write(self, records: list[RoundRecord]) -> None:
        for complete in records:
            record = self._session.add(complete)
            self._results.add_round(record)
            self._observe({"event": "round", "record": record})
            if not self._session.is_resumable:
                return
        self._checkpoints.write_if_due(self._session)


class CheckpointWriter:
    """Writes the checkpoints of a run, one at a time, in a thread.

    `announce` receives the rounds of all checkpoints, at the start and before each write.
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

    def write_if_due(self, session: Session, *, at_the_end: bool = False) -> None:
        """Start writing a checkpoint if one is due and none is being written."""
        if self._writing is not None and not self._writing.done():
            return
        checkpoints, rounds = self._checkpoints, self._results.rounds
        if (
            checkpoints is None
            or not session.is_resumable
            or not checkpoints.due(rounds, at_the_end)
        ):
            return
        snapshot = session.snapshot()
        if snapshot.round != rounds:  # the last round could not be written to rounds.jsonl
            return
        self._announce({*checkpoints.rounds(), snapshot.round})
        checkpoint = Checkpoint(snapshot, self._results.rounds_bytes(), self._totals.to_table())
        self._writing = asyncio.create_task(self._write(checkpoints, checkpoint))

    async def write_last(self, session: Session) -> None:
        """Write a checkpoint of all recorded rounds, unless it already exists."""
        if self._writing is not None:
            await self._writing
        self.write_if_due(session, at_the_end=True)
        if self._writing is not None:
            await self._writing

    async def _write(self, checkpoints: Checkpoints, checkpoint: Checkpoint) -> None:
        started, rounds = time.perf_counter(), checkpoint.snapshot.round
        try:
            # A checkpoint refers to the rounds before it, which must be on the disk first.
            await asyncio.to_thread(self._results.sync)
            path = await asyncio.to_thread(checkpoints.save, checkpoint)
        except OSError as error:  # the run continues; the previous checkpoint is still there
            self._observe({"event": "no_checkpoint", "round": rounds, "reason": str(error)})
            return
        seconds = time.perf_counter() - started
        fields = {"round": rounds, "file": str(path), "seconds": seconds}
        self._observe({"event": "checkpoint", **fields})
