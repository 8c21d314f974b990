"""Print the closing lines of a server that was started by hand."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from comlad_server.closing import closing_lines, saved_summary
from comlad_server.events import Event, Observer
from comlad_server.events.shutdown import RunFinished, RunStopped, VerdictReached

logger = logging.getLogger("comlad_server")


@contextmanager
def closing_printer(directory: Path) -> Iterator[Observer]:
    """Yield an observer that prints a run's closing lines, and keep the verdict out of the log."""
    earlier = saved_summary(directory)
    has_printed = False

    def print_lines() -> None:
        nonlocal has_printed
        has_printed = True
        if summary := saved_summary(directory):
            with suppress(OSError):  # the terminal or the pipe may be closed
                print("\n".join(closing_lines(summary, directory)), flush=True)

    def observe(event: Event) -> None:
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
        if not has_printed and saved_summary(directory) != earlier:  # after an unexpected error
            print_lines()
