"""Print the events of a run on stdout, as text or as the JSON lines of --json."""

import json
import logging
import sys
import time
from contextlib import suppress

from msgspec import structs

from comlad_server.events import Event, Observer
from comlad_server.events.training import RoundProgress, RoundRecorded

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
