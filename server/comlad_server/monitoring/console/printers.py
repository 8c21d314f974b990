"""The observers that print on stdout: a run's progress as text or JSON, and its closing lines."""

import json
import logging
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from msgspec import structs

from comlad_server.monitoring.console.closing import NewSummary, closing_lines, saved_summary
from comlad_server.records.events.base import Event, Observer
from comlad_server.records.events.shutdown import RunFinished, RunStopped, VerdictReached
from comlad_server.records.events.training import RoundProgress, RoundRecorded

logger = logging.getLogger("comlad_server")

# The minimum interval between two progress lines on stdout. Rounds in between are not printed.
_PRINT_INTERVAL_S = 0.05


def event_printer(as_json: bool, json_log: bool = False) -> Observer:
    """Return an observer that prints the progress of the run on stdout.

    Args:
        as_json: Print JSON lines instead of text. Only JSON output includes the rounds, and a round
            is dropped if it follows the last printed round too quickly.
        json_log: True if the log is written as JSON, in which case no text is printed.
    """
    # Text is suppressed in two cases. On a terminal that shows the log, it would repeat the log. If
    # stdout is merged with a JSON log, it would corrupt that log.
    is_terminal = sys.stdout.isatty() and sys.stderr.isatty()
    is_logged = is_terminal and logger.isEnabledFor(logging.INFO)
    prints_text = not (json_log or is_logged)
    stdout = sys.stdout  # the program may redirect all other output
    next_progress_s = 0.0
    # The latest round with metrics. They are printed even if their own round was dropped.
    evaluated = RoundProgress(round=0)

    def observe(event: Event) -> None:
        nonlocal next_progress_s, evaluated
        if isinstance(event, RoundRecorded):
            record = event.record
            if record.metrics or record.sites:
                evaluated = RoundProgress.of(record)
            now = time.monotonic()
            if now < next_progress_s:
                return
            next_progress_s = now + _PRINT_INTERVAL_S
            event = structs.replace(evaluated, round=record.round)

        if not as_json:
            if prints_text and (text := event.stdout_text()):
                print(text, file=stdout, flush=True)
        elif event.in_json_output:
            with suppress(BrokenPipeError):  # the run continues without its reader
                print(json.dumps(event.to_json()), file=stdout, flush=True)

    return observe


@contextmanager
def closing_printer(directory: Path) -> Iterator[Observer]:
    """Yield an observer that prints a run's closing lines, and keep the verdict out of the log."""
    new_summary = NewSummary(directory)
    has_printed = False

    def print_lines() -> None:
        nonlocal has_printed
        has_printed = True
        if summary := saved_summary(directory):
            with suppress(OSError):  # the terminal or the pipe may be closed
                print("\n".join(closing_lines(summary, directory)), flush=True)

    def observe(event: Event) -> None:
        new_summary.observe(event)
        # The server may stay for much longer, so the lines do not wait for its exit.
        if isinstance(event, RunFinished | RunStopped):
            print_lines()

    def is_logged(record: logging.LogRecord) -> bool:
        return vars(record).get("event") != VerdictReached.name()

    logger.addFilter(is_logged)
    try:
        yield observe
    finally:
        logger.removeFilter(is_logged)
        if not has_printed and new_summary.read():  # after an unexpected error
            print_lines()
