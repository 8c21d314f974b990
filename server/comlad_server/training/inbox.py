"""Receive the devices' replies: bound their size, decode them, and count their bytes.

`Inbox` passes each device's update on to `Replies`. If a message is invalid, `Inbox` answers with a
Rejection rather than raising an exception, so that one device cannot disturb the others.
"""

import logging
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import islice, product
from typing import NamedTuple

from google.protobuf.message import DecodeError

from comlad.algorithms.compression import (
    SAMPLES_BYTES,
    Attachments,
    Buffer,
    Payload,
    PayloadSize,
    expected_size,
)
from comlad.errors import MessageError, Status, describe_exception
from comlad.rounds.plan import Assignment
from comlad.v1 import training_pb2 as pb
from comlad.wire.chunks import (
    Chunk,
    StrayError,
    Uploads,
    counted_size,
    split_message,
    stray_reply_error,
    view_chunk,
)
from comlad.wire.control import encode_rejection
from comlad.wire.pieces import (
    MAX_MESSAGE_BYTES,
    field_size,
    parse_request,
    starts_with_event,
    total_size,
    varint,
)
from comlad.wire.replies import encode_reply
from comlad.wire.views import MIN_VIEWED_BYTES, NO_VIEWS, Views, parse_with_views
from comlad_server.coordinator import Process
from comlad_server.ledger.accounts import Direction, Purpose
from comlad_server.ledger.byte_count import (
    ByteCount,
    MessageCounter,
    MessagePart,
    group_by_message_size,
)
from comlad_server.training.replies import Replies
from comlad_server.training.stages.method import Method

logger = logging.getLogger(__name__)

# Payloads by device id, with None for a device that does not reply.
_Payloads = Sequence[Payload | None]

# An upper bound on the tags, lengths, round, plan and slot around a payload.
_FRAMING_BYTES = 64
_REPLY_FIELDS = 3  # a Reply, its round and its plan
_PART_FIELDS = 1 + len(pb.DevicePart.DESCRIPTOR.fields)  # a DevicePart and its fields
# The size of a Reply with only a round and a plan.
_EMPTY_REPLY_BYTES = 13
# The gRPC limit is never below this size. A message that is only slightly too large then reaches
# `Inbox`, which can tell the device what is wrong.
_MIN_TRANSPORT_BOUND = 2**16


class _ReplyPart(NamedTuple):
    """The fields of a DevicePart. `values` may be a view of the received message."""

    slot: int
    values: Buffer
    indices: bytes
    attached: Attachments

    @property
    def size(self) -> MessagePart:
        return part_size(self.slot, _Sizes.of(self.values, self.indices, self.attached))


class _Sizes(NamedTuple):
    """The numbers that determine the size of a DevicePart: its steps, and its fields' bytes."""

    values: int
    indices: int
    steps: int = 0
    buffers: int = 0
    samples: int = 0
    buffer_indices: int = 0

    @classmethod
    def of(cls, values: Buffer, indices: bytes, attached: Attachments) -> _Sizes:
        return cls(
            values=len(values),
            indices=len(indices),
            steps=attached.steps,
            buffers=len(attached.buffers),
            samples=SAMPLES_BYTES if attached.samples else 0,
            buffer_indices=len(attached.buffer_indices),
        )


class _Receipt(NamedTuple):
    """The outcome of one message."""

    parts: Sequence[MessagePart]  # the sizes of the updates in the reply that it completes
    rejected: Sequence[MessagePart]  # the parts that the server has refused
    rejections: list[bytes]  # the serialized answers


_Parsed = tuple[pb.Reply, list[_ReplyPart]]


