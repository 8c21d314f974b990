"""The devices from which the open round still expects an update, and when it expects each one."""

import math
from collections.abc import Collection, Set

from comlad.rounds.device_settings import Devices
from comlad_server.coordinator._cohort import Cohort, ReplyStatus
from comlad_server.coordinator._exchanges import SILENCE_S, Exchange, Exchanges
from comlad_server.coordinator._stragglers import ReplyTimes
from comlad_server.coordinator._timers import Timers
from comlad_server.coordinator.inputs import Process

# The time for the remaining parts of a reply that is split over several messages.
_SPLIT_REPLY_S = 10.0
# The typical time to reconnect. A round does not wait for a process that had worked for less time.
_RECONNECT_S = 1.0
# Without this margin, the account would often run out just before the reply that it has saved for.
_JITTER_MARGIN = 1.1
# A device sends `Working` every 10 s. After this time, it has missed two of these messages.
_UNRESPONSIVE_S = 25.0


class AwaitedDevices:
    """The participants that were connected during the round, and may still send an update.

    A device is dropped once it has a verdict, has replied without an update, or has been
    disconnected for too long. A silent device stays, but is not *live*. Except for `devices`,
    the attributes and properties are as of the last `update`.

    Args:
        spare_count: The round's f, but at least one.
        opened_at: The time of the round's broadcast.

    Attributes:
        devices: Their ids.
        connected: The live devices that are connected.
        busy: The missing devices, awaited or not, that are connected and owe a reply.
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
        self.connected: set[int] = set()
        self.busy: set[int] = set()
        self._cohort = cohort
        self._exchanges = exchanges
        self._settings = settings
        self._reply_times = reply_times
        self._spare_count = spare_count
        self._opened_at = opened_at
        self._disconnected: set[int] = set()  # awaited devices that left during this round
        self._drops = Timers()  # for disconnected devices and incomplete replies
        self._silences = Timers()  # for the live devices
        self._heartbeats = Timers()  # for the responsive devices
        self._activity = Timers()  # negated times, so that the last sign of life comes first
        exchanges.mark_changed(cohort.missing)

    def update(self, now: float) -> set[int]:
        """Drop the devices whose time is up, and return all that have changed since last time."""
        self.release(self._drops.pop_due(now))
        changed = self._exchanges.take_changed()
        silent_at = {device: self.silent_at(device) for device in changed & self.devices}
        self._silences.replace(changed, silent_at)
        changed |= self._silences.pop_due(now)

        self.connected -= changed
        self.connected |= self._exchanges.connected.keys() & (self.live & changed)
        self.busy -= changed
        self.busy.update(filter(self._is_busy, changed & self._cohort.missing))

        working = (changed & self.busy) | (changed & self.connected)
        working = working - self._cohort.with_status(ReplyStatus.DECLINED)
        due_at = {device: self._exchanges.active_at(device) + _UNRESPONSIVE_S for device in working}
        self._heartbeats.replace(changed, due_at)
        self._heartbeats.pop_due(now)

        pending = changed & self._cohort.with_status(ReplyStatus.UNSENT)
        pending |= changed & self._cohort.with_status(ReplyStatus.BUSY)
        negated_times = {device: -self._exchanges.active_at(device) for device in pending}
        self._activity.replace(changed, negated_times)
        return changed

    @property
    def live(self) -> Set[int]:
        """The awaited devices that are not silent."""
        return self._silences.devices

    @property
    def responsive(self) -> Set[int]:
        """The devices, awaited or not, that work on a reply and have a recent sign of life.

        No decision depends on them, so `next_change` ignores them.
        """
        return self._heartbeats.devices

    @property
    def next_change(self) -> float:
        """The time at which `live` changes next, if no input happens."""
        return min(self._silences.earliest(), self._drops.earliest())

    @property
    def last_active_at(self) -> float:
        """The last sign of life of any device, awaited or not, that has yet to answer the round."""
        return -self._activity.earliest()

    def silent_at(self, device: int) -> float:
        """Return the time at which a device falls silent, unless it shows a sign of life."""
        if self._settings.awaits_everybody and self._is_busy(device):
            return math.inf
        return self._exchanges.active_at(device) + SILENCE_S

    def expected_at(self, device: int, now: float) -> float:
        """Return the expected arrival of an owed update; infinite if nothing predicts it."""
        exchange = self._exchanges.latest(device)
        reply_s = self._reply_times.expected_s(device)
        if exchange.round == self._cohort.round:
            return exchange.sent_at + reply_s

        # The device must first finish an earlier round.
        if now >= self.overdue_at(device):
            return math.inf
        return exchange.sent_at + 2 * _JITTER_MARGIN * reply_s

    def overdue_at(self, device: int) -> float:
        """Return the time by which a device that owes a reply should finish an earlier round."""
        exchange = self._exchanges.latest(device)
        if exchange.round == self._cohort.round:
            return math.inf
        reply_s = self._reply_times.expected_s(device)
        if reply_s == 0:  # it has never replied, so it gets one whole deadline
            due_at = exchange.sent_at + (self._settings.deadline_s or 0.0)
            # A round that has begun to wait continues until its deadline, which the log reports.
            return due_at if due_at <= self._opened_at else math.inf
        return exchange.sent_at + 2 * _JITTER_MARGIN * reply_s

    def release(self, devices: Collection[int]) -> None:
        self.devices.difference_update(devices)
        self._exchanges.mark_changed(devices)

    def replied(self, exchange: Exchange, *, has_parts: bool) -> None:
        """Note a reply to the open round. Unless it is empty, the missing updates may follow."""
        missing = self.devices.intersection(exchange.devices)
        if not missing:
            return
        if has_parts or self._cohort.any_replied(exchange.process):
            self._drop(missing, at=exchange.replied_at + _SPLIT_REPLY_S)
        else:
            self.release(missing)

    def ready(self, process: Process) -> None:
        """Await a process that has become ready during the round."""
        if process not in self._exchanges.owed:  # it has replied, so it was not sent the round
            return
        self._drops.replace(process, {})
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
            self._drop(devices, at=now + wait_s)
            return

        if not was_outage:  # the outage begins, so await the devices that left earlier too
            absent = self._disconnected - self._exchanges.connected.keys()
            devices = absent & self._cohort.missing
            self.devices.update(devices)
            self._exchanges.mark_changed(devices)
        self._drop(devices, at=now + SILENCE_S)

    def _drop(self, devices: Collection[int], *, at: float) -> None:
        self._drops.replace(devices, dict.fromkeys(devices, at))

    def _is_busy(self, device: int) -> bool:
        return device in self._exchanges.connected and self._exchanges.owes_reply(device)

    @property
    def _is_outage(self) -> bool:
        """True if more devices have disconnected than attackers alone could account for.

        This is never true with [devices] quorum, which states how many devices a round needs.
        """
        return self._settings.quorum is None and len(self._disconnected) > self._spare_count
