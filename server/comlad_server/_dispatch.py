"""Decide which device processes are sent the open round, and which ones the round waits for.

A process is sent the open round as soon as it owes no reply. A slow process therefore skips the
rounds that closed in the meantime, instead of downloading models that it cannot use. If its late
reply counts in the open round, it waits for the next one.
"""

import math
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

from comlad.rounds import SILENCE_S, Roster
from comlad.session import OpenRound
from comlad.v1 import training_pb2 as pb
from comlad.wire import Uploads
from comlad_server._exchanges import Exchange, Progress
from comlad_server._hooks import ServerHook
from comlad_server._limits import StragglerPolicy
from comlad_server._stream import Stream
from comlad_server._traffic import TrafficCounter


class Dispatcher:
    """Sends rounds, and keeps each device's latest exchange. The caller updates `streams`."""

    def __init__(
        self,
        roster: Roster,
        streams: Mapping[int, Stream],
        traffic: TrafficCounter,
        hooks: Sequence[ServerHook] = (),
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        devices = roster.devices
        self._roster = roster
        self._devices = devices
        self._streams = streams
        self._clock = clock
        self._hooks = hooks
        self._byte_count = lambda: traffic.current  # at the time when a message is sent
        self.opened: OpenRound | None = None  # None between rounds
        self.awaited: set[int] = set()  # the devices whose replies the open round waits for
        self._opened_at = 0.0
        self._uploads = Uploads()
        self._exchanges: dict[int, Exchange] = {}
        self._stragglers = StragglerPolicy(devices, devices.deadline_s or SILENCE_S)
        self._overdue: set[int] = set()  # devices whose exchange the default deadline gave up on
        self._disconnected: set[int] = set()  # awaited devices that left during the open round

    def open(self, opened: OpenRound, streams: Iterable[Stream], connected: set[int]) -> None:
        """Send a round to the streams that owe no reply, and choose the devices to wait for."""
        self.opened, now = opened, self._clock()
        opened.inbox.uploads.take_over(self._uploads, opened.cohort.earlier_rounds.keys())
        self._opened_at = now
        self._uploads = opened.inbox.uploads
        for exchange in self._exchanges.values() if opened.plan.max_staleness else ():
            if not exchange.is_recent(opened):
                exchange.broadcast = None  # frees the model of a process that never returns
        for stream in streams:
            if not self.owed_by(stream):
                self._send(stream, opened, now)
        connected = connected.intersection(opened.cohort.missing)
        self.awaited = self._stragglers.awaited(connected, now) - self._overdue
        self._disconnected.clear()

    @property
    def elapsed(self) -> float:
        """The seconds since the open round was sent."""
        return self._clock() - self._opened_at

    def reply_seconds(self, stream: Stream) -> float:
        """The seconds since the round to which a stream is replying was sent."""
        if (owed := self.owed_by(stream)) and not owed.is_open(self.opened):
            return self._clock() - owed.sent_at
        return self.elapsed

    def available(self, connected: set[int]) -> set[int]:
        """The devices that a round may draw; an asynchronous round skips busy processes."""
        if not (self._devices.max_staleness and self._devices.per_round):
            return connected
        busy = (each.devices for each in self._exchanges_of(connected) if each.is_owed)
        return connected.difference(*busy)

    def owed_by(self, stream: Stream) -> Exchange | None:
        exchange = self._exchanges.get(stream.devices[0])
        return exchange if exchange is not None and exchange.is_owed else None

    def joined(self, stream: Stream) -> pb.Resume | None:
        """Offer a new stream to continue its process's exchange, and abandon all others."""
        opened = self.opened
        offer = None
        for exchange in self._exchanges_of(stream.devices):
            if opened and exchange.can_resume(stream.devices, stream.process_key, opened):
                received = opened.inbox.uploads.received(stream.devices)
                offer = pb.Resume(plan_id=exchange.plan_id, offset=received)
            else:
                self._abandon(exchange)
        return offer

    def ready(self, stream: Stream, resume: pb.Resume | None) -> None:
        """Continue a stream's exchange if its process accepted the offer, or begin a new one."""
        opened = self.opened
        exchange = self.owed_by(stream)
        now = self._clock()
        if exchange is not None and not self._resume(stream, exchange, resume):
            self._abandon(exchange)
        if opened is None or not self._catch_up(stream, opened, now):
            return
        # A fixed deadline would count against a process that has had only part of the time.
        if self._devices.deadline_s is None and not self._stragglers.is_late(stream.devices, now):
            self.awaited |= opened.cohort.missing.intersection(stream.devices) - self._overdue

    def replied(self, stream: Stream, exchange: Exchange) -> None:
        """End an exchange. If its round has closed, send the process the open one."""
        exchange.is_owed, exchange.replied_at, exchange.broadcast = False, self._clock(), None
        self._overdue.difference_update(stream.devices)
        if (opened := self.opened) is None:
            return
        is_open = exchange.is_open(opened)
        if not (is_open or opened.cohort.any_replied(stream.devices)):  # it was empty or too late
            self._roster.free(stream.devices)
        self._roster.replied(opened.cohort, stream.devices, exchange.replied_at)
        if not is_open:
            self._catch_up(stream, opened, exchange.replied_at)

    def left(self, stream: Stream) -> None:
        """Keep waiting for a process that has disconnected, but only for a short time."""
        if exchange := self.owed_by(stream):
            exchange.disconnected(self._clock())
        was_outage = self._is_outage
        self._disconnected |= self.awaited.intersection(stream.devices)
        if not self._is_outage:
            self._give_up_disconnected(stream.devices)
        elif not was_outage:
            self.awaited |= self._disconnected

    def dismiss(self, devices: Collection[int]) -> None:
        for exchange in self._exchanges_of(devices):
            self._abandon(exchange)
        self.awaited.difference_update(devices)

    def measure_progress(self) -> None:
        """Read the progress of all unfinished exchanges; call this about once a second."""
        assert self.opened is not None
        now = self._clock()
        method = self.opened.replies.method
        owed = [each for each in self._exchanges_of(self.opened.cohort.missing) if each.is_owed]
        # Until half have replied, the server's own link may be the bottleneck.
        sharing = len(owed) if self._median_s() == math.inf else 1
        for exchange in owed:
            if stream := self._streams.get(exchange.devices[0]):
                total = stream.transferred()
                max_bytes = exchange.max_bytes(method)
                exchange.progress.transferred(total, max_bytes, now, sharing)
        if not self._is_outage:
            self._give_up_disconnected(self._disconnected)

    def is_progressing(self, devices: Iterable[int]) -> bool:
        """Return True if the default deadline still waits for one of these devices."""
        now = self._clock()
        median_s = self._median_s()
        return any(each.expires_at(median_s) > now for each in self._exchanges_of(devices))

    def has_transferred(self, devices: Iterable[int], seconds: float) -> bool:
        since = self._clock() - seconds
        return any(each.progress.active_at > since for each in self._exchanges_of(devices))

    def deadline_missed(self, missing: Collection[int]) -> list[Exchange]:
        """Mark the awaited devices as stragglers, and return the exchanges that are overdue."""
        late = self.awaited.intersection(missing)
        self._stragglers.deadline_missed(late, self._clock())
        overdue = [each for each in self._exchanges_of(late) if each.is_owed]
        if self._devices.deadline_s is None:
            self._overdue.update(*(each.devices for each in overdue))
        return overdue

    def repeat_deadline(self) -> None:
        """Give the missing devices more time. After a fixed deadline, enough replies suffice."""
        self._overdue -= self.awaited
        if self._devices.deadline_s is not None:
            self.awaited = set()

    @property
    def _is_outage(self) -> bool:
        """True if so many devices have disconnected that the rest would train with a lower f."""
        most = max(self._devices.tolerated_per_round, 1)
        return self._devices.quorum is None and len(self._disconnected) > most

    def _median_s(self) -> float:
        """The median reply time of the devices that have replied or are awaited; maybe infinite."""
        assert self.opened is not None
        missing = (cohort := self.opened.cohort).missing
        replied = self._exchanges.keys() & set(cohort.devices) - missing - cohort.excluded
        times = sorted(filter(math.isfinite, (self._exchanges[i].seconds for i in replied)))
        middle = (len(times) + len(self.awaited & missing) - 1) // 2
        return times[middle] if 0 <= middle < len(times) else math.inf

    def _catch_up(self, stream: Stream, opened: OpenRound, now: float) -> bool:
        """Send the open round unless the process is busy; return False if it needs no reply."""
        if opened.plan.slots_for(stream.devices) == () or opened.cohort.any_replied(stream.devices):
            return False
        if not self.owed_by(stream):
            # Joining again must not give a process more time for the same round.
            exchanges = self._exchanges_of(stream.devices)
            earlier = (each.progress for each in exchanges if each.is_open(opened))
            self._send(stream, opened, now, next(earlier, None))
        return True

    def _send(
        self, stream: Stream, opened: OpenRound, now: float, progress: Progress | None = None
    ) -> None:
        for hook in self._hooks:
            hook.sending_round(stream.devices)
        devices = stream.devices
        base = stream.base_for(opened.broadcast)
        plan = opened.plan
        size = opened.broadcast.size(devices, base)
        progress = progress or Progress(now, self._devices.min_bytes_per_s)
        exchange = Exchange(
            devices, stream.process_key, plan.round, plan.plan_id, base, size, now, progress
        )
        exchange.broadcast = opened.broadcast if plan.max_staleness else None
        self._exchanges.update(dict.fromkeys(devices, exchange))
        slots = plan.slots_for(devices)
        self._roster.sent(opened.cohort, [devices[i] for i in slots or range(len(devices))], now)
        stream.send_round(opened.broadcast, self._byte_count, base)

    def _resume(self, stream: Stream, exchange: Exchange, resume: pb.Resume | None) -> bool:
        """Continue an exchange on a new stream; return False if it has to begin again."""
        if resume is None or resume.plan_id != exchange.plan_id:
            return False
        if resume.has_round:
            stream.rejections.round_sent()
        elif (opened := self.opened) and exchange.is_recent(opened):
            if resume.offset >= exchange.down_bytes:
                return False
            broadcast = exchange.broadcast or opened.broadcast
            stream.send_round(broadcast, self._byte_count, exchange.base, resume.offset)
        else:
            return False
        exchange.awaited_until = math.inf
        return True

    def _abandon(self, exchange: Exchange) -> None:
        if exchange.is_owed:
            self._roster.free(exchange.devices)
        exchange.is_owed = False
        exchange.broadcast = None
        self._overdue.difference_update(exchange.devices)
        if self.opened is not None:
            self.opened.inbox.uploads.forget(exchange.devices)

    def _give_up_disconnected(self, devices: Iterable[int]) -> None:
        now = self._clock()
        for device in self.awaited.intersection(devices):
            exchange = self._exchanges.get(device)
            if exchange is None or not exchange.is_owed or exchange.awaited_until <= now:
                self.awaited.remove(device)

    def _exchanges_of(self, devices: Iterable[int]) -> set[Exchange]:
        return {self._exchanges[device] for device in devices if device in self._exchanges}
