"""Events of a run, for the log, the live status and stdout.

An event is a dict with its name under "event"; docs/guides/monitoring.md lists the names.
"""

import json
import logging
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any

logger = logging.getLogger(__name__)

Event = dict[str, Any]
Observer = Callable[[Event], None]

_MAX_IDS = 10
# The events that are printed on stdout as text.
TEXTS = {
    "listening": "listening on {address}",
    "page": "dashboard on {url}",
    "waiting": "still waiting for {devices}",
    "downloading": "waiting for {devices} to download the dataset: {mb:.2f} of {of_mb:.2f} MB sent",
    "delivering": "sending the final model to {devices}",
    "finished": "finished; results in {directory}",
}
# The events that --json prints in addition to rounds.
_PRINTED = {*TEXTS, "metrics", "started", "resumed", "caught", "rollback", "stopped"}
# The minimum interval between two rounds on stdout.
_PRINT_INTERVAL_S = 0.05


def fan_out(observers: Iterable[Observer]) -> Observer:
    """Combine observers into one; an observer that raises an exception is removed."""
    active = list(observers)

    def observe(event: Event) -> None:
        for observer in list(active):
            try:
                observer(event)
            except Exception:
                active.remove(observer)
                logger.exception("an observer of the run failed and was disabled")

    return observe


def event_printer(as_json: bool, json_log: bool = False) -> Observer:
    """An observer that prints the progress of the run on stdout, as text or as JSON lines.

    It prints no text next to a JSON log, or on a terminal where the log shows the same lines.
    """
    is_logged = sys.stdout.isatty() and sys.stderr.isatty() and logger.isEnabledFor(logging.INFO)
    next_round_s = 0.0
    evaluated: Any = None  # the latest evaluated record, which may not have been printed

    def print_event(event: Event) -> None:
        if as_json:
            with suppress(BrokenPipeError):  # the run continues without its reader
                print(json.dumps(event), flush=True)
        elif event["event"] in TEXTS and not (json_log or is_logged):
            print(format_event(TEXTS[event["event"]], event), flush=True)

    def observe(event: Event) -> None:
        nonlocal next_round_s, evaluated
        if event["event"] == "round" and (event["record"].metrics or event["record"].sites):
            evaluated = event["record"]
        if event["event"] in _PRINTED:
            print_event(event)
        elif event["event"] == "round" and (now := time.monotonic()) >= next_round_s:
            next_round_s = now + _PRINT_INTERVAL_S
            metrics = {} if evaluated is None else evaluated.progress()
            print_event({"event": "round", **metrics, "round": event["record"].round})

    return observe


def format_ids(devices: Sequence[int | str]) -> str:
    """Join ids or names, shortening a long list to "0, 1, ... and 5 more"."""
    shown = ", ".join(map(str, devices[:_MAX_IDS]))
    more = len(devices) - _MAX_IDS
    return f"{shown} and {more} more" if more > 0 else shown


def format_devices(devices: Sequence[int]) -> str:
    """Format ids as "device 3" or "devices 3, 4"."""
    return f"device{'s' * (len(devices) != 1)} {format_ids(devices)}"


def format_event(template: str, event: Event) -> str:
    return template.format_map(event | {"devices": format_devices(event.get("devices", ()))})
