"""The devices from which the open round still expects an update, and when it expects each one."""

import math
from collections.abc import Iterable

from comlad.rounds import Devices
from comlad_server.coordinator._cohort import Cohort
from comlad_server.coordinator._exchanges import SILENCE_S, Exchange, Exchanges
from comlad_server.coordinator._stragglers import ReplyTimes
from comlad_server.coordinator.inputs import Process

# The time for the remaining parts of a reply that is split over several messages.
_SPLIT_REPLY_S = 10.0
# The typical time to reconnect. A round does not wait for a process that had worked for less time.
_RECONNECT_S = 1.0
# Without this margin, the account would often run out just before the reply that it has saved for.
_JITTER_MARGIN = 1.1


class AwaitedDevices:
    """The participants that were connected during the round, and may still send an update.

    A device is dropped once it has a verdict, has replied without an update, or has been
    disconnected for too long. A silent device stays, but is not *live*.

    Args:
        spare_count: The round's f, but at least one.
        opened_at: The time of the round's broadcast.

    Attributes:
        devices: Their ids.
    """

    def __init__(
        self,
        cohort: Cohort,
        exchanges: Exchanges,
        settings: Devices,
        reply_times: ReplyTimes,
        *,
        spare_count: int,
        opened_at: float,
    ) -> None:
        self.devices = exchanges.connected.keys() & cohort.missing
        self._cohort = cohort
        self._exchanges = exchanges
        self._settings = settings
        self._reply_times = reply_times
        self._spare_count = spare_count
        self._opened_at = opened_at
        self._drop_at: dict[int, float] = {}  # for disconnected devices and incomplete replies
        self._disconnected: set[int] = set()  # awaited devices that left during this round

    def live(self, now: float) -> set[int]:
        """Drop the devices whose time is up, and return the remaining ones that are not silent."""
        for device, drop_at in self._drop_at.items():
            if drop_at <= now:
                self.devices.discard(device)
        return {device for device in self.devices if self.silent_at(device) > now}

    def next_change(self, now: float) -> float:
        """Return the time at which `live` changes next, if no input happens."""
        times = [self.silent_at(device) for device in self.devices]
        times += self._drop_at.values()
        return min((time for time in times if time > now), default=math.inf)

    def silent_at(self, device: int) -> float:
        """Return the time at which a device falls silent, unless it shows a sign of life."""
        if self._settings.awaits_everybody and self.is_busy(device):
            return math.inf
        return self._exchanges.active_at(device) + SILENCE_S

    def is_busy(self, device: int) -> bool:
        """Return True if a device is connected, and its process owes a reply."""
        return self._exchanges.connected.get(device) in self._exchanges.owed

    def expected_at(self, device: int, now: float) -> float:
        """Return the expected arrival of a device's update; infinite if nothing predicts it."""
        exchange = self._exchanges.latest(device)
        if exchange is None or not exchange.is_owed:
            return now

        reply_s = self._reply_times.expected_s(device)
        if exchange.round == self._cohort.round:
            return exchange.sent_at + reply_s

        # The device must first finish an earlier round.
        if now >= self.overdue_at(device):
            return math.inf
        return exchange.sent_at + 2 * _JITTER_MARGIN * reply_s

    def overdue_at(self, device: int) -> float:
        """Return the time by which a device should have finished any earlier round."""
        exchange = self._exchanges.latest(device)
        if exchange is None or not exchange.is_owed or exchange.round == self._cohort.round:
            return math.inf
        reply_s = self._reply_times.expected_s(device)
        if reply_s == 0:  # it has never replied, so it gets one whole deadline
            due_at = exchange.sent_at + (self._settings.deadline_s or 0.0)
            # A round that has begun to wait continues until its deadline, which the log reports.
            return due_at if due_at <= self._opened_at else math.inf
        return exchange.sent_at + 2 * _JITTER_MARGIN * reply_s

    def release(self, devices: Iterable[int]) -> None:
        self.devices.difference_update(devices)

    def replied(self, exchange: Exchange, *, has_parts: bool) -> None:
        """Note a reply to the open round. Unless it is empty, the missing updates may follow."""
        missing = self.devices.intersection(exchange.devices)
        if not missing:
            return
        if has_parts or self._cohort.any_replied(exchange.process):
            self._drop_at.update(dict.fromkeys(missing, exchange.replied_at + _SPLIT_REPLY_S))
        else:
            self.release(missing)

    def ready(self, process: Process) -> None:
        """Await a process that has become ready during the round."""
        if process not in self._exchanges.owed:  # it has replied, so it was not sent the round
            return
        for device in process:
            self._drop_at.pop(device, None)
        # A fixed deadline would count against a process that had only part of the time.
        if self._settings.deadline_s is None:
            self.devices.update(self._cohort.missing & set(process))

    def left(self, process: Process, now: float) -> None:
        """Give a disconnected process as long to return as it would need to repeat its work."""
        devices = self.devices.intersection(process)
        was_outage = self._is_outage
        self._disconnected.update(devices)

        if not self._is_outage:
            exchange = self._exchanges.owed.get(process)
            worked_s = 0.0 if exchange is None else now - exchange.sent_at
            wait_s = min(worked_s, SILENCE_S) if worked_s >= _RECONNECT_S else 0.0
            self._drop_at.update(dict.fromkeys(devices, now + wait_s))
            return

        if not was_outage:  # the outage begins, so await the devices that left earlier too
            absent = self._disconnected - self._exchanges.connected.keys()
            devices = absent & self._cohort.missing
            self.devices.update(devices)
        self._drop_at.update(dict.fromkeys(devices, now + SILENCE_S))

    @property
    def _is_outage(self) -> bool:
        """True if more devices have disconnected than attackers alone could account for.

        This is never true with [devices] quorum, which states how many devices a round needs.
        """
        return self._settings.quorum is None and len(self._disconnected) > self._spare_count
