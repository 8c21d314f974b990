"""The in-process engine: simulate an experiment and write its results and checkpoints."""

import logging
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from threadpoolctl import threadpool_limits

from comlad.audit import Auditor
from comlad.engine import RoundHook
from comlad.errors import RoundError
from comlad.experiment import Prepared
from comlad.runs import Participation
from comlad.session import Simulation
from comlad_deploy.processes import Watch
from comlad_server.audit_files import write_audit
from comlad_server.checkpoints import Checkpoint, Checkpoints
from comlad_server.result_files import Results, versions

logger = logging.getLogger(__name__)

_LARGE_STATES_BYTES = 10**8


def run_inprocess(
    prepared: Prepared,
    results: Results,
    per_process: int = 1,
    watch: Watch = lambda _: None,
    *,
    participation: Sequence[Participation] | None = None,
    checkpoints: Checkpoints | None = None,
    resumed: Checkpoint | None = None,
    before_round: Callable[[], None] = lambda: None,
) -> dict[str, Any]:
    """Run a `Simulation` to its end, and return the contents of summary.json.

    Args:
        watch: Called after each round with its number and, if evaluated, its metrics.
        before_round: Called before each round; if it raises, the run ends.

    Raises:
        RoundError: The run diverged or a round had too few replies. The results are still written.
    """
    # The number of BLAS threads affects floating-point rounding.
    with threadpool_limits(1):
        simulation = Simulation(
            prepared,
            per_process=per_process,
            participation=participation,
            snapshot=None if resumed is None else resumed.snapshot,
        )
        session, started = simulation.session, time.perf_counter()
        seconds_before: float = 0.0 if resumed is None else resumed.totals["seconds"]

        def save_checkpoint(at_the_end: bool = False) -> None:
            # The run may have ended in the middle of a round, or before the round was written.
            complete = session.is_resumable and simulation.recorded == results.rounds
            if checkpoints is not None and complete and checkpoints.due(results.rounds, at_the_end):
                seconds = seconds_before + time.perf_counter() - started
                is_finished = results.rounds == session.rounds
                omits_devices = is_finished and has_large_device_states(prepared)
                snapshot = session.snapshot() if omits_devices else simulation.snapshot()
                checkpoint = Checkpoint(snapshot, results.rounds_bytes(), {"seconds": seconds})
                try:
                    results.sync()
                    checkpoints.save(checkpoint)
                except OSError as error:
                    logger.error("cannot write a checkpoint at round %d: %s", results.rounds, error)

        try:
            while not session.is_over:
                before_round()
                round_started = time.perf_counter()
                closed = simulation.run_round()
                seconds = time.perf_counter() - round_started
                record = simulation.record(closed, seconds)
                _write_evidence(results.directory, session.hooks)
                results.add_round(record)
                if (rollback := record.participation.rollback) is not None:
                    logger.warning("%s", rollback.sentence)
                    watch({"event": "rollback", **rollback._asdict()})
                watch({"event": "round", **record.progress()})
                save_checkpoint()
            save_checkpoint(at_the_end=True)  # a resumed run receives the final reports again
            simulation.finish()
        except RoundError as error:
            session.failure = error
        except BaseException as error:
            interrupted = isinstance(error, KeyboardInterrupt)
            session.failure = RoundError("interrupted" if interrupted else f"failed: {error}")
            raise
        finally:
            save_checkpoint(at_the_end=True)
            seconds = seconds_before + time.perf_counter() - started
            summary = session.summary("inprocess", seconds, versions())
            results.finish_run(prepared, session, summary)
    if session.failure is not None:
        raise session.failure
    return summary


def has_large_device_states(prepared: Prepared) -> bool:
    """Return True if the devices' optimizer states are too large to keep after a run finishes."""
    method = prepared.method
    size = method.device_count * method.state.vectors * method.width * method.dtype.itemsize
    return method.state.has_optimizer and size > _LARGE_STATES_BYTES


def _write_evidence(directory: Path, hooks: Sequence[RoundHook]) -> None:
    for auditor in (hook for hook in hooks if isinstance(hook, Auditor)):
        for finding in write_audit(directory, auditor):
            logger.warning("%s", finding.sentence)
