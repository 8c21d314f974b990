"""Tell the user why a run is waiting, if comlad has started the server and hides its log.

The server repeats its events for as long as a wait lasts, and a device can cause waits at will. So
each kind of warning appears at most once a minute. While the same wait lasts, that interval doubles
up to an hour.
"""

import logging
import math
from dataclasses import dataclass, replace

from comlad.config.arguments import describe_devices
from comlad.errors import Notice, log_notice
from comlad.system.printable import printable
from comlad_server.records.events.base import Event
from comlad_server.records.events.defense import SearchStarted
from comlad_server.records.events.shutdown import FinalModelPending
from comlad_server.records.events.startup import DatasetDownloading, DevicesAwaited, RunStarted
from comlad_server.records.events.training import (
    DeadlineMissed,
    RoundExtended,
    RoundPaused,
    RoundProgress,
    RoundStillOpen,
    TrainingStalled,
    WarningIssued,
)

logger = logging.getLogger(__name__)

_FIRST_INTERVAL_S = 60.0
_LONGEST_INTERVAL_S = 3600.0
_MAX_TEXT_LENGTH = 1000
# The codes of the server's "warning" events that explain a wait.
_WAIT_CODES = ("devices-delay-run", "devices-left-out", "download-too-slow")


@dataclass(frozen=True, slots=True)
class _Shown:
    """The latest warning of one kind."""

    time: float
    devices: tuple[int, ...]
    interval_s: float  # until the next reminder of the same wait
    wait: int  # see `WaitLog._wait`


class WaitLog:
    """Logs the warnings that explain a wait, given the events of a server.

    A log record has the attribute `is_reminder`, which is true if its wait was reported before.

    Args:
        participants: The number of devices that take part in a round.
    """

    def __init__(self, participants: int) -> None:
        self._participants = participants
        self._wait = 0  # increases whenever the run makes progress
        self._shown: dict[str, _Shown] = {}  # by code
        self._stuck_round: int | None = None  # the latest round that had too few replies
        self._notable_round_s = 0.0
        self._is_delivering = False

    def observe(self, event: Event, now: float) -> None:
        """Handle an event that has arrived at the monotonic time `now`."""
        match event:
            case RunStarted() | RoundProgress():
                self._wait += 1
                self._is_delivering = False
            case FinalModelPending() if not self._is_delivering:
                self._is_delivering = True
                return  # this event begins every delivery, and only its repetitions show a wait
            case RoundExtended(round=round) | RoundPaused(round=round):
                self._stuck_round = round

        # At the level INFO, the server's own log is shown.
        if logger.isEnabledFor(logging.INFO):
            return
        if isinstance(event, RoundStillOpen):
            self._log_long_round(event, now)
        elif notice := _describe_wait(event):
            self._log_if_due(notice, now)

    def _log_long_round(self, event: RoundStillOpen, now: float) -> None:
        """Name the devices that keep the others waiting for much longer than ever before."""
        devices = tuple(event.devices)
        seconds = event.seconds
        is_explained = event.round == self._stuck_round
        are_all_computing = len(devices) >= self._participants
        if is_explained or are_all_computing or seconds < self._notable_round_s:
            return

        self._notable_round_s = seconds + min(seconds, _LONGEST_INTERVAL_S)
        awaited = f"{describe_devices(devices)} in round {event.round} after {seconds:,.0f} s"
        self._log(_still_waiting(awaited, devices), now)

    def _log_if_due(self, notice: Notice, now: float) -> None:
        shown = self._shown.get(notice.code)
        elapsed_s = math.inf if shown is None else now - shown.time
        is_same_wait = shown and (shown.wait, shown.devices) == (self._wait, notice.devices)
        if shown and is_same_wait:
            if elapsed_s >= shown.interval_s:
                self._log(notice, now, min(2 * shown.interval_s, _LONGEST_INTERVAL_S))
        elif elapsed_s >= _FIRST_INTERVAL_S:
            self._log(notice, now)

    def _log(self, notice: Notice, now: float, interval_s: float = _FIRST_INTERVAL_S) -> None:
        shown = self._shown.get(notice.code)
        is_reminder = shown is not None and shown.wait == self._wait
        self._shown[notice.code] = _Shown(now, notice.devices, interval_s, self._wait)

        text = printable(notice.text, _MAX_TEXT_LENGTH)
        log_notice(logger, replace(notice, text=text), extra={"is_reminder": is_reminder})


def _describe_wait(event: Event) -> Notice | None:
    """Return the warning for an event that explains a wait, or None.

    Warns:
        final-model-unconfirmed: A device's confirmation of the final model has not reached the
            server.
            Fix: Keep waiting, or stop the run, whose results are already saved.
    """
    match event:
        case DevicesAwaited(devices=devices) if devices:
            return _still_waiting(f"{describe_devices(devices)} to connect", tuple(devices))
        # Once everything is sent, the devices are only loading their model.
        case DatasetDownloading(mb=sent, of_mb=total) if sent < total:
            return _still_waiting(f"the dataset download: {sent:.2f} of {total:.2f} MB")
        case FinalModelPending(devices=devices):
            text = f"still waiting for {describe_devices(devices)} to confirm the final model"
            return Notice("final-model-unconfirmed", text, tuple(devices))
        case WarningIssued(notice) if notice.code in _WAIT_CODES:
            return notice
        case (
            DeadlineMissed(waited_s=float() | int())  # a configured deadline needs no explanation
            | RoundExtended()
            | RoundPaused()
            | TrainingStalled()
            | SearchStarted()
        ):
            return event.message()
    return None


def _still_waiting(awaited: str, devices: tuple[int, ...] = ()) -> Notice:
    return Notice("waiting-for-devices", f"still waiting for {awaited}", devices)
