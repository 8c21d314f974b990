"""Connect the coordinator to the streams: pass inputs to it, and send rounds when it says so.

The round loop opens a round, and then sleeps in `wait_for_change`. Meanwhile, the tasks of the
streams report joins and replies, which wake the loop once the coordinator has something to decide.
"""

import asyncio
import math
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Literal

from comlad.errors import MessageError, RoundError, Status
from comlad.v1 import training_pb2 as pb
from comlad.wire.chunks import Uploads
from comlad_server.coordinator import Action, Coordinator, Exchange, Process, inputs, outputs
from comlad_server.ledger.accounts import Purpose
from comlad_server.ledger.byte_count import OutgoingMessage
from comlad_server.ledger.downloads import DownloadPurposes
from comlad_server.network.connections.streams import Stream, StreamTable
from comlad_server.network.security.limits import CallLimit, DownloadLimit
from comlad_server.network.socket_counters.traffic_counter import TrafficCounter
from comlad_server.training.broadcast import Broadcast
from comlad_server.training.round_phases import OpenRound

# The interval between measurements of the devices' traffic.
MEASUREMENT_INTERVAL_S = 1.0


@dataclass(eq=False, slots=True)
class ExchangeTraffic:
    """The data that the server needs to resume an exchange, or to describe it in a warning.

    An exchange consists of one `Round` message to a process, and that process's reply.
    """

    exchange: Exchange
    process_key: bytes  # the secret with which the process may continue on a new stream
    plan_id: int
    base: int | None  # the id of the model from which a delta starts; None for the full model
    down_bytes: int  # the size of the Round
    broadcast: Broadcast | None  # None once a download can no longer continue
    began_at: float  # from `time.monotonic`, which includes the server's suspensions
    purpose: Purpose = Purpose.ROUNDS  # of the Round
    sent_bytes: int = 0  # the furthest position in the Round that any stream was sent
    working_messages: int = 0
    # The kinds of status message that have arrived, of those that may come once per exchange.
    received_status: set[type] = field(default_factory=set)


