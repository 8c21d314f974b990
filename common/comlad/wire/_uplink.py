"""Replies: encode them on a device; bound their size, receive and count them on the server.

`Inbox` passes each device's update on to `Replies`. It answers a message that is not accepted with
a Rejection; no message can raise an exception there.
"""

import logging
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cache, lru_cache, partial
from itertools import count, product

from google.protobuf.message import DecodeError

from comlad.compression import Buffer, Payload
from comlad.errors import MessageError, Status, describe_exception
from comlad.method import Method
from comlad.rounds import Assignment, Replies
from comlad.runs import ByteCount, Direction, MessagePart, alike_streams
from comlad.v1 import training_pb2 as pb
from comlad.wire._chunks import Chunk, StrayError, Uploads, not_open, view_chunk
from comlad.wire._control import encode_rejection, parse_request, report_bound
from comlad.wire._pieces import (
    MAX_MESSAGE_BYTES,
    as_field,
    field_head,
    split_field,
    split_message,
    starts_with_event,
    total_size,
)

logger = logging.getLogger(__name__)

# A stream is identified by the ids of its devices, and a device's position there is its slot.
_Stream = tuple[int, ...]
# Payloads by device id, with None for a device that does not reply.
_Payloads = Sequence[Payload | None]
# A Reply, and the slot, values, indices, steps and buffers of each part.
_Parsed = tuple[pb.Reply, list[tuple[int, Buffer, bytes, int, bytes]]]

# From this many bytes per device, locating the values is faster than copying them.
_LONG_BYTES = 2**17
# An upper bound on the tags, lengths, round, plan and slot around a payload.
_FRAMING = 64
# The size of a Reply with only a round and a plan.
_EMPTY_REPLY_BYTES = 13
# gRPC always accepts this size, so that `Inbox` can explain why a slightly oversized message fails.
_MIN_TRANSPORT_BOUND = 2**16


