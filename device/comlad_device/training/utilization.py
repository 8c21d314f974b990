"""Measure the share of its time that a device process spends computing."""

import time

from comlad.wire import Utilization, encode_utilization

# Fast rounds are reported together, so that the reports add next to no traffic.
_MIN_PERIOD_S = 1.0


class UtilizationMeter:
    """Compares the time spent on replies with the time between them.

    The first reply only starts the measurement, because its round includes waiting for the other
    devices to join. Training that is discarded, because it was done ahead in vain, does not count.
    """

    def __init__(self) -> None:
        self._period_start: float | None = None
        self._computing_s = 0.0

    def reply_computed(self, seconds: float) -> bytes:
        """Add a reply that took this long, and return the Utilization message if one is due."""
        now = time.monotonic()
        if self._period_start is None:
            self._period_start = now
            return b""

        self._computing_s += seconds
        elapsed_s = now - self._period_start
        if elapsed_s < _MIN_PERIOD_S:
            return b""
        utilization = Utilization(min(self._computing_s, elapsed_s), elapsed_s)
        self._period_start = now
        self._computing_s = 0.0
        return encode_utilization(utilization)
