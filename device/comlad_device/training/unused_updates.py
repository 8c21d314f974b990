"""Tell a site's operator when the server did not use an update, without flooding the log."""

import logging
import math
import time
from collections.abc import Callable, Mapping

from comlad.errors import Notice, log_notice
from comlad.system.printable import printable
from comlad.v1 import training_pb2 as pb

logger = logging.getLogger(__name__)

# At most this many lines are logged in each period.
_MAX_LINES = 3
_PERIOD_S = 60.0
_MAX_REASON_LENGTH = 400


class UnusedLog:
    """Logs the server's notices about unused updates. Their text is untrusted.

    Args:
        clock: Returns monotonic seconds.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._round: int | None = None  # the latest round that this process has received
        self._is_explained = False  # the server has said why it did not use that round's update
        self._period_start_s = -math.inf
        self._lines_in_period = 0
        self._unlogged = 0

    def round_started(self, round: int) -> None:
        self._round = round
        self._is_explained = False

    def unused(self, notice: pb.Unused) -> None:
        self._is_explained = notice.round == self._round
        self._log(notice.round, notice.reason)

    def rejected(self, rejection: pb.Rejection) -> None:
        # A late reply is first announced as unused, and then refused when it arrives.
        if self._is_explained and not rejection.HasField("slot"):
            return
        round = rejection.round if self._round is None else self._round
        self._log(round, f"it was rejected: {rejection.reason}")

    def flush(self) -> None:
        """Log the number of notices that were left out since the last line."""
        if self._unlogged:
            _warn(f"the server did not use {self._unlogged} more updates")
            self._unlogged = 0

    def _log(self, round: int, reason: str) -> None:
        now = self._clock()
        if now - self._period_start_s >= _PERIOD_S:
            self.flush()
            self._period_start_s = now
            self._lines_in_period = 0
        if self._lines_in_period == _MAX_LINES:
            self._unlogged += 1
            return

        self._lines_in_period += 1
        reason = printable(reason, _MAX_REASON_LENGTH)
        text = f"round {round}: the server did not use the update, because {reason}"
        _warn(text, extra={"round": round, "reason": reason})


def _warn(text: str, extra: Mapping[str, object] | None = None) -> None:
    """Log a line about unused updates.

    Warns:
        update-unused: The server did not use one or more of this device's updates.
            Fix: See the reason in the message. If the updates are late, raise `devices.deadline_s`
            or `devices.grace`.
    """
    log_notice(logger, Notice("update-unused", text), extra=extra)
