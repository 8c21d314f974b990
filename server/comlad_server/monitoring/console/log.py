"""Write the events of a run to the log, in a number of lines that peers cannot inflate.

Each event has its own text and level. This module keeps only the state that spans several events.
"""

import logging
import math
import time
from collections import Counter
from collections.abc import Callable, Hashable, Mapping
from datetime import UTC, datetime

from comlad.system.tls import EXPIRY_WARNING_S
from comlad_server.records.events.base import Event
from comlad_server.records.events.defense import (
    CertificatesChecked,
    CertificatesExpiring,
    StrangerRejected,
    StrayRepliesCounted,
    StrayReply,
)
from comlad_server.records.events.devices import DevicesReady, SetupAbandoned
from comlad_server.records.events.measurements import WaitContinues
from comlad_server.records.events.startup import DatasetDownloading, DevicesAwaited
from comlad_server.records.events.training import (
    RoundRecorded,
    RoundSkipped,
    StatusTabulated,
    TrainingContinued,
    TrainingStalled,
)
from comlad_server.records.status import RunStatus

logger = logging.getLogger("comlad_server")

# Events with the same `rate_limit_key` get at most this many lines in each period.
_MAX_LINES = 3
_PERIOD_S = 60.0
# Beyond that limit, a lasting stall gets at most one line in this time.
_STALL_INTERVAL_S = 5.0