class Dispatcher:
    """Passes inputs to the coordinator, and performs the actions that the coordinator returns.

    Args:
        coordinator: Makes all decisions about when to send a round, and how long to wait.
        streams: The streams that have joined.
        traffic: Counts the bytes of the rounds that are sent.
        purposes: Decides the purpose of those bytes.
        call_limit: Is renewed with each round.
        clock: Returns the time of the coordinator, in monotonic seconds.

    Attributes:
        opened: The round that accepts replies; None between rounds.
        are_rounds_over: True once `end_rounds` has been called.
        download_limit: Counts the copies of the model that each device gets in a round.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        streams: StreamTable,
        traffic: TrafficCounter,
        purposes: DownloadPurposes,
        *,
        call_limit: CallLimit,
        clock: Callable[[], float],
    ) -> None:
        self.opened: OpenRound | None = None
        self.are_rounds_over = False
        self.download_limit = DownloadLimit()
        self._coordinator = coordinator
        self._streams = streams
        self._traffic_counter = traffic
        self._purposes = purposes
        self._call_limit = call_limit
        self.clock = clock

        self._changed = asyncio.Event()
        self._stop_reason: str | None = None
        self._opened_at = 0.0
        self._measured_at = clock()
        self._uploads = Uploads()  # of the last round that was opened
        self._owed: dict[Process, ExchangeTraffic] = {}  # has the keys of `Coordinator.owed`

    def handle(self, fact: inputs.Input) -> list[Action]:
        """Pass on an input, send or abandon rounds as told, and return all actions."""
        now = self.clock()
        actions = self._coordinator.handle(fact, now)
        for action in actions:
            if isinstance(action, outputs.Send):
                for process in action.processes:
                    self._send(process)
            elif isinstance(action, outputs.Abandon):
                self._abandon(action.process)
        if not isinstance(fact, inputs.Tick):
            self.wake_if_due()
        return actions

    # Opening and closing rounds.

    def open_round(self, opened: OpenRound) -> None:
        """Send a round that the session has just planned, and accept its replies."""
        self._traffic_counter.begin_round(opened.plan.round, opened.byte_count)
        self._call_limit.begin_round()
        self.download_limit.begin_round()

        self.opened = opened
        self._opened_at = self.clock()
        self._uploads = opened.inbox.uploads
        self.handle(inputs.Planned())  # the coordinator answers with `Send`

    def count_traffic(self) -> None:
        """Count the participants' TCP and link bytes since the last call."""
        self._traffic_counter.count(self._streams.participating(self.opened))

    def stop_accepting(self) -> None:
        """Stop accepting replies, and charge traffic to no round until the next one opens."""
        self._traffic_counter.end_round()
        self.drop_round()

    def drop_round(self) -> None:
        """Stop accepting replies, and free the model, because no download may continue.

        Unless the round has closed, it is still charged for the bytes in flight.
        """
        self.opened = None
        for traffic in self._owed.values():
            traffic.broadcast = None

    def end_rounds(self) -> None:
        """Declare that no further round will close. Replies are ignored from now on."""
        self.are_rounds_over = True

    @property
    def elapsed(self) -> float:
        """The seconds since the last round was sent."""
        return self.clock() - self._opened_at

    # Waiting for the coordinator.

    def tick(self) -> list[Action]:
        """Let the coordinator decide, based on the latest signs of life."""
        self._measure_activity()
        return self.handle(inputs.Tick())

    def wake_if_due(self) -> None:
        """Wake the round loop if an input, or a verdict on a reply, may end its wait."""
        if self._coordinator.next_wakeup() <= self.clock():
            self.wake()

    async def wait_for_change(self, timeout_s: float | None) -> None:
        """Return after a change or after the timeout; raises RoundError if stopped."""
        try:
            async with asyncio.timeout(timeout_s):
                await self._changed.wait()
        except TimeoutError:
            return
        self._changed.clear()
        self.raise_if_stopped()

    def wake(self) -> None:
        """Announce a change: for example, a stream has joined or left, or the round may close."""
        self._changed.set()

    def stop(self, reason: str) -> None:
        """Make the current or next wait raise RoundError."""
        self._stop_reason = reason
        self._changed.set()

    @property
    def is_stopped(self) -> bool:
        return self._stop_reason is not None

    def raise_if_stopped(self) -> None:
        """Raise RoundError if `stop` has been called."""
        if self._stop_reason is not None:
            raise RoundError(self._stop_reason, code="stopped")

    # The exchange with each process.

    def owed_by(self, process: Process) -> ExchangeTraffic | None:
        """The exchange for which a process still owes a reply, if any."""
        return self._owed.get(process)

    def reply_seconds(self, stream: Stream) -> float:
        """The seconds since the round to which a stream is replying was sent."""
        traffic = self._owed.get(stream.devices)
        assert self.opened is not None
        if traffic is not None and traffic.exchange.round != self.opened.plan.round:
            return self.clock() - traffic.exchange.sent_at
        return self.elapsed

    def joined(self, stream: Stream) -> pb.Resume | None:
        """Announce a new stream, and return the offer to continue its process's exchange."""
        process = stream.devices
        self._purposes.joined(process)
        traffic = self._owed.get(process)
        if traffic is None or self.opened is None:
            self.handle(inputs.DevicesJoined(process, wants_model=stream.wants_model))
            return None

        is_returning = stream.has_process_key(traffic.process_key)
        actions = self.handle(inputs.DevicesJoined(process, is_returning, stream.wants_model))
        if outputs.OfferResume(process) not in actions:
            return None
        return pb.Resume(plan_id=traffic.plan_id, offset=self._uploads.received(process))

    def ready(self, stream: Stream, resume: pb.Resume | None) -> None:
        """Continue a stream's exchange if its process accepted the offer, or begin a new one."""
        process = stream.devices
        traffic = self._owed.get(process)
        if traffic is None or resume is None:
            self.handle(inputs.DevicesReady([process]))
            return

        actions = self.handle(inputs.DevicesReady([process], _resumed_transfer(traffic, resume)))
        if outputs.Resume(process) not in actions:
            return
        if resume.has_round:
            stream.rejections.round_sent()
        else:
            self._send_round(stream, traffic, resume.offset)

    def working(self, traffic: ExchangeTraffic) -> None:
        """Pass on a Working message; raises MessageError for more than one per second."""
        traffic.working_messages += 1
        # One per elapsed second. They pile up while the server is suspended.
        max_messages = 1 + time.monotonic() - traffic.began_at
        if traffic.working_messages > max_messages:
            reason = "too many Working messages; send one every 10 s"
            raise MessageError(reason, Status.RESOURCE_EXHAUSTED, code="unexpected")
        self.handle(inputs.Active(traffic.exchange.process))

    def replied(self, process: Process, *, has_parts: bool = False) -> None:
        """Announce the last message of a reply."""
        traffic = self._owed.pop(process)
        traffic.broadcast = None  # frees the model at once
        self.handle(inputs.ReplyEnded([process], has_parts))

    def _measure_activity(self) -> None:
        """Tell the coordinator which devices have transferred data since the last measurement."""
        now = self.clock()
        elapsed_s = now - self._measured_at
        deadline_s = self._coordinator.devices.deadline_s or math.inf
        if elapsed_s < min(MEASUREMENT_INTERVAL_S, deadline_s):
            return
        self._measured_at = now

        active: list[int] = []
        for stream in self._streams.joined:
            if stream.transfer.was_active(elapsed_s):
                active += stream.devices
        self._coordinator.handle(inputs.Active(active), now)

    def _send(self, process: Process) -> None:
        opened = self.opened
        if opened is None:  # the run has ended in the middle of a round
            return

        stream = self._streams.by_device[process[0]]
        broadcast = opened.broadcast.given_buffers(stream.outbox.buffers_id)
        base = stream.outbox.base_id_for(broadcast)
        self._owed[process] = ExchangeTraffic(
            exchange=self._coordinator.owed[process],
            process_key=stream.process_key,
            plan_id=opened.plan.plan_id,
            base=base,
            down_bytes=broadcast.size(process, base),
            broadcast=broadcast,
            began_at=time.monotonic(),
            purpose=self._purposes.begin(process, broadcast, base),
        )
        self._send_round(stream, self._owed[process])

    def _send_round(self, stream: Stream, traffic: ExchangeTraffic, offset: int = 0) -> None:
        broadcast = traffic.broadcast
        assert broadcast is not None  # an expired download is not resumed
        position = offset

        def count(message: OutgoingMessage) -> None:
            nonlocal position
            is_repeated = position < traffic.sent_bytes
            position += message.size
            traffic.sent_bytes = max(traffic.sent_bytes, position)

            purpose = Purpose.RECOVERY if is_repeated else traffic.purpose
            self._traffic_counter.count_when_sent(stream.peer, message._replace(purpose=purpose))
            self.download_limit.add(stream.devices, message.size / broadcast.full_bytes)

        stream.send_round(broadcast, count, traffic.base, offset)

    def _abandon(self, process: Process) -> None:
        if (traffic := self._owed.pop(process, None)) is not None:
            traffic.broadcast = None
        self._uploads.forget(process)
        if self.opened is not None:
            self.opened.inbox.abandon(process)


def _resumed_transfer(
    traffic: ExchangeTraffic, resume: pb.Resume
) -> Literal["download", "reply"] | None:
    """The transfer that a process asks to continue; None if its request is not valid."""
    if resume.plan_id != traffic.plan_id:
        return None
    if resume.has_round:
        return "reply"
    can_continue = traffic.broadcast is not None and resume.offset < traffic.down_bytes
    return "download" if can_continue else None
