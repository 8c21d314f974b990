"""Encode replies, locate the values in large replies without copying, and bound their size."""

from collections.abc import Iterable, Iterator, Sequence
from functools import cache, lru_cache
from itertools import count

from google.protobuf.message import DecodeError

from comlad.compression import Buffer, Payload
from comlad.engine import Assignment, Replies
from comlad.method import Method
from comlad.runs import MessagePart
from comlad.v1 import training_pb2 as pb
from comlad.wire._chunks import view_chunk
from comlad.wire._pieces import (
    MAX_MESSAGE_BYTES,
    as_field,
    field_head,
    split_field,
    split_message,
    starts_with_field,
    total_size,
)

# An upper bound on the tags, lengths, round, plan and slot around a payload.
_FRAMING = 64
# The size of a Reply with only a round and a plan.
_EMPTY_REPLY_BYTES = 13
# gRPC always accepts this size, so that `Inbox` can explain why a slightly oversized message fails.
_MIN_TRANSPORT_BOUND = 2**16


def reply_messages(
    assignment: Assignment, payloads: Iterable[Payload | None], offset: int = 0
) -> Iterator[bytes]:
    """Yield a reply as one message, or as chunks if it exceeds 64 KiB.

    `payloads` has an entry for each participating device: None if it does not reply. An
    interrupted reply continues with the chunks from byte `offset` on.

    Raises:
        ValueError: The offset is not within the reply.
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
        values, indices = payload.value_bytes, payload.index_bytes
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
    field = pb.TrainRequest.CHUNK_FIELD_NUMBER
    if not starts_with_field(data, field):
        return True
    try:
        return (view_chunk(data, field) or pb.TrainRequest.FromString(data).chunk).last
    except DecodeError:
        return True


def is_empty_reply(data: bytes) -> bool:
    """Return True if a serialized TrainRequest is a Reply without parts."""
    if len(data) > _EMPTY_REPLY_BYTES:
        return False
    try:
        request = pb.TrainRequest.FromString(data)
    except DecodeError:
        return False
    return request.HasField("reply") and not request.reply.parts


@cache
def _slot_field(slot: int) -> bytes:
    return pb.DevicePart(slot=slot).SerializeToString()


def view_reply(data: Buffer, devices: int) -> tuple[pb.Reply, list[Buffer]] | None:
    """Parse a Reply without its values, and return those as views; protobuf would copy them twice.

    Returns None unless the message is a plain Reply with at most `devices` parts.
    """
    if not starts_with_field(data, pb.TrainRequest.REPLY_FIELD_NUMBER):
        return None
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
def part_size(
    slot: int, values: int, indices: int, steps: int = 0, buffers: int = 0
) -> MessagePart:
    """The size of a device's part of a reply, from the sizes of its fields in bytes."""
    # Each field has a one-byte tag and a varint, which is either its value or its length.
    heads = sum([len(field_head(1, n)) for n in (slot, values, indices, steps, buffers) if n])
    payload = values + indices + buffers
    return MessagePart(slot, payload, heads + payload)


def plan_bound(replies: Replies, devices: Sequence[int]) -> int:
    """The maximum size in bytes of these devices' reply in this round."""
    width, compressors = replies.method.width, replies.compressors
    more = _FRAMING + replies.method.extra_bytes
    return sum([compressors[device].max_bytes(width) + more for device in devices]) + _FRAMING


def reply_bound(method: Method, devices: int) -> int:
    """The maximum size in bytes of a reply from a process with this many devices, in any round."""
    return devices * (method.max_payload_bytes + _FRAMING) + _FRAMING


def transport_bound(method: Method) -> int:
    """The largest message in bytes that gRPC should accept from a device process.

    A message occupies memory before it can be validated, so the limit is the size of the largest
    possible reply for all devices. A Join is always smaller.
    """
    largest = reply_bound(method, method.device_count)
    return min(max(largest, _MIN_TRANSPORT_BOUND), MAX_MESSAGE_BYTES)