class EventLog:
    """Logs events, and summarizes bursts of faults.

    Args:
        devices: The number of devices in the run.
        clock: Returns monotonic seconds, for rate limits.
        date: Returns Unix time, for the expiry of certificates.
    """

    def __init__(
        self,
        devices: int,
        clock: Callable[[], float] = time.monotonic,
        date: Callable[[], float] = time.time,
    ) -> None:
        self._device_count = devices
        self._clock = clock
        self._date = date

        self._limit = _LineLimit(clock)
        # The current stall, if the limit has suppressed its line.
        self._unlogged_stall: TrainingStalled | None = None
        self._stall_logged_s = -math.inf
        self._has_logged_recovery = False  # since the last line about a stall

        # Within a round, only a device's first stray reply is logged, and the others are counted.
        self._stray_round = -1  # the last round with a stray reply
        self._strays_in_round: Counter[int] = Counter()  # by device id
        self._stray_limit = _LineLimit(clock)

        self._unlogged_rejections = 0  # connections rejected since the last log line
        self._rejection_logged_s = -math.inf
        # Maps the name of a certificate to the Unix time of the last warning about its expiry.
        self._expiry_logged: dict[str, float] = {}
        self._downloading: set[int] = set()  # these devices are connected, but not ready

    def observe(self, event: Event) -> None:
        event = event.sanitized()
        self._track_downloads(event)
        match event:
            case RoundRecorded():
                self._log_round(event)
            case DevicesAwaited():
                self._log_awaited(event)
            case StrayReply():
                self._log_stray(event)
            case StrangerRejected():
                self._log_stranger(event)
            case CertificatesChecked():
                self._log_expiring(event.expires)
            case TrainingStalled():
                self._log_stall(event)
            case TrainingContinued():
                self._log_recovery(event)
            case WaitContinues():
                self._log_suppressed_stall()
            case _ if event.rate_limit_key() is not None:
                self._limit.log(event)
            case _:
                event.log()

    def _log_stall(self, event: TrainingStalled) -> None:
        if self._limit.log(event):
            self._unlogged_stall = None
            self._has_logged_recovery = False
        else:
            self._unlogged_stall = event

    def _log_recovery(self, event: TrainingContinued) -> None:
        """Log the end of every logged stall. The limit on stalls therefore bounds these lines."""
        if not self._has_logged_recovery:
            event.log()
        self._has_logged_recovery = True
        self._unlogged_stall = None

    def _log_suppressed_stall(self) -> None:
        """Log a stall that lasts, so that the log does not end with an outdated one."""
        now = self._clock()
        if self._unlogged_stall is not None and now - self._stall_logged_s >= _STALL_INTERVAL_S:
            self._unlogged_stall.log()
            self._unlogged_stall = None
            self._stall_logged_s = now
            self._has_logged_recovery = False

    def _track_downloads(self, event: Event) -> None:
        match event:
            case DatasetDownloading():
                self._downloading = set(event.devices)
            case DevicesReady() | SetupAbandoned():
                self._downloading.difference_update(event.devices)

    def _log_awaited(self, event: DevicesAwaited) -> None:
        """Name the awaited devices, except for those that are downloading."""
        absent = sorted(set(event.devices) - self._downloading)
        if absent:
            DevicesAwaited(devices=absent, advice=event.advice).log()

    def _log_round(self, event: RoundRecorded) -> None:
        record = event.record
        if self._strays_in_round and self._stray_round <= record.round:
            self._log_stray_counts()
        if logger.isEnabledFor(logging.INFO):
            logger.info("%s", event.describe(self._device_count), extra=event.to_json())
        if record.skipped is not None:
            RoundSkipped(round=record.round, reason=record.skipped).log()

    def _log_stray(self, event: StrayReply) -> None:
        """Log the first stray reply of a device in a round, and count the others."""
        if event.round != self._stray_round:
            self._log_stray_counts()
            self._stray_round = event.round
        if event.device in self._strays_in_round:
            self._strays_in_round[event.device] += 1
        elif self._stray_limit.log(event):
            self._strays_in_round[event.device] = 1

    def _log_stray_counts(self) -> None:
        for device, times in sorted(self._strays_in_round.items()):
            if times > 1:
                StrayRepliesCounted(round=self._stray_round, device=device, times=times).log()
        self._strays_in_round.clear()

    def _log_stranger(self, event: StrangerRejected) -> None:
        self._unlogged_rejections += 1
        now = self._clock()
        if now - self._rejection_logged_s < event.log_interval_s:
            return

        StrangerRejected(reason=event.reason, times=self._unlogged_rejections).log()
        self._unlogged_rejections = 0
        self._rejection_logged_s = now

    def _log_expiring(self, expires: Mapping[str, float]) -> None:
        """Warn once a day about certificates that expire soon, with one line per expiry date."""
        now = self._date()
        by_date: dict[str, dict[str, float]] = {}
        for name, expiry in expires.items():
            last_logged = self._expiry_logged.get(name, -math.inf)
            expires_soon = expiry - now < EXPIRY_WARNING_S
            if expires_soon and now - last_logged >= CertificatesExpiring.log_interval_s:
                self._expiry_logged[name] = now
                date = f"{datetime.fromtimestamp(expiry, UTC):%Y-%m-%d}"
                by_date.setdefault(date, {})[name] = expiry

        for date, certificates in sorted(by_date.items()):
            CertificatesExpiring(expires=certificates, date=date).log()


class _LineLimit:
    """Limits the lines per period for each class of events and `rate_limit_key`."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._counts: Counter[Hashable] = Counter()
        self._period_start_s = -math.inf

    def log(self, event: Event) -> bool:
        """Log an event unless it exceeds the limit, and return True if it was logged."""
        now = self._clock()
        if now - self._period_start_s >= _PERIOD_S:
            self._counts.clear()
            self._period_start_s = now

        key = (type(event), event.rate_limit_key())
        self._counts[key] += 1
        count = self._counts[key]
        if count < _MAX_LINES:
            event.log()
        elif count == _MAX_LINES:
            event.log(suffix="; suppressing further lines for up to a minute")
        return count <= _MAX_LINES


def log_table(status: RunStatus) -> None:
    """Log the device table, regardless of --log-level."""
    event = StatusTabulated(status)
    table_logger = logger.getChild("table")
    table_logger.setLevel(logging.INFO)
    table_logger.info("%s", event.message(), extra=event.to_json())