class Inbox:
    """Receives the messages of one round, and counts their bytes and those of the Rejections."""

    def __init__(self, replies: Replies, byte_count: ByteCount) -> None:
        self.replies = replies
        self._byte_count = byte_count
        self._rejections: Counter[Process] = Counter()
        self._bounds: dict[Process, int] = {}  # every chunk of a stream needs its bound
        self.uploads = Uploads()
        self._incomplete_bytes: Counter[Process] = Counter()  # counted for the chunks in `uploads`
        self._first_senders = _uncompressed_first_senders(replies)
        self._taken_rejections = 0
        self._taken_strays = 0

    def receive(
        self, stream: Process, data: bytes, counter: MessageCounter | None = None
    ) -> list[bytes]:
        """Receive a message from a stream, and return the serialized Rejections to send back.

        The bytes go to the round's byte count. If a `counter` is given, it must add them there.
        """
        counter = counter or self._byte_count
        buffered_before = self.uploads.received(stream)
        receipt = self._read(stream, data)

        size = counted_size(data)
        purpose = self._purpose(stream)
        counter.add_message(Direction.UP, [stream], size, parts=receipt.parts, purpose=purpose)
        buffered_after = self.uploads.received(stream)
        if buffered_after > buffered_before:  # more chunks follow
            self._incomplete_bytes[stream] += size
            return []

        if buffered_after == 0:
            size += self._incomplete_bytes.pop(stream, 0)
        self._count_rejected(counter, stream, size, receipt)
        return receipt.rejections

    def abandon(self, stream: Process) -> None:
        """Count a stream's incomplete reply as recovery, because it will not be continued."""
        if size := self._incomplete_bytes.pop(stream, 0):
            purpose = self._purpose(stream)
            self._byte_count.move_upload(stream, size, (), old=purpose, new=Purpose.RECOVERY)

    def take_rejected(self) -> list[tuple[int, str]]:
        """The devices rejected since the last call, with reasons. Excluded devices are omitted."""
        cohort = self.replies.cohort
        if len(cohort.rejected) <= self._taken_rejections:
            return []
        new = islice(cohort.rejected.items(), self._taken_rejections, None)
        self._taken_rejections = len(cohort.rejected)
        return [(device, reason) for device, reason in new if device not in cohort.excluded]

    def take_strays(self) -> list[tuple[int, str]]:
        """The sender and the fault of each stray message since the last call."""
        new = self.replies.stray[self._taken_strays :]
        self._taken_strays = len(self.replies.stray)
        return new

    def _read(self, stream: Process, data: bytes) -> _Receipt:
        sizes: list[MessagePart] = []
        try:
            parsed = self._parse(stream, data)
            if parsed is None:
                return _Receipt(parts=[], rejected=[], rejections=[])
            reply, parts = parsed
            known_parts = [part for part in parts if part.slot < len(stream)]
            sizes = [part.size for part in known_parts]
            self._check_plan(stream, reply)
        except Exception as error:
            rejection = self._reject(stream, slot=None, error=error)
            return _Receipt(parts=sizes, rejected=sizes, rejections=[rejection])
        del reply, parsed  # free the parsed copy of a large update

        errors = self.replies.accept_all(
            [(stream[part.slot], part.values, part.indices) for part in known_parts],
            [part.attached for part in known_parts],
        )
        rejections = [
            self._reject(stream, known_parts[position].slot, error)
            for position, error in errors.items()
        ]

        for part in parts:
            if part.slot >= len(stream):
                reason = f"there is no slot {part.slot}: the stream has {len(stream)} devices"
                stray = StrayError(reason, Status.NOT_FOUND, key="slot")
                rejections.append(self._reject(stream, part.slot, stray))
        return _Receipt(sizes, [sizes[position] for position in errors], rejections)

    def _purpose(self, stream: Process) -> Purpose:
        """The purpose of a stream's reply, unless it is rejected."""
        first_senders = self._first_senders.intersection(stream)
        is_first = any(self.replies.cohort.is_drawn(device) for device in first_senders)
        return Purpose.SETUP if is_first else Purpose.ROUNDS

    def _count_rejected(
        self, counter: MessageCounter, stream: Process, size: int, receipt: _Receipt
    ) -> None:
        """Count Rejections, and the refused part of a message of `size` bytes, as unrequested."""
        unrequested = Purpose.UNREQUESTED
        for rejection in receipt.rejections:
            counter.add_message(Direction.DOWN, [stream], len(rejection), purpose=unrequested)

        has_accepted_part = len(receipt.rejected) < len(receipt.parts)
        if has_accepted_part:
            size = sum(part.bytes for part in receipt.rejected)
        if size:
            purpose = self._purpose(stream)
            counter.move_upload(stream, size, receipt.rejected, old=purpose, new=unrequested)

    def _max_reply_bytes(self, stream: Process) -> int:
        if stream not in self._bounds:
            self._bounds[stream] = plan_bound(self.replies, stream)
        return self._bounds[stream]

    def _parse(self, stream: Process, data: Buffer, is_reassembled: bool = False) -> _Parsed | None:
        """Parse a Reply, or add a chunk and parse the Reply that it completes.

        The result is None if more chunks follow. `is_reassembled` is True if `data` was itself put
        together from chunks, in which case it must not be a chunk again.
        """
        bound = self._max_reply_bytes(stream)
        if len(data) <= bound:
            if not is_reassembled:
                chunk = view_chunk(data, pb.TrainRequest)
                if chunk is not None:
                    return self._add_chunk(stream, chunk, bound)

            has_large_parts = len(data) >= MIN_VIEWED_BYTES * len(stream)
            viewed = view_reply(data, len(stream)) if has_large_parts else None
            if viewed is not None:
                reply, parts = viewed
                # A view keeps its whole message in memory, so allow only one per stream and round.
                if self.replies.cohort.any_replied(stream):
                    parts = [part._replace(values=bytes(part.values)) for part in parts]
                return reply, parts

        request = parse_request(data, bound)
        if request.HasField("chunk") and not is_reassembled:
            return self._add_chunk(stream, request.chunk, bound)
        if not request.HasField("reply"):
            raise MessageError("expected a Reply after Ready", key="event", code="unexpected")

        part_count = len(request.reply.parts)
        if part_count > _max_rejections(stream):
            # Parsing this used a lot of memory, so do not let the stream repeat it in this round.
            self._rejections[stream] += _max_rejections(stream)
            reason = f"the Reply has {part_count} parts, but must have at most {len(stream)}"
            raise MessageError(reason, Status.RESOURCE_EXHAUSTED, key="parts", code="wrong-size")
        return _with_parts(request.reply)

    def _add_chunk(self, stream: Process, chunk: Chunk, bound: int) -> _Parsed | None:
        """Add a chunk to the stream's reply, and parse the reply if it is now complete."""
        plan_id = self.replies.plan.plan_id
        is_first = chunk.plan_id == plan_id and chunk.offset == 0
        if is_first and self.replies.cohort.all_replied(stream):
            self.uploads.fail(stream)  # refuse a second reply before memory is reserved for it
            raise self.replies.unexpected_reply_error(stream[0])

        whole = self.uploads.add(stream, chunk, plan_id=plan_id, max_bytes=bound)
        if whole is None:
            return None
        return self._parse(stream, whole, is_reassembled=True)

    def _check_plan(self, stream: Process, reply: pb.Reply) -> None:
        plan = self.replies.plan
        if reply.round != plan.round:
            raise stray_reply_error("round", reply.round, plan.round)
        if reply.plan_id != plan.plan_id:
            raise stray_reply_error("plan", reply.plan_id, plan.plan_id)
        # A device can know a plan's id in advance, from the seed or from before a server's restart.
        exchange = self.replies.coordinator.owed.get(stream)
        if exchange is not None and exchange.round != plan.round:
            reason = f"round {plan.round} is sent only after the reply to round {exchange.round}"
            raise StrayError(reason, Status.FAILED_PRECONDITION, key="round", code="unexpected")
        if not reply.parts:
            raise StrayError("the Reply has no parts", key="parts", code="missing")

    def _reject(self, stream: Process, slot: int | None, error: Exception) -> bytes:
        """Reject the reply of one device, or of the whole stream if `slot` is None."""
        if not isinstance(error, MessageError):  # a bug must not lose the other devices' replies
            device = stream[slot or 0]
            logger.error("failed to process the reply of device %d", device, exc_info=error)
            reason = f"internal server error: {describe_exception(error)}"
            error = MessageError(reason, Status.INTERNAL, code="failed")

        if isinstance(error, StrayError):
            slot = None
        reason = str(error)
        if not self._owes_ignored_reply(stream):
            self._record_fault(stream, slot, error)
        elif isinstance(error, StrayError):  # its advice on longer waits would not help
            reason = "no round was waiting for this reply"

        self._rejections[stream] += 1
        return encode_rejection(
            round=self.replies.plan.round, slot=slot, status=error.status, reason=reason
        )

    def _owes_ignored_reply(self, stream: Process) -> bool:
        """Return True if no round waits for the stream's reply, so that it cannot be late."""
        exchange = self.replies.coordinator.owed.get(stream)
        if exchange is None:
            return False
        if exchange.is_catching_up and exchange.round != self.replies.plan.round:
            return True  # the process had only a part of that round
        return all(map(self.replies.is_sanctioned, exchange.devices))

    def _record_fault(self, stream: Process, slot: int | None, error: MessageError) -> None:
        if isinstance(error, StrayError):
            self.replies.stray.append((stream[0], str(error)))
            return
        devices = stream if slot is None else (stream[slot],)
        for device in devices:
            self.replies.reject(device, error)

    def is_flooding(self, stream: Process) -> bool:
        """Return True if a stream has sent so much invalid data that it should be disconnected."""
        limit = _max_rejections(stream)
        dropped = self.uploads.dropped_bytes[stream]
        return self._rejections[stream] > limit or dropped > limit * self._max_reply_bytes(stream)

    def receive_simulated(self, streams: Sequence[Process], payloads: _Payloads) -> None:
        """Receive the replies of simulated processes, without serializing and parsing them.

        `payloads` is indexed by device id, and has None for a device that does not reply.
        """
        method = self.replies.method
        # A payload up to this size is within the bound of whichever compressor its device uses.
        safe_bytes = method.extra_bytes + min(
            compressor.max_bytes(method.width) for compressor in method.possible_compressors
        )

        sizes = [_payload_sizes(payload) for payload in payloads]

        # Streams whose messages have equal sizes need to be encoded only once.
        senders: list[tuple[Process, int]] = []
        for alike in group_by_message_size(streams, sizes):
            parts = _message_parts([sizes[device] for device in alike[0]])
            if any(part.payload_bytes > safe_bytes for part in parts):
                self._receive_serialized(alike, payloads)  # the message may be too large
            else:
                self._count_simulated(alike, payloads, parts)
                senders.extend(product(alike, [part.slot for part in parts]))
        self._accept_simulated(senders, payloads)

    def _receive_serialized(self, streams: Sequence[Process], payloads: _Payloads) -> None:
        plan_id = self.replies.plan.plan_id
        for stream in streams:
            for pieces in split_message(pb.TrainRequest, plan_id, self._encode(stream, payloads)):
                self.receive(stream, b"".join(pieces))

    def _count_simulated(
        self, alike: Sequence[Process], payloads: _Payloads, parts: Sequence[MessagePart]
    ) -> None:
        """Count the replies of streams whose messages have equal sizes."""
        size = total_size(self._encode(alike[0], payloads))
        if not (self._first_senders and parts):
            self._byte_count.add_message(Direction.UP, alike, size, parts=parts)
            return
        for stream in alike:
            purpose = self._purpose(stream)
            self._byte_count.add_message(Direction.UP, [stream], size, parts=parts, purpose=purpose)

    def _accept_simulated(
        self, senders: Sequence[tuple[Process, int]], payloads: _Payloads
    ) -> None:
        """Accept or reject the payload of each (stream, slot) in `senders`."""
        replies = []
        attachments = []
        for stream, slot in senders:
            device = stream[slot]
            payload = payloads[device]
            assert payload is not None
            replies.append((device, payload.value_bytes, payload.index_bytes))
            attachments.append(payload.attachments)

        errors = self.replies.accept_all(replies, attachments)
        rejections: dict[Process, dict[int, bytes]] = defaultdict(dict)  # by stream and slot
        for position, error in errors.items():
            stream, slot = senders[position]
            rejections[stream][slot] = self._reject(stream, slot, error)

        for stream, by_slot in rejections.items():
            parts = _message_parts([_payload_sizes(payloads[device]) for device in stream])
            rejected = [part for part in parts if part.slot in by_slot]
            receipt = _Receipt(parts, rejected, rejections=list(by_slot.values()))
            size = total_size(self._encode(stream, payloads))
            self._count_rejected(self._byte_count, stream, size, receipt)

    def _encode(self, stream: Process, payloads: _Payloads) -> list[Buffer]:
        """The pieces of the reply that a simulated process would send."""
        plan = self.replies.plan
        return encode_reply(plan, enumerate([payloads[device] for device in stream]))


