"""The Train call: one task per device process, which reads and forwards its messages.

`TrainCall` takes a stream from the handshake to its end. `Receiver` sorts the messages in between:
replies go to the open round's inbox, and reports and status messages to the `ClaimStore` or the
`Dispatcher`.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from urllib.parse import unquote
from weakref import WeakKeyDictionary

from comlad.errors import MessageError, Status
from comlad.rounds.stages.failure import Failure
from comlad.rounds.stages.scripts import ScriptUpdate
from comlad.system.tcp import CongestionControl
from comlad.system.tcp_backoff import keep_backoff_limited
from comlad.wire.chunks import counted_size
from comlad.wire.control import WORKING, parse_report
from comlad.wire.diagnostics import (
    Diagnostics,
    Utilization,
    is_diagnostics,
    is_utilization,
    parse_diagnostics,
    parse_utilization,
)
from comlad.wire.failures import parse_declined
from comlad.wire.pieces import starts_with_event
from comlad_server.coordinator import inputs
from comlad_server.ledger.accounts import Direction, Purpose
from comlad_server.network.connections.device_claims import ClaimStore
from comlad_server.network.connections.dispatch import Dispatcher, ExchangeTraffic
from comlad_server.network.connections.downloads import Downloads
from comlad_server.network.connections.ending import FinalModelSender
from comlad_server.network.connections.handshake import Handshake
from comlad_server.network.connections.lifecycle import StreamLifecycle
from comlad_server.network.connections.refusals import Context, protocol_error
from comlad_server.network.connections.streams import Stream
from comlad_server.network.security.admission import Call, Peers, abort
from comlad_server.network.security.limits import CallLimit
from comlad_server.network.socket_counters.traffic_counter import TrafficCounter
from comlad_server.records.events.base import Observer
from comlad_server.records.events.defense import DevicesCutOff, ReplyRejected, StrayReply
from comlad_server.records.notices import RunNotices
from comlad_server.training.inbox import ends_reply, is_empty_reply
from comlad_server.training.round_phases import OpenRound


@dataclass(frozen=True, kw_only=True)
class TrainCall:
    """Takes an admitted call through the handshake, and then passes its messages to `receiver`."""

    peers: Peers
    handshake: Handshake
    lifecycle: StreamLifecycle
    receiver: Receiver
    downloads: Downloads
    congestion: CongestionControl
    notices: RunNotices

    async def serve(self, context: Context, call: Call) -> None:
        """Serve a stream until either side ends it; raises MessageError if it may not join."""
        request = await self.handshake.receive_join(context, call)
        if request is None:  # the run is over
            return
        stream, offer = request

        # The certificate's owner may have lost a connection that still looks open here.
        resume = self.lifecycle.join(stream, replace=call.identity is not None)
        self.peers.add_stream(stream.devices, call, end=partial(self.lifecycle.revoke, stream))
        self.handshake.welcome(stream, call, offer, resume)

        reader = stream.start_reading(self._read_messages(stream, context))
        try:
            with self._tuned(stream):
                await asyncio.wait({reader})
        finally:
            reader.cancel()
            self.downloads.close(stream)
            self.lifecycle.leave(stream)

        # The reader is cancelled if the server ends the stream.
        error = stream.end_reason if reader.cancelled() else reader.exception()
        if isinstance(error, MessageError):
            await abort(context, error)
        elif error is not None:
            raise error

    async def _read_messages(self, stream: Stream, context: Context) -> None:
        """Forward messages until the stream ends; cut it off if it violates the protocol."""
        async with self.downloads.while_progressing(stream):
            data = await context.read()
        try:
            if not isinstance(data, bytes):
                return
            claims = await self.handshake.accept_ready(stream, data)
            self.lifecycle.set_ready(stream, claims.resume)

            while True:
                data = await context.read()
                if not isinstance(data, bytes):  # the end of the stream
                    return
                stream.transfer.count_received(len(data))
                self.receiver.receive(stream, data)
                del data  # so that it is freed before the next message arrives
        except MessageError as error:
            self.receiver.record_violation(stream, str(error))
            self.lifecycle.cut_off(stream)
            raise

    @contextmanager
    def _tuned(self, stream: Stream) -> Iterator[None]:
        """Set a connection's congestion control, and limit its backoff while the block runs."""
        _, _, address = unquote(stream.peer).partition(":")  # a peer looks like ipv4:HOST:PORT
        tcp = stream.transfer.tcp
        if warning := self.congestion.apply(tcp, address):
            self.notices.report_once([warning])

        limiter = None
        if tcp is not None and tcp.is_remote:
            limiter = asyncio.create_task(keep_backoff_limited(tcp))
        try:
            yield
        finally:
            if limiter is not None:
                limiter.cancel()


