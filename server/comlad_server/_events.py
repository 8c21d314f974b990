"""Events of a run, for the log, the live status and stdout.

An event is a dict with its name as `event`, and these fields:

    listening     address
    metrics       address
    page          url
    resumed       round, file, again      continues from a checkpoint; `again`: rounds closed after
                                          it, which are run again
    waiting       devices                 not connected, and no round opens without them
    started       round                   the first that opens
    alike         devices, build          their process computes the same bits as the server
    unlike        devices, build, effect  it computes other last bits
    ready         devices, peer           a process has the dataset and takes part from now on
    not_ready     devices, peer           their stream has ended between Welcome and Ready
    gone          devices                 their stream has ended
    replaced      devices                 a newer stream took the place of theirs
    recovered     round, device           was sent its estimator state, which it had lost
    lost_state    round, device           the same, but the server has no copy of all of the state
    late          round, devices          had not replied at a deadline
    rejected      round, device, reason   its first reply to the round was rejected
    stray         round, device, reason   it sent a message that is no first reply to the round
    cut_off       devices, reason         the server ended their stream because of what it sent
    revoked       devices, reason         the same, because their key was revoked
    caught        round, device, reason,  an audit has failed; `reason` is a sentence, `out` says
                  out                     whether the device is out of the run
    stranger      reason                  a peer was rejected before it joined as a device
    certificates  expires                 Unix times by name, after a change or an hour
    repeated      round, reason, left     too few replies: stays open for at most `left` deadlines
    round         record                  closed; a `RoundRecord`
    checkpoint    round, file, seconds
    no_checkpoint round, reason           it could not be written
    warning       reason                  of the devices' scales or weights, or of the final model
    stopping      reason                  no further round will close
    stopped       reason, resumable       the run ended before its last round
    already_finished directory           --resume found a finished run
    finished      directory               all rounds are closed
    staying       devices, seconds        have missed the end; the server waits for them so long
    told          devices                 joined after the end, and were told of it
"""

import json
import logging
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any

from comlad.engine import Replies

logger = logging.getLogger(__name__)

Event = dict[str, Any]
Observer = Callable[[Event], None]

_MAX_IDS = 10
# Events on stdout besides rounds; others are in the log.
_PRINTED = (
    "listening",
    "metrics",
    "page",
    "waiting",
    "started",
    "resumed",
    "caught",
    "stopped",
    "finished",
)
# The shortest time between two rounds on stdout.
_PRINT_INTERVAL_S = 0.05


def fan_out(observers: Iterable[Observer]) -> Observer:
    """An observer that passes events on to these; one that raises is dropped."""
    active = list(observers)

    def observe(event: Event) -> None:
        for observer in list(active):
            try:
                observer(event)
            except Exception:
                active.remove(observer)
                logger.exception("an observer of the run failed and gets no further events")

    return observe


class FaultEvents:
    """Gives an observer one event for each rejected and each stray reply."""

    def __init__(self, observe: Observer) -> None:
        self._observe = observe
        self._round, self._observed = -1, dict[str, int]()  # the events of that round, by kind

    def observe_new(self, replies: Replies) -> None:
        """Pass on the faults of the open round that are new since the last call."""
        if (number := replies.plan.round) != self._round:
            self._round, self._observed = number, {}
        for kind, faults in (("rejected", replies.rejected.items()), ("stray", replies.stray)):
            for device, reason in islice(faults, self._observed.get(kind, 0), None):
                if kind == "rejected" and device in replies.excluded:
                    continue
                self._observe({"event": kind, "round": number, "device": device, "reason": reason})
            self._observed[kind] = len(faults)


def event_printer(as_json: bool) -> Observer:
    """An observer that prints the progress of the run on stdout, as text or as JSON lines."""
    print_event = _print_json if as_json else _print_text
    next_round_s = 0.0
    evaluated: Any = None  # the record with the last metrics, whose own line may be left out

    def observe(event: Event) -> None:
        nonlocal next_round_s, evaluated
        if event["event"] == "round" and event["record"].metrics:
            evaluated = event["record"]
        if event["event"] in _PRINTED:
            print_event(event)
        elif event["event"] == "round" and (now := time.monotonic()) >= next_round_s:
            next_round_s = now + _PRINT_INTERVAL_S
            metrics = {} if evaluated is None else evaluated.progress()
            print_event({"event": "round", **metrics, "round": event["record"].round})

    return observe


def format_ids(devices: Sequence[int | str]) -> str:
    """Device ids or names for a line of text; of many the first ten and how many more."""
    shown = ", ".join(map(str, devices[:_MAX_IDS]))
    more = len(devices) - _MAX_IDS
    return f"{shown} and {more} more" if more > 0 else shown


def _print_json(event: Event) -> None:
    with suppress(BrokenPipeError):  # the run continues without its reader
        print(json.dumps(event), flush=True)


def _print_text(event: Event) -> None:
    match event:
        case {"event": "listening", "address": address}:
            print(f"listening on {address}", flush=True)
        case {"event": "page", "url": url}:
            print(f"page on {url}", flush=True)
        case {"event": "waiting", "devices": devices}:
            count, first = len(devices), devices[0]
            print(f"still waiting for {count} devices, the first is {first}", flush=True)
        case {"event": "finished", "directory": directory}:
            print(f"finished; results in {directory}", flush=True)