def _with_parts(reply: pb.Reply, views: Views = NO_VIEWS) -> _Parsed:
    """Pair a Reply with its parts. Only their values remain views."""
    parts = []
    for part in reply.parts:
        attached = Attachments(
            steps=part.steps,
            buffers=bytes(views.of(part.buffers)),
            samples=part.samples,
            buffer_indices=bytes(views.of(part.buffer_indices)),
        )
        indices = bytes(views.of(part.indices))
        parts.append(_ReplyPart(part.slot, views.of(part.values), indices, attached))
    return reply, parts


def _payload_sizes(payload: Payload | None) -> _Sizes | None:
    if payload is None:
        return None
    return _Sizes.of(payload.value_bytes, payload.index_bytes, payload.attachments)


def _message_parts(slot_sizes: Sequence[_Sizes | None]) -> list[MessagePart]:
    return [part_size(slot, sizes) for slot, sizes in enumerate(slot_sizes) if sizes]


def _uncompressed_first_senders(replies: Replies) -> set[int]:
    """The devices whose estimators start with an uncompressed update, a one-time cost."""
    first, later = replies.method.compressors(replies.plan.full_round, is_first=[True, False])
    if first == later:
        return set()
    return {device for device, is_first in enumerate(replies.plan.starts_fresh()) if is_first}


