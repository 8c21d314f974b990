"""Send a round to the devices, and pass their replies to its inbox."""

from itertools import islice

from comlad.errors import Status
from comlad.rounds.stages import Failure, ScriptUpdate
from comlad.wire import (
    WORKING,
    counted_size,
    is_diagnostics,
    is_utilization,
    parse_declined,
    parse_diagnostics,
    parse_utilization,
    starts_with_event,
)
from comlad_server.connections._refusals import protocol_error
from comlad_server.connections._stream import Stream
from comlad_server.connections.control import RunControl
from comlad_server.connections.device_feedback import ScriptReports
from comlad_server.connections.dispatch import Dispatcher, ExchangeTraffic
from comlad_server.connections.ending import FinalModelSender
from comlad_server.connections.stream_table import StreamTable
from comlad_server.coordinator import events
from comlad_server.events import Observer
from comlad_server.events.defense import ReplyRejected, StrayReply
from comlad_server.events.measurements import LateReplyArrived
from comlad_server.ledger import ByteCount, Direction, Purpose
from comlad_server.ledger.traffic_counter import TrafficCounter
from comlad_server.messages import ends_reply, is_empty_reply
from comlad_server.security.limits import CallLimit
from comlad_server.session import OpenRound


class RoundChannel:
    """Carries the messages of one round at a time, and counts their bytes.

    The round loop calls `open` and `close`. In between, the task of each stream calls `receive`.
    """

    def __init__(
        self,
        *,
        streams: StreamTable,
        dispatcher: Dispatcher,
        traffic: TrafficCounter,
        call_limit: CallLimit,
        control: RunControl,
        scripts: ScriptReports,
        final: FinalModelSender,
        observe: Observer,
    ) -> None:
        self._streams = streams
        self._dispatcher = dispatcher
        self._traffic = traffic
        self._call_limit = call_limit
        self._control = control
        self._scripts = scripts
        self._final = final
        self._observe = observe
        # The numbers of faults in the open round that have already been logged.
        self._announced_rejections = 0
        self._announced_strays = 0

    def open(self, opened: OpenRound) -> None:
        """Send a round that the session has just planned, and accept its replies."""
        self._announced_rejections = 0
        self._announced_strays = 0
        self._traffic.begin_round(opened.plan.round, opened.byte_count)
        self._call_limit.begin_round()
        self._dispatcher.open(opened)

    def receive(self, stream: Stream, data: bytes) -> None:
        """Pass a message to the open round; raises MessageError if the stream must be cut off."""
        if self._control.are_rounds_over:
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

        if owed is not None:
            self._advance_exchange(owed, data)
        self._dispatcher.wake_if_due()

    def add_stray(self, stream: Stream, reason: str) -> None:
        """Record a protocol violation in the open round, if there is one."""
        opened = self._dispatcher.opened
        if opened is not None:
            opened.replies.stray.append((stream.devices[0], reason))
            self._announce_faults(opened)

    def count_traffic(self, byte_count: ByteCount | None = None) -> None:
        """Count the participants' TCP and link bytes since the last call."""
        participating = self._streams.participating(self._dispatcher.opened)
        self._traffic.count(participating, byte_count)

    def close(self) -> None:
        """Stop accepting replies, and charge traffic to no round until the next one opens."""
        self._traffic.end_round()
        self._dispatcher.close()

    def _receive_after_rounds(self, stream: Stream, data: bytes) -> None:
        """Only count a message, unless it says that the process is evaluating the final model."""
        if data == WORKING and self._final.is_due(stream):
            self._dispatcher.handle(events.Active(stream.devices))
            return
        is_interrupted = self._control.is_stopped and self._dispatcher.owed_by(stream.devices)
        purpose = Purpose.RECOVERY if is_interrupted else Purpose.UNREQUESTED
        self._traffic.note(stream.peer, Direction.UP, purpose, len(data))

    def _receive_status(self, stream: Stream, owed: ExchangeTraffic, data: bytes) -> bool:
        """Handle a status message that precedes a reply; return False for any other message.

        Status messages do not count as message bytes, because they depend on timing.
        """
        if data == WORKING:
            self._dispatcher.working(owed)
        elif is_utilization(data) and not owed.has_utilization:
            owed.has_utilization = True
            self._scripts.notes.add_utilization(stream.devices, parse_utilization(data))
        elif is_diagnostics(data) and not owed.has_diagnostics:
            owed.has_diagnostics = True
            self._scripts.notes.add_diagnostics(stream.devices, parse_diagnostics(data))
        elif starts_with_event(data, "declined"):
            self._call_limit.count(stream.token, "Declined")
            self._decline(owed, parse_declined(data))
        else:
            return False
        return True

    def _decline(self, owed: ExchangeTraffic, failure: Failure) -> None:
        """Stop waiting for a process that has no update. It still owes an empty reply."""
        opened = self._dispatcher.opened
        if opened is None or not self._belongs_to_open_round(owed):
            return
        # Otherwise an attacker could use up the rounds of any run with a quorum.
        if not isinstance(opened.replies.method.local, ScriptUpdate):
            raise protocol_error("only a training script may decline", Status.FAILED_PRECONDITION)
        self._dispatcher.handle(events.Declined(owed.exchange.devices))
        self._scripts.add_failure(owed.exchange.devices, failure, is_final=False)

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

    def _advance_exchange(self, owed: ExchangeTraffic, data: bytes) -> None:
        """Count a message of a reply, and end the exchange if it is the last one."""
        owed.up_bytes += len(data)
        if not ends_reply(data):
            return
        self._dispatcher.replied(owed.exchange.process, has_parts=not is_empty_reply(data))
        is_late = not self._belongs_to_open_round(owed)
        if is_late:
            self._observe(
                LateReplyArrived(owed.exchange, down_bytes=owed.down_bytes, up_bytes=owed.up_bytes)
            )

    def _belongs_to_open_round(self, owed: ExchangeTraffic) -> bool:
        """Return True if an exchange belongs to the open round."""
        opened = self._dispatcher.opened
        return opened is not None and owed.exchange.round == opened.plan.round

    def _announce_faults(self, opened: OpenRound) -> None:
        """Emit an event for each rejected or stray reply since the last call."""
        cohort = opened.cohort
        round = opened.plan.round
        if len(cohort.rejected) > self._announced_rejections:
            new_rejections = islice(cohort.rejected.items(), self._announced_rejections, None)
            for device, reason in new_rejections:
                if device not in cohort.excluded:
                    self._observe(ReplyRejected(round=round, device=device, reason=reason))
            self._announced_rejections = len(cohort.rejected)

        strays = opened.replies.stray
        for device, reason in strays[self._announced_strays :]:
            self._observe(StrayReply(round=round, device=device, reason=reason))
        self._announced_strays = len(strays)
