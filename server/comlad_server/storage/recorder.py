"""Record a run in its directory. The server and the in-process engine both use `RunRecorder`.

The files are written in this order, so that a run can resume after a crash at any point:

1. `start` adds the start facts to run.json.
2. For each round, the audit's findings precede the round's line in rounds.jsonl.
3. A checkpoint follows the lines of its rounds, which are flushed to the disk first.
4. `finish` writes the models, and then summary.json.

The recorder reads no clock and starts no thread. An engine passes in all durations, and decides
which thread calls `save`.
"""

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from comlad.errors import Notice
from comlad_server.records import (
    EngineFacts,
    Finding,
    RecorderFacts,
    RoundRecord,
    RunAdvice,
    Summary,
    from_json_values,
    read_hosts,
    with_host_traffic,
)
from comlad_server.records.restarts import Restart
from comlad_server.session import Session, SessionResult, Snapshot
from comlad_server.setup import PreparedRun
from comlad_server.storage.audit_files import write_audits
from comlad_server.storage.checkpoints import Checkpoint, Checkpoints
from comlad_server.storage.result_files import Results, versions, write_experiment_file

AfterRun = Callable[[PreparedRun, SessionResult], RunAdvice]


class RunRecorder:
    """Writes the rounds, checkpoints, models and summary of a run.

    A method that writes raises OSError if the disk is full.

    Args:
        prepared: The experiment and its data.
        results: The open output files.
        checkpoints: The checkpoint files and their schedule.
        after_run: Returns the program's advice for the summary.
    """

    def __init__(
        self, prepared: PreparedRun, results: Results, checkpoints: Checkpoints, after_run: AfterRun
    ) -> None:
        self._prepared = prepared
        self._results = results
        self._checkpoints = checkpoints
        self._after_run = after_run
        self._has_written_models = False

    @property
    def rounds(self) -> int:
        """The number of rounds in rounds.jsonl."""
        return self._results.rounds

    def start(self, notices: Sequence[Notice]) -> Snapshot | None:
        """Write the start facts with these warnings, and hand over any snapshot to resume from."""
        self._results.write_start_facts(self._prepared, notices)
        return self._results.take_snapshot()

    def set_scales(self, prepared: PreparedRun) -> None:
        """Record the experiment with the feature scales that devices have reported."""
        self._prepared = prepared
        write_experiment_file(self._results.directory, prepared.experiment)
        self._checkpoints.set_scales(prepared)

    def add_findings(self, session: Session) -> tuple[Finding, ...]:
        """Write and return the findings of the last closed round; call it before `add_round`.

        A server's `AuditEnforcement` writes them instead, because a ban cannot wait for the
        evaluation of its round.
        """
        return write_audits(self._results.directory, session.hooks)

    def add_round(self, record: RoundRecord) -> None:
        """Append a record that `Recording.add` has returned."""
        self._results.add_round(record)

    def is_checkpoint_due(self, session: Session, *, at_the_end: bool = False) -> bool:
        """Return True if the session's last recorded round can and should be saved now.

        With `at_the_end`, a checkpoint is due unless this process has already saved that round.
        """
        is_written = session.recording.last.state.round == self.rounds  # unless the disk was full
        if not session.progress.is_resumable or not is_written:
            return False
        return self._checkpoints.due(self.rounds, at_the_end)

    def checkpoint(self, snapshot: Snapshot, totals: Mapping[str, Any]) -> Checkpoint:
        """Capture a checkpoint of the rounds so far. More rounds may be added before `save`.

        Args:
            snapshot: The state after the last recorded round.
            totals: The engine's own totals; see `Checkpoint.totals`.
        """
        results = self._results
        with_restarts = {**totals, "resumed": list(results.totals.restarts)}
        return Checkpoint(snapshot, results.rounds_bytes(), with_restarts, run=results.run)

    def save(self, checkpoint: Checkpoint) -> Path:
        """Write a checkpoint, and return its path. This may run in a different thread."""
        return self._checkpoints.save(checkpoint, self._results.sync)

    def saved_rounds(self) -> set[int]:
        """The rounds of the checkpoints on the disk."""
        return self._checkpoints.rounds()

    def take_warnings(self) -> list[Notice]:
        """Return any new warning about slow checkpoints."""
        return self._checkpoints.take_warnings()

    def finish(self, session: Session, engine: EngineFacts) -> Summary:
        """Write the models and summary.json, and return the summary.

        A second call replaces a provisional summary. It does not write the final model again.
        """
        results = self._results
        hosts = read_hosts(results.directory)
        facts = RecorderFacts(
            versions=versions(),
            run_id=results.run.id,
            script_history=results.run.script_history,
            resumed=from_json_values(results.totals.restarts, list[Restart]),
            hosts=hosts,
            unrecorded=with_host_traffic(results.unrecorded, hosts),
            checkpoint_interval_s=self._checkpoints.stretched_interval_s(),
        )
        result = session.result(engine, facts)
        summary = result.summary.with_advice(self._after_run(self._prepared, result))

        if self._has_written_models:
            results.update_run(self._prepared, session, summary)
        else:
            results.finish_run(self._prepared, session, summary)
            self._has_written_models = True
        return summary