def _max_rejections(stream: Process) -> int:
    """The number of Rejections per round above which a stream counts as flooding."""
    return 4 * len(stream) + 4


def reply_size(plan: Assignment, payloads: Iterable[Payload | None]) -> int:
    """The size in bytes of a Reply with a payload for each slot, without the framing of chunks."""
    return total_size(encode_reply(plan, enumerate(payloads)))


def expected_reply_size(
    method: Method,
    round: int,
    buffers: PayloadSize,
    *,
    full_round: bool = False,
    is_first: bool = False,
) -> int:
    """Predict `reply_size` for one device, given its buffers' bytes."""
    (compressor,) = method.compressors(full_round, is_first=[is_first])
    payload = expected_size(compressor, method.width)
    sizes = _Sizes(
        values=payload.values,
        indices=payload.indices,
        buffers=buffers.values,
        buffer_indices=buffers.indices,
        samples=method.claim_bytes,
    )
    head = pb.Reply(round=round, plan_id=1).ByteSize()
    part = field_size(pb.Reply.PARTS_FIELD_NUMBER, part_size(0, sizes).bytes)
    return field_size(pb.TrainRequest.REPLY_FIELD_NUMBER, head + part)


def ends_reply(data: bytes) -> bool:
    """Return False if a serialized TrainRequest is a chunk that further chunks follow."""
    if starts_with_event(data, "chunk"):
        with suppress(DecodeError):
            view = view_chunk(data, pb.TrainRequest)
            if view is not None:
                return view.last
            return pb.TrainRequest.FromString(data).chunk.last
    return True


