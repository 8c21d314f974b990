"""Warn about devices whose updates rarely reach the model, and name the setting to change."""

import math
import time
from collections import Counter
from collections.abc import Callable, Iterable

from comlad.rounds import Devices
from comlad.runs import Totals, readable_bytes, staleness_advice
from comlad.session import ClosedRound
from comlad_server._events import format_devices
from comlad_server._exchanges import Exchange

# The suggested deadline, as a multiple of the measured time.
_MARGIN = 1.5


class SlowDevices:
    """Measures the time that devices need for the rounds whose deadline they miss."""

    def __init__(self, devices: Devices, warn: Callable[[Iterable[str]], None]) -> None:
        self._deadline_s = devices.deadline_s
        self._warn = warn
        self._max_staleness = devices.max_staleness
        self._expired: Counter[int] = Counter()  # asynchronous replies that were too stale
        self._overdue: dict[int, Exchange] = {}  # the latest one of each device
        self._measured: dict[int, Exchange] = {}  # the latest of these that ended with a reply
        self._late_replies: Counter[int] = Counter()  # by the first device of a process

    def overdue(self, exchange: Exchange) -> None:
        self._overdue.update(dict.fromkeys(exchange.devices, exchange))
        exchange.missed_at = time.monotonic()

    def replied_late(self, exchange: Exchange) -> None:
        """Log a process's first late reply, and then the second, fourth, eighth and so on."""
        if self._overdue.get(first := exchange.devices[0]) is not exchange:
            return
        self._measured.update(dict.fromkeys(exchange.devices, exchange))
        self._late_replies[first] += 1
        if self._late_replies[first].bit_count() == 1:
            subject = f"{format_devices(exchange.devices)} replied after the deadline"
            self._warn([f"{subject}: {self._advice(exchange)}"])

    def closed(self, closed: ClosedRound) -> None:
        """Log a device's first expired reply, and then the second, fourth, eighth and so on."""
        cohort = closed.opened.cohort
        max_staleness = closed.opened.plan.max_staleness
        if not (max_staleness and cohort.too_late):
            return
        self._expired.update(cohort.too_late.keys())
        if devices := sorted(i for i in cohort.too_late if self._expired[i].bit_count() == 1):
            rounds = cohort.round - min(cohort.too_late[device] for device in devices)
            advice = staleness_advice(2 * rounds + 1, max_staleness)
            self._warn([f"{format_devices(devices)} replied {rounds} rounds late: {advice}"])

    def warnings(self, totals: Totals) -> list[str]:
        """Explain why devices were missing in most of their rounds, with one line per cause."""
        # The run's summary covers the devices that are too slow for the grace period.
        rare = [
            i for i in totals.rarely_counted() if totals.needed_staleness[i] <= self._max_staleness
        ]
        slow = [i for i in rare if i in self._measured]
        unfinished = [i for i in rare if i in self._overdue and i not in self._measured]
        absent = [i for i in rare if i not in self._overdue]
        causes = [(absent, "no update arrived in the other rounds; check the device log")]
        if unfinished:
            overdue = [self._overdue[i] for i in unfinished]
            now = time.monotonic()
            size = readable_bytes(max(each.down_bytes for each in overdue))
            remedy = "check the device and its link, or set [devices] deadline_s to wait longer"
            if self._deadline_s is not None:
                remedy = f"raise [devices] deadline_s from {self._deadline_s:g}, or remove it"
            # An abandoned reply was awaited only until the deadline.
            seconds = max((now if x.is_owed else x.missed_at) - x.sent_at for x in overdue)
            cause = f"a round ({size} down) still had no reply after {seconds:,.1f} s"
            causes.append((unfinished, f"{cause}; {remedy}"))
        if slow:
            slowest = max((self._measured[i] for i in slow), key=lambda each: each.seconds)
            causes.append((slow, self._advice(slowest)))
        return [f"{_share(devices, totals)}: {cause}" for devices, cause in causes if devices]

    def _advice(self, exchange: Exchange) -> str:
        down, up = map(readable_bytes, (exchange.down_bytes, exchange.up_bytes))
        measured = f"round {exchange.round} took {exchange.seconds:.3g} s ({down} down, {up} up)"
        enough = _round_up(_MARGIN * max(exchange.seconds, self._deadline_s or 0))
        if self._deadline_s is None:
            return (
                f"{measured}, with too little progress for the default deadline; "
                f"set [devices] deadline_s = {enough:g} to wait that long"
            )
        return (
            f"{measured}, but [devices] deadline_s is {self._deadline_s:g}; "
            f"raise it to {enough:g}, remove it to wait for slow devices, or compress the messages"
        )


def _share(devices: list[int], totals: Totals) -> str:
    """Describe how rarely the most successful of these devices contributed."""
    best = max(devices, key=totals.replies["accepted"].__getitem__)
    accepted, missing = (totals.replies[kind][best] for kind in ("accepted", "missing"))
    if totals.is_asynchronous:
        accepted = max(totals.counted[device] for device in devices)
        missing = totals.rounds - totals.skipped - accepted
    bound = "at most " if accepted and len(devices) > 1 else ""
    rounds = accepted + missing
    return f"{format_devices(devices)} contributed to {bound}{accepted} of {rounds} rounds"


def _round_up(seconds: float) -> float:
    """Round up to two significant digits."""
    unit = 10.0 ** (math.floor(math.log10(seconds)) - 1)
    return math.ceil(seconds / unit) * unit