class Receiver:
    """Passes on each message of a stream, and counts its bytes."""

    def __init__(
        self,
        *,
        dispatcher: Dispatcher,
        traffic: TrafficCounter,
        call_limit: CallLimit,
        claims: ClaimStore,
        final: FinalModelSender,
        observe: Observer,
    ) -> None:
        self._dispatcher = dispatcher
        self._traffic = traffic
        self._call_limit = call_limit
        self._claims = claims
        self._final = final
        self._observe = observe
        self._last_report_rounds = WeakKeyDictionary[Stream, int]()

    def receive(self, stream: Stream, data: bytes) -> None:
        """Handle one message; raises MessageError if the stream must be cut off."""
        if starts_with_event(data, "report"):
            self._receive_report(stream, data)
            return
        if self._dispatcher.are_rounds_over:
            self._receive_after_rounds(stream, data)
            return
        owed = self._dispatcher.owed_by(stream.devices)
        if owed is not None and self._receive_status(stream, owed, data):
            return

        opened = self._dispatcher.opened
        is_empty = owed is not None and is_empty_reply(data)
        if opened is not None and not is_empty:
            self._receive_reply(stream, opened, data)
        else:  # an empty reply, or a message between two rounds, is only counted
            purpose = Purpose.ROUNDS if is_empty else Purpose.UNREQUESTED
            counter = self._traffic.counter(stream)
            counter.add_message(Direction.UP, [stream.devices], counted_size(data), purpose=purpose)
            if owed is None and not stream.rejections.expected_replies:
                raise protocol_error("no round is open", Status.FAILED_PRECONDITION)

        if owed is not None and ends_reply(data):
            self._dispatcher.replied(owed.exchange.process, has_parts=not is_empty)
        self._dispatcher.wake_if_due()

    def record_violation(self, stream: Stream, reason: str) -> None:
        """Announce why a stream is cut off, and record it in the open round, if there is one."""
        self._observe(DevicesCutOff(devices=list(stream.devices), reason=reason))
        opened = self._dispatcher.opened
        if opened is not None:
            opened.replies.stray.append((stream.devices[0], reason))
            self._announce_faults(opened)

    def _receive_reply(self, stream: Stream, opened: OpenRound, data: bytes) -> None:
        """Pass a reply to the inbox, and send back a `Rejection` for each part that it refuses.

        Raises:
            MessageError: The process sends too many stray messages, or has stopped reading.
        """
        devices = stream.devices
        # The last chunk of a reply determines its duration; later messages do not change it.
        if opened.is_measured and not opened.cohort.all_replied(devices):
            opened.reply_seconds[devices] = round(self._dispatcher.reply_seconds(stream), 6)
        rejections = opened.inbox.receive(devices, data, self._traffic.counter(stream))
        self._announce_faults(opened)
        try:
            for message in rejections:
                stream.outbox.send(message)
        except ConnectionError as error:
            raise protocol_error(str(error), Status.RESOURCE_EXHAUSTED) from error
        may_reply_to_older_rounds = stream.rejections.expected_replies > 0
        stream.rejections.message_received(len(rejections))
        if not may_reply_to_older_rounds and opened.inbox.is_flooding(devices):
            raise protocol_error("too many stray messages in one round", Status.RESOURCE_EXHAUSTED)

    def _announce_faults(self, opened: OpenRound) -> None:
        """Emit an event for each rejected or stray reply since the last call."""
        round = opened.plan.round
        for device, reason in opened.inbox.take_rejected():
            self._observe(ReplyRejected(round=round, device=device, reason=reason))
        for device, reason in opened.inbox.take_strays():
            self._observe(StrayReply(round=round, device=device, reason=reason))

    def _receive_after_rounds(self, stream: Stream, data: bytes) -> None:
        """Only count a message, unless it says that the process is evaluating the final model."""
        if data == WORKING and self._final.is_due(stream):
            self._dispatcher.handle(inputs.Active(stream.devices))
            return
        is_interrupted = self._dispatcher.is_stopped and self._dispatcher.owed_by(stream.devices)
        purpose = Purpose.RECOVERY if is_interrupted else Purpose.UNREQUESTED
        self._traffic.note(stream.peer, Direction.UP, purpose, len(data))

    def _receive_status(self, stream: Stream, owed: ExchangeTraffic, data: bytes) -> bool:
        """Handle a status message that precedes a reply; return False for any other message.

        Status messages do not count as message bytes, because they depend on timing.
        """
        if data == WORKING:
            self._dispatcher.working(owed)
        elif is_utilization(data) and Utilization not in owed.received_status:
            owed.received_status.add(Utilization)
            self._claims.notes.add_utilization(stream.devices, parse_utilization(data))
        elif is_diagnostics(data) and Diagnostics not in owed.received_status:
            owed.received_status.add(Diagnostics)
            self._claims.notes.add_diagnostics(stream.devices, parse_diagnostics(data))
        elif starts_with_event(data, "declined"):
            self._call_limit.count(stream.token, "Declined")
            self._decline(owed, parse_declined(data))
        else:
            return False
        return True

    def _decline(self, owed: ExchangeTraffic, failure: Failure) -> None:
        """Stop waiting for a process that has no update. It still owes an empty reply."""
        opened = self._dispatcher.opened
        if opened is None or owed.exchange.round != opened.plan.round:
            return
        # Otherwise an attacker could use up the rounds of any run with a quorum.
        if not isinstance(opened.replies.method.local, ScriptUpdate):
            raise protocol_error("only a training script may decline", Status.FAILED_PRECONDITION)
        self._dispatcher.handle(inputs.Declined(owed.exchange.devices))
        self._claims.add_failure(owed.exchange.devices, failure, is_final=False)

    def _receive_report(self, stream: Stream, data: bytes) -> None:
        """Receive a Report; raises MessageError if it is invalid or out of order."""
        self._call_limit.count(stream.token, "Report")
        # Like the final model, its confirmation has only TCP bytes.
        if not self._dispatcher.are_rounds_over:
            self._traffic.counter(stream).add_message(Direction.UP, [stream.devices], len(data))
        round, reports = parse_report(data, stream.devices)
        last_round = self._last_report_rounds.get(stream, -1)
        if round <= last_round:
            reason = f"the Report for round {round} follows round {last_round}"
            raise protocol_error(
                f"{reason}; rounds must increase", Status.INVALID_ARGUMENT, "round"
            )
        self._last_report_rounds[stream] = round

        if self._final.confirm(stream, round, reports):
            return
        if self._dispatcher.opened is not None and not self._dispatcher.are_rounds_over:
            self._claims.add_reports(reports, self._dispatcher.opened.plan.round)
