"""Evaluates models after rounds, and writes the records of rounds in their order."""

import asyncio
import math
import time
from collections.abc import Callable
from typing import NamedTuple

from comlad.runs import ClaimedMetrics, Metrics
from comlad.session import ClosedRound, RoundResult, Session
from comlad_server._checkpointing import CheckpointWriter
from comlad_server._events import Observer
from comlad_server.result_files import Results

# An evaluation is run in a thread if the last one took longer. For a shorter one the thread would
# cost more than it gains.
_LONG_EVALUATION_S = 0.005


class _Unwritten(NamedTuple):
    """A round that is not yet in rounds.jsonl, and its seconds by phase."""

    result: RoundResult
    phases: dict[str, float]


class Recorder:
    """Records the closed rounds of a run.

    While a large model is evaluated in a thread, further rounds close. Their records are written
    after its own, so that the results do not depend on how long an evaluation takes.

    Args:
        session: The run.
        results: Its files.
        checkpoints: Writes a checkpoint if one is due after a record.
        observe: Called with the event of each round.
        take_claimed: Returns the metrics that devices claimed since the last call.
    """

    def __init__(
        self,
        session: Session,
        results: Results,
        checkpoints: CheckpointWriter,
        observe: Observer,
        take_claimed: Callable[[], tuple[ClaimedMetrics, ...]],
    ) -> None:
        self._session = session
        self._results = results
        self._checkpoints = checkpoints
        self._observe = observe
        self._take_claimed = take_claimed
        self._unwritten: list[_Unwritten] = []
        self._evaluation: asyncio.Task[Metrics] | None = None  # of the first unwritten round
        self._evaluation_seconds = math.inf  # of the last one

    @property
    def is_slow(self) -> bool:
        """Whether models are evaluated in a thread."""
        return self._evaluation_seconds > _LONG_EVALUATION_S

    async def add(self, closed: ClosedRound, reply_seconds: float, close_seconds: float) -> None:
        """Record a round; it is dropped if the run has diverged before.

        If its model is to be evaluated, waits until the evaluation before it has ended.
        """
        if self._session.is_evaluated(closed):
            await self.finish()
        else:
            await self.write_evaluated()
        if not self._session.is_resumable:
            return
        started = time.perf_counter()
        result = self._session.result(closed)
        seconds = time.perf_counter() - started
        phases = {"answers": reply_seconds, "close": close_seconds, "record": seconds}
        self._unwritten.append(_Unwritten(result, phases))
        if self._evaluation is not None:
            return
        if result.model is not None and self.is_slow:
            self._evaluation = asyncio.create_task(asyncio.to_thread(self._evaluate, result))
        else:
            self._write(self._evaluate(result))

    async def write_evaluated(self) -> None:
        """Write all records if the evaluation that they wait for has ended."""
        if self._evaluation is not None and self._evaluation.done():
            await self.finish()

    async def finish(self) -> None:
        """Wait for the evaluation, and write all records."""
        if self._evaluation is not None:
            evaluation, self._evaluation = self._evaluation, None
            self._write(await evaluation)

    def _evaluate(self, result: RoundResult) -> Metrics:
        if result.model is None:
            return {}
        started = time.perf_counter()
        metrics = self._session.evaluate(result)
        self._evaluation_seconds = time.perf_counter() - started
        return metrics

    def _write(self, metrics: Metrics) -> None:
        """Write all records, the first of them with these metrics."""
        unwritten, self._unwritten = self._unwritten, []
        for result, phases in unwritten:
            if metrics:
                phases["record"] += self._evaluation_seconds
            seconds = phases["answers"] + phases["close"]
            record = self._session.add(result, metrics, seconds, self._take_claimed())
            self._results.add_round(record)
            self._observe({"event": "round", "record": record, "phases": phases})
            if not self._session.is_resumable:
                return
            metrics = {}
        self._checkpoints.write_if_due(self._session)