def is_empty_reply(data: bytes) -> bool:
    """Return True if a serialized TrainRequest is a Reply without parts."""
    if len(data) <= _EMPTY_REPLY_BYTES:
        with suppress(DecodeError):
            request = pb.TrainRequest.FromString(data)
            return request.HasField("reply") and not request.reply.parts
    return False


def view_reply(data: Buffer, devices: int) -> _Parsed | None:
    """Parse a Reply of any size, and return its values as views of `data`.

    Returns None unless the message is a valid Reply with at most `devices` parts.
    """
    viewed = parse_with_views(pb.TrainRequest, data, _REPLY_FIELDS + _PART_FIELDS * devices)
    if viewed is None:
        return None
    request, views = viewed
    if not request.HasField("reply") or len(request.reply.parts) > devices:
        return None
    return _with_parts(request.reply, views)


@lru_cache(maxsize=2**10)  # most replies of a run have the same few sizes
def part_size(slot: int, sizes: _Sizes) -> MessagePart:
    """The size of a device's part of a reply."""
    # Each of these fields has a one-byte tag and a varint, which is either its value or its length.
    # Protobuf omits the fields for which that number is 0.
    varints = (slot, sizes.values, sizes.indices, sizes.steps, sizes.buffers, sizes.buffer_indices)
    heads = sum(1 + len(varint(number)) for number in varints if number)
    if sizes.samples:
        heads += pb.DevicePart(samples=1).ByteSize() - SAMPLES_BYTES
    attached = sizes.buffers + sizes.buffer_indices + sizes.samples
    payload = sizes.values + sizes.indices + attached
    return MessagePart(slot, payload, heads + payload, attached)


def plan_bound(replies: Replies, devices: Sequence[int]) -> int:
    """The maximum size in bytes of these devices' reply in this round."""
    width = replies.method.width
    compressors = replies.compressors
    overhead = _FRAMING_BYTES + replies.method.extra_bytes
    part_bounds = [compressors[device].max_bytes(width) + overhead for device in devices]
    return sum(part_bounds) + _FRAMING_BYTES


def reply_bound(method: Method, devices: int) -> int:
    """The maximum size in bytes of a reply from a process with this many devices, in any round."""
    return devices * (method.max_payload_bytes + _FRAMING_BYTES) + _FRAMING_BYTES


def transport_bound(method: Method) -> int:
    """The largest message in bytes that gRPC should accept from a device process.

    A message occupies memory before it can be validated, so the limit should be tight. It is the
    size of the largest reply that a process with all devices could send. A Join and a Ready are
    always smaller, and so is the Report of a training script, whose process has only one device.
    """
    bound = max(_MIN_TRANSPORT_BOUND, reply_bound(method, method.device_count))
    return min(bound, MAX_MESSAGE_BYTES)