class Inbox:
    """Receives the messages of one round, and counts their bytes and those of the Rejections."""

    def __init__(self, replies: Replies, byte_count: ByteCount) -> None:
        self.replies = replies
        self._byte_count = byte_count
        self._rejections: Counter[_Stream] = Counter()
        self._bound = cache(partial(plan_bound, replies))  # every chunk of a stream needs it
        self.uploads = Uploads()

    def receive(self, stream: _Stream, data: bytes) -> list[bytes]:
        """Receive a message from a stream, and return the serialized Rejections to send back."""
        sizes: list[MessagePart] = []
        try:
            if (parsed := self._parse(stream, data)) is None:
                return []
            reply, parts = parsed
            own = [part for part in parts if part[0] < len(stream)]  # any other slot is stray
            for slot, values, indices, steps, buffers in own:
                sizes.append(part_size(slot, len(values), len(indices), steps, len(buffers)))
            self._check_plan(stream, reply)
        except Exception as error:
            return [self._reject(stream, None, error)]
        finally:
            self._byte_count.add_message(Direction.UP, [stream], len(data), parts=sizes)
        del reply, parsed  # free the parsed copy of a large update
        replies = [(stream[slot], values, indices) for slot, values, indices, *_ in own]
        failed = self.replies.accept_all(replies, [p[3] for p in own], [p[4] for p in own])
        rejections = [self._reject(stream, own[i][0], error) for i, error in failed.items()]
        for slot, *_ in parts:
            if slot >= len(stream):
                reason = f"there is no slot {slot}: the stream has {len(stream)} devices"
                stray = StrayError(reason, Status.NOT_FOUND, key="slot")
                rejections.append(self._reject(stream, slot, stray))
        return rejections

    def _parse(self, stream: _Stream, data: Buffer, is_joined: bool = False) -> _Parsed | None:
        """The reply in a message, or the one that a chunk completes; None if more chunks follow."""
        bound = self._bound(stream)
        if _LONG_BYTES <= len(data) <= bound:
            if not is_joined and (chunk := view_chunk(data, pb.TrainRequest.CHUNK_FIELD_NUMBER)):
                return self._join(stream, chunk, bound)
            # A view keeps its whole message in memory, so allow only one per stream and round.
            is_first = not self.replies.cohort.any_replied(stream)
            may_view = is_first and len(data) >= _LONG_BYTES * len(stream)
            if may_view and (viewed := view_reply(data, len(stream))) is not None:
                return _with_parts(*viewed)
        request = parse_request(data, bound)
        if request.HasField("chunk") and not is_joined:
            return self._join(stream, request.chunk, bound)
        if not request.HasField("reply"):
            raise MessageError("expected a Reply after Ready", key="event", code="unexpected")
        if (count := len(request.reply.parts)) > _max_rejections(stream):
            # Parsing this used a lot of memory, so do not let the stream repeat it in this round.
            self._rejections[stream] += _max_rejections(stream)
            reason = f"the Reply has {count} parts, but must have at most {len(stream)}"
            raise MessageError(reason, Status.RESOURCE_EXHAUSTED, key="parts", code="wrong-size")
        return _with_parts(request.reply, [part.values for part in request.reply.parts])

    def _join(self, stream: _Stream, chunk: Chunk, bound: int) -> _Parsed | None:
        plan_id = self.replies.plan_of(*stream).plan_id
        is_first = chunk.plan_id == plan_id and not chunk.offset
        if is_first and self.replies.cohort.all_replied(stream):
            self.uploads.fail(stream)  # before it allocates memory
            raise self.replies.not_expected(stream[0])
        whole = self.uploads.add(stream, chunk, plan_id, bound)
        return None if whole is None else self._parse(stream, whole, is_joined=True)

    def _check_plan(self, stream: _Stream, reply: pb.Reply) -> None:
        plan = self.replies.plan_of(*stream)
        if reply.round != plan.round:
            raise not_open("round", reply.round, plan.round)
        if reply.plan_id != plan.plan_id:
            raise not_open("plan", reply.plan_id, plan.plan_id)
        if not reply.parts:
            raise StrayError("the Reply has no parts", key="parts", code="missing")

    def _reject(self, stream: _Stream, slot: int | None, error: Exception) -> bytes:
        """Reject the reply of one device, or of the whole stream if `slot` is None."""
        if not isinstance(error, MessageError):  # a bug must not lose the other devices' replies
            device = stream[slot or 0]
            logger.error("failed to process the reply of device %d", device, exc_info=error)
            reason = f"internal server error: {describe_exception(error)}"
            error = MessageError(reason, Status.INTERNAL, code="failed")
        if isinstance(error, StrayError):
            self.replies.stray.append((stream[0], str(error)))
            slot = None
        else:
            for device in stream if slot is None else (stream[slot],):
                self.replies.reject(device, error)
        self._rejections[stream] += 1
        rejection = encode_rejection(self.replies.plan.round, slot, error.status, str(error))
        self._byte_count.add_message(Direction.DOWN, [stream], len(rejection))
        return rejection

    def is_flooding(self, stream: _Stream) -> bool:
        """Return True if a stream has sent so much invalid data that it should be disconnected."""
        limit = _max_rejections(stream)
        dropped = self.uploads.dropped_bytes[stream]
        return self._rejections[stream] > limit or dropped > limit * self._bound(stream)

    def receive_simulated(self, streams: Sequence[_Stream], payloads: _Payloads) -> None:
        """Receive the replies of simulated processes, without serializing and parsing them."""
        method = self.replies.method
        senders = list[tuple[_Stream, int]]()
        limit = min(each.max_bytes(method.width) for each in method.possible_compressors)
        limit += method.extra_bytes
        sizes = [
            p and (len(p.value_bytes), len(p.index_bytes), p.steps, len(p.buffers))
            for p in payloads
        ]
        # The size of a message also depends on the number of its round.
        rounds = map(self.replies.cohort.round_of, range(len(sizes)))
        keys = [*zip(sizes, rounds, strict=True)] if self.replies.cohort.earlier_rounds else sizes
        for alike in alike_streams(streams, keys):
            own = [sizes[device] for device in alike[0]]
            parts = [part_size(slot, *size) for slot, size in enumerate(own) if size]
            if any(part.payload_bytes > limit for part in parts):  # the message may be too large
                for stream in alike:
                    for message in self._messages(stream, payloads):
                        self.receive(stream, b"".join(message))
                continue
            *chunks, last = map(total_size, self._messages(alike[0], payloads))
            for chunk in chunks:
                self._byte_count.add_message(Direction.UP, alike, chunk)
            self._byte_count.add_message(Direction.UP, alike, last, parts=parts)
            senders += product(alike, [part.slot for part in parts])
        sent = {i: p for stream, slot in senders if (p := payloads[i := stream[slot]])}
        replies = [(device, p.value_bytes, p.index_bytes) for device, p in sent.items()]
        steps = [p.steps for p in sent.values()]
        buffers = [p.buffers for p in sent.values()]
        for position, error in self.replies.accept_all(replies, steps, buffers).items():
            self._reject(*senders[position], error)

    def _messages(self, stream: _Stream, payloads: _Payloads) -> Iterator[list[Buffer]]:
        """The pieces of each message that a simulated process would send."""
        plan = self.replies.plan_of(*stream)
        pieces = encode_reply(plan, enumerate([payloads[device] for device in stream]))
        return split_message(pb.TrainRequest, plan.plan_id, pieces)


def _with_parts(reply: pb.Reply, values: Sequence[Buffer]) -> _Parsed:
    pairs = zip(reply.parts, values, strict=True)
    return reply, [(part.slot, own, part.indices, part.steps, part.buffers) for part, own in pairs]


def _max_rejections(stream: _Stream) -> int:
    return 4 * len(stream) + 4  # per round


def reply_messages(
    assignment: Assignment, payloads: Iterable[Payload | None], offset: int = 0
) -> Iterator[bytes]:
    """Yield a reply as one message, or as chunks if it exceeds 64 KiB.

    `payloads` has an entry for each participating device: None if it does not reply. An
    interrupted reply continues with the chunks from byte `offset` on.
    """
    slots = count() if assignment.slots is None else assignment.slots
    pieces = encode_reply(assignment, zip(slots, payloads, strict=False))
    return map(b"".join, split_message(pb.TrainRequest, assignment.plan_id, pieces, offset))


