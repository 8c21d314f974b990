"""Writes checkpoints beside the rounds, with the totals that a resumed run continues."""

import asyncio
import time
from collections.abc import Callable, Mapping
from typing import Any

from comlad.runs import ByteCount
from comlad.session import Session
from comlad_server._events import Observer
from comlad_server.checkpoints import Checkpoint, Checkpoints
from comlad_server.result_files import Results


class RunTotals:
    """Totals of a run that are in no round's record, over all its restarts.

    Args:
        devices: N.
    """

    def __init__(self, devices: int) -> None:
        self.setup = ByteCount(devices)  # bytes outside of rounds
        self.strangers = 0  # peers that were rejected before they joined, or between rounds
        self._resumed: list[Mapping[str, int]] = []
        self._seconds_before = 0.0
        self._started: float | None = None

    def start_clock(self) -> None:
        """Count seconds from now on."""
        self._started = time.perf_counter()

    @property
    def seconds(self) -> float:
        """The duration of all rounds."""
        since = 0.0 if self._started is None else time.perf_counter() - self._started
        return self._seconds_before + since

    def to_table(self) -> dict[str, Any]:
        """A JSON object for a checkpoint."""
        return {
            "seconds": self.seconds,
            "setup": self.setup.to_table(),
            "strangers": self.strangers,
            "resumed": list(self._resumed),
        }

    def restore(self, checkpoint: Checkpoint, repeated_rounds: int) -> None:
        """Continue the totals of a checkpoint.

        Args:
            checkpoint: One of this server, or of an in-process run, which has only seconds.
            repeated_rounds: Rounds that were closed after it and are run again.
        """
        table = checkpoint.totals
        self._seconds_before = table["seconds"]
        if "setup" in table:
            self.setup.restore(table["setup"])
        self.strangers = table.get("strangers", 0)
        restart = {"round": checkpoint.snapshot.round, "again": repeated_rounds}
        self._resumed = [*table.get("resumed", ()), restart]

    def summary(self) -> dict[str, Any]:
        """The keys `resumed` and `setup` of summary.json."""
        setup = {
            direction: {"tcp": layers.get("tcp")} | {k: n for k, n in layers.items() if k == "link"}
            for direction, layers in self.setup.totals().items()
        }
        return ({"resumed": self._resumed} if self._resumed else {}) | {"setup": setup}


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
        totals: RunTotals,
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

    def is_due(self, rounds: int) -> bool:
        """Whether a checkpoint is due after this number of rounds."""
        return self._checkpoints is not None and self._checkpoints.due(rounds)

    def write_if_due(self, session: Session) -> None:
        """Start to write a checkpoint if one is due and none is being written."""
        if self._writing is None or self._writing.done():
            self._start(session, at_the_end=False)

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
