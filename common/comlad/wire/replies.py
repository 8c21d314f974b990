"""Encode the Reply message, which carries the payloads of a device process."""

from collections.abc import Iterable, Iterator
from functools import cache
from itertools import count

from comlad.algorithms.compression import NO_ATTACHMENTS, Attachments, Buffer, Payload
from comlad.rounds.plan import Assignment
from comlad.v1 import training_pb2 as pb
from comlad.wire.chunks import NextSize, small_chunks, split_message
from comlad.wire.pieces import as_field, field_head


def reply_messages(
    assignment: Assignment,
    payloads: Iterable[Payload | None],
    offset: int = 0,
    next_size: NextSize = small_chunks,
) -> Iterator[bytes]:
    """Yield a reply as one message, or as chunks if it exceeds `next_size()`.

    `payloads` has one entry per participating device, which is None if that device does not reply.
    To resume an interrupted reply, pass the number of bytes that the server has as `offset`.
    """
    slots = count() if assignment.slots is None else assignment.slots
    pieces = encode_reply(assignment, zip(slots, payloads, strict=False))
    messages = split_message(pb.TrainRequest, assignment.plan_id, pieces, offset, next_size)
    return (b"".join(message) for message in messages)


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
            part += [field_head(pb.DevicePart.VALUES_FIELD_NUMBER, len(values)), values]
        if indices:
            part += [field_head(pb.DevicePart.INDICES_FIELD_NUMBER, len(indices)), indices]
        if payload.attachments != NO_ATTACHMENTS:
            part += _attachment_fields(payload.attachments)
        pieces += as_field(pb.Reply.PARTS_FIELD_NUMBER, part)
    return as_field(pb.TrainRequest.REPLY_FIELD_NUMBER, pieces)


def _attachment_fields(attached: Attachments) -> list[Buffer]:
    fields: list[Buffer] = [pb.DevicePart(steps=attached.steps).SerializeToString()]
    if attached.buffers:
        fields += as_field(pb.DevicePart.BUFFERS_FIELD_NUMBER, [attached.buffers])
    if attached.buffer_indices:
        fields += as_field(pb.DevicePart.BUFFER_INDICES_FIELD_NUMBER, [attached.buffer_indices])
    claims = pb.DevicePart(samples=attached.samples)
    return [*fields, claims.SerializeToString()]


@cache
def _slot_field(slot: int) -> bytes:
    return pb.DevicePart(slot=slot).SerializeToString()