def reply_size(plan: Assignment, payloads: Iterable[Payload | None]) -> int:
    """The size in bytes of a Reply with a payload for each slot, without the framing of chunks."""
    return total_size(encode_reply(plan, enumerate(payloads)))


def encode_reply(plan: Assignment, payloads: Iterable[tuple[int, Payload | None]]) -> list[Buffer]:
    """The TrainRequest with the payloads of these slots, in pieces.

    The bytes equal protobuf's output, but the vectors are not copied.
    """
    pieces: list[Buffer] = [pb.Reply(round=plan.round, plan_id=plan.plan_id).SerializeToString()]
    for slot, payload in payloads:
        if payload is None:
            continue
        values = payload.value_bytes
        indices = payload.index_bytes
        part: list[Buffer] = [_slot_field(slot)]
        if values:
            part += field_head(pb.DevicePart.VALUES_FIELD_NUMBER, len(values)), values
        if indices:
            part += field_head(pb.DevicePart.INDICES_FIELD_NUMBER, len(indices)), indices
        if payload.steps or payload.buffers:
            rest = pb.DevicePart(steps=payload.steps, buffers=payload.buffers)
            part.append(rest.SerializeToString())
        pieces += as_field(pb.Reply.PARTS_FIELD_NUMBER, part)
    return as_field(pb.TrainRequest.REPLY_FIELD_NUMBER, pieces)


def ends_reply(data: bytes) -> bool:
    """Return False if a serialized TrainRequest is a chunk that further chunks follow."""
    if starts_with_event(data, "chunk"):
        with suppress(DecodeError):
            view = view_chunk(data, pb.TrainRequest.CHUNK_FIELD_NUMBER)
            return (view or pb.TrainRequest.FromString(data).chunk).last
    return True


def is_empty_reply(data: bytes) -> bool:
    """Return True if a serialized TrainRequest is a Reply without parts."""
    if len(data) <= _EMPTY_REPLY_BYTES:
        with suppress(DecodeError):
            request = pb.TrainRequest.FromString(data)
            return request.HasField("reply") and not request.reply.parts
    return False


@cache
def _slot_field(slot: int) -> bytes:
    return pb.DevicePart(slot=slot).SerializeToString()


def view_reply(data: Buffer, devices: int) -> tuple[pb.Reply, list[Buffer]] | None:
    """Parse a Reply without its values, and return those as views; protobuf would copy them twice.

    Returns None unless the message is a plain Reply with at most `devices` parts.
    """
    values: list[Buffer] = []
    try:
        _, (body,) = split_field(memoryview(data), pb.TrainRequest.REPLY_FIELD_NUMBER, 1)
        head, parts = split_field(body, pb.Reply.PARTS_FIELD_NUMBER, devices + 2)
        reply = pb.Reply.FromString(head)
        for part in parts:
            rest, (own,) = split_field(part, pb.DevicePart.VALUES_FIELD_NUMBER, 5)
            reply.parts.add().MergeFromString(rest)
            values.append(own)
    except (ValueError, DecodeError):
        return None
    return reply, values


@lru_cache(maxsize=2**10)  # most replies of a run have the same few sizes
def part_size(slot: int, values: int, indices: int, steps: int, buffers: int) -> MessagePart:
    """The size of a device's part of a reply, from the sizes of its fields in bytes."""
    # Each field has a one-byte tag and a varint, which is either its value or its length.
    heads = sum([len(field_head(1, n)) for n in (slot, values, indices, steps, buffers) if n])
    payload = values + indices + buffers
    return MessagePart(slot, payload, heads + payload)


def plan_bound(replies: Replies, devices: Sequence[int]) -> int:
    """The maximum size in bytes of these devices' reply in this round."""
    width = replies.method.width
    compressors = replies.compressors
    more = _FRAMING + replies.method.extra_bytes
    return sum([compressors[device].max_bytes(width) + more for device in devices]) + _FRAMING


def reply_bound(method: Method, devices: int) -> int:
    """The maximum size in bytes of a reply from a process with this many devices, in any round."""
    return devices * (method.max_payload_bytes + _FRAMING) + _FRAMING


def transport_bound(method: Method, columns: int = 0, *, has_reports: bool = False) -> int:
    """The largest message in bytes that gRPC should accept from a device process.

    A message occupies memory before it can be validated, so the limit is the size of the largest
    possible message for all devices: their reply, their Ready with the statistics of this many
    `columns`, or their Report if the run `has_reports`. A Join is always smaller, and so is the
    Report of a training script, whose process has only one device.
    """
    ready = method.device_count * (16 * columns + _FRAMING) + _MIN_TRANSPORT_BOUND if columns else 0
    report = report_bound(method.device_count) if has_reports else 0
    largest = max(reply_bound(method, method.device_count), ready, report)
    return min(max(largest, _MIN_TRANSPORT_BOUND), MAX_MESSAGE_BYTES)
