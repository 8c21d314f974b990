"""Broadcast a round: the Round message with the model, for each device process.

A stream is identified by the ids of its devices, and a device's position there is its slot. The
fields that all streams share are serialized once, and each stream's own fields are appended.
Protobuf accepts fields in any order, so the concatenation is a valid Round. Streams also share
the encoded chunks that contain none of their own fields, so the memory per stream does not grow
with the model.
"""

import sys
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from functools import cache
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from comlad.blocks import blocks
from comlad.compression import Buffer, encode_indices
from comlad.method import MASK_KEY_BYTES, Downlink
from comlad.rounds import RoundPlan
from comlad.runs import ByteCount, Direction, MessageCounter, MessagePart, group_by_message_size
from comlad.v1 import training_pb2 as pb
from comlad.wire._chunk_sizes import largest_chunk, small_chunks
from comlad.wire._pieces import (
    NextSize,
    as_field,
    chunk_bounds,
    encode_chunk,
    total_size,
    varint_sizes,
)

_Stream = tuple[int, ...]

_CHECKSUM_BYTES = 4
# Only the newest encoded chunks are kept, so that a large model is not in memory twice.
_MAX_SHARED_BYTES = 2**22
# The field number of the model, by dtype.
MODEL_FIELDS = {
    "float16": pb.Round.MODEL_FLOAT16_FIELD_NUMBER,
    "float32": pb.Round.MODEL_FLOAT32_FIELD_NUMBER,
    "float64": pb.Round.MODEL_FLOAT64_FIELD_NUMBER,
}


class _Encoded(NamedTuple):
    """A serialized message, chunk or group of fields."""

    pieces: list[Buffer]
    payload: int  # the number of payload bytes in it that are meant for all devices
    parts: Sequence[MessagePart] = ()  # the size of each device's own section
    key: Hashable = None  # equal for identical chunks; None if the bytes are specific to a stream
    counted_size: int = 0  # the message bytes of a chunk, which exclude its header


class Broadcast:
    """Encodes the messages of one round for each stream.

    With `downlink.bits`, a stream that has a recent model receives only the updates since then.

    Args:
        plan: The round to send.
        downlink: The settings that determine how the model is encoded.
        previous: The `as_base` attribute of the previous broadcast. A stream that received that
            round gets only the changed coordinates of the model, if they take fewer bytes.
    """

    def __init__(
        self, plan: RoundPlan, downlink: Downlink, previous: RoundPlan | None = None
    ) -> None:
        self._plan = plan
        self.plan_id = plan.plan_id
        self.model_id = plan.plan_id
        self.is_compressed = plan.sent is not None
        self._bases: list[int | None] = []  # the ids of the models that updates can start from
        if plan.sent is not None:
            self.model_id = plan.sent.id
            self._bases = [update.base for update in plan.sent.updates]
            self._bases.append(plan.sent.id)

        self._full = _encode_shared(plan, downlink)
        self._changes: dict[int | None, _Encoded] = {}  # by the id of the base model
        if previous is not None and _may_save_bytes(plan, previous, downlink):
            change = _encode_shared(plan, downlink, previous)
            if total_size(change.pieces) < total_size(self._full.pieces):
                self._changes[previous.plan_id] = change

        self._device_payload, self._device_sizes = _device_bytes(plan)
        self._chunks: dict[Hashable, bytes] = {}  # by `_Encoded.key`, oldest first
        # The plan from which the next broadcast may be a delta. None lets the model be freed.
        self.as_base = plan if downlink.delta else None

    def messages(
        self,
        stream: _Stream,
        last_sent: int | None,
        byte_count: Callable[[], MessageCounter],
        offset: int = 0,
        next_size: NextSize = small_chunks,
    ) -> Iterator[tuple[bytes, bool]]:
        """Yield each serialized message for a stream, with a flag that marks the last one.

        Args:
            stream: The ids of the stream's devices.
            last_sent: The id of the model that the stream already has, or None.
            byte_count: Returns the counter that is charged for a message. It is called for each
                chunk, because the next round may open before all chunks are sent.
            offset: The byte from which an interrupted Round continues. It must be below `size`, and
                `stream` and `last_sent` must be the same as in the interrupted transfer.
            next_size: Returns the chunk size that suits the stream's link at the moment.
        """
        shared = self._shared_for(last_sent)
        largest = largest_chunk(receivers=len(self._plan.tasks))
        for encoded in self._encode(shared, stream, offset, lambda: min(next_size(), largest)):
            message = self._joined(encoded)
            byte_count().add_message(
                Direction.DOWN, [stream], encoded.counted_size, encoded.payload, encoded.parts
            )
            is_last = bool(encoded.parts)  # only the last chunk has parts
            yield message, is_last

    def size(self, stream: _Stream, last_sent: int | None) -> int:
        """The size in bytes of a stream's whole Round message, without the framing of chunks."""
        shared = self._shared_for(last_sent)
        return total_size(self._whole(shared, stream))

    def _joined(self, encoded: _Encoded) -> bytes:
        """The bytes of a message or chunk; they are reused if another stream had the same chunk."""
        if encoded.key in self._chunks:
            return self._chunks[encoded.key]

        message = b"".join(encoded.pieces)
        if encoded.key is not None:
            self._chunks[encoded.key] = message
            while total_size(self._chunks.values()) > _MAX_SHARED_BYTES:
                oldest = next(iter(self._chunks))
                del self._chunks[oldest]
        return message

    def _shared_for(self, last_sent: int | None) -> _Encoded:
        """The shared fields for streams that have this model."""
        if last_sent in self._bases and last_sent not in self._changes:
            self._changes[last_sent] = _encode_updates(self._plan, self._bases.index(last_sent))
        return self._changes.get(last_sent, self._full)

    def _whole(self, shared: _Encoded, stream: _Stream) -> list[Buffer]:
        """A stream's message: its tag and length, the shared fields, and the stream's fields."""
        fields = [*shared.pieces, _encode_stream_fields(self._plan, stream)]
        return as_field(pb.TrainResponse.ROUND_FIELD_NUMBER, fields)

    def _encode(
        self, shared: _Encoded, stream: _Stream, offset: int, next_size: NextSize
    ) -> Iterator[_Encoded]:
        """Yield the message for a stream, or its chunks; only the last chunk has `parts`."""
        plan = self._plan
        whole = self._whole(shared, stream)
        size = total_size(whole)
        head_size = len(whole[0])
        shared_end = size - len(whole[-1])  # the stream's own fields start here
        slots = plan.slots_for(stream) or range(len(stream))
        parts = [
            MessagePart(slot, self._device_payload, self._device_sizes[stream[slot]])
            for slot in slots
        ]

        # Count the framing first and the devices' own sections last, so that an interrupted
        # broadcast never counts more payload than was sent.
        payload_end = size - self._device_payload * len(parts)
        payload_start = payload_end - shared.payload

        for start, end in chunk_bounds(size, offset, next_size):
            is_last = end == size
            pieces = encode_chunk(pb.TrainResponse, self.plan_id, whole, start=start, end=end)
            overlap = min(end, payload_end) - max(start, payload_start)

            key = None
            if end <= shared_end and not is_last:
                # The head (the message's tag and length) differs between streams whose messages
                # differ in size. That affects the chunk that contains the head. All later chunks
                # depend only on the head's own length, which shifts their bytes.
                size_in_chunk = size if start < head_size else 0
                key = (id(shared), size_in_chunk, head_size, start, end)
            yield _Encoded(
                pieces,
                payload=max(overlap, 0),
                parts=parts if is_last else (),
                key=key,
                counted_size=end - start,
            )

    def count_simulated(
        self, streams: Sequence[_Stream], models: Mapping[_Stream, int | None], counter: ByteCount
    ) -> None:
        """Count the bytes that `messages` would send; `models` has each stream's model id."""
        by_model: dict[int | None, list[_Stream]] = {None: list(streams)}
        if self._changes or self.is_compressed:  # otherwise all streams get the whole model
            by_model = defaultdict(list)
            for stream in streams:
                by_model[models.get(stream)].append(stream)

        for model_id, group in by_model.items():
            # Streams whose messages have equal sizes need to be encoded only once.
            for alike in group_by_message_size(group, self._device_sizes):
                shared = self._shared_for(model_id)
                [whole] = self._encode(shared, alike[0], offset=0, next_size=lambda: sys.maxsize)
                size = whole.counted_size
                counter.add_message(Direction.DOWN, alike, size, whole.payload, whole.parts)


def _encode_shared(plan: RoundPlan, downlink: Downlink, base: RoundPlan | None = None) -> _Encoded:
    """Encode the fields that all streams share; with `base`, the model is sent as a delta."""
    dtype_name = downlink.dtype or f"float{8 * plan.model.itemsize}"
    model = np.ascontiguousarray(plan.model, np.dtype(dtype_name).newbyteorder("<"))
    others, payload = _without_model(plan)
    if base is None:
        # If the model comes first, it has offset 8 in messages of 16 KiB to 2 MiB. It is then
        # aligned, and a device can use it without a copy.
        field = as_field(MODEL_FIELDS[dtype_name], [model.view(np.uint8).data])
        return _Encoded([*field, *others], payload + model.nbytes)

    # Compare bit patterns, because 0.0 and -0.0 are equal as floats.
    bits = np.dtype(f"u{plan.model.itemsize}")
    changed = np.flatnonzero(plan.model.view(bits) != base.model.view(bits))
    values = model[changed].tobytes()
    indices = encode_indices(changed, len(model))
    field = _change_field(base.plan_id, indices, values, dtype_name)
    return _Encoded([*field, *others], payload + len(values) + len(indices))


def _change_field(base_plan_id: int, indices: bytes, values: Buffer, dtype: str) -> list[Buffer]:
    """The field Round.model_change. Protobuf itself cannot serialize more than 2 GiB."""
    pieces: list[Buffer] = [pb.ModelChange(base_plan_id=base_plan_id).SerializeToString()]
    if indices:
        pieces += as_field(pb.ModelChange.INDICES_FIELD_NUMBER, [indices])
    pieces += as_field(pb.ModelChange.DESCRIPTOR.fields_by_name[dtype].number, [values])
    return as_field(pb.Round.MODEL_CHANGE_FIELD_NUMBER, pieces)


def _may_save_bytes(plan: RoundPlan, base: RoundPlan, downlink: Downlink) -> bool:
    """Return False if too many coordinates have changed for a delta to be shorter than the model.

    Building a delta of nearly all coordinates would take six times the model's memory.
    """
    bits = np.dtype(f"u{plan.model.itemsize}")
    new = plan.model.view(bits)
    old = base.model.view(bits)
    changed = sum(int(np.count_nonzero(new[block] != old[block])) for block in blocks(len(new)))

    value_bytes = np.dtype(downlink.dtype or bits).itemsize
    min_index_bytes = changed // 8  # a Rice code takes at least one bit per index
    # The delta's own fields take more bytes than a shorter length prefix can save.
    return changed * value_bytes + min_index_bytes < len(new) * value_bytes


def _encode_updates(plan: RoundPlan, first: int) -> _Encoded:
    """The shared fields of a Round, with the updates from index `first` on as its model."""
    assert plan.sent is not None
    others, payload = _without_model(plan)
    updates = plan.sent.updates[first:]
    base = updates[0].base if updates else plan.sent.id

    pieces: list[Buffer] = [pb.ModelUpdates(base_id=base, crc32=plan.checksum).SerializeToString()]
    for update in updates:
        fields = as_field(pb.ModelUpdate.VALUES_FIELD_NUMBER, [update.values])
        if update.indices:
            fields += as_field(pb.ModelUpdate.INDICES_FIELD_NUMBER, [update.indices])
        rest = pb.ModelUpdate(
            count=update.value_count, mask_key=update.mask_key
        ).SerializeToString()
        pieces += as_field(pb.ModelUpdates.UPDATES_FIELD_NUMBER, [*fields, rest])
        payload += update.payload_bytes

    field = as_field(pb.Round.MODEL_UPDATES_FIELD_NUMBER, pieces)
    return _Encoded([*field, *others], payload)


def _without_model(plan: RoundPlan) -> tuple[list[Buffer], int]:
    """The shared fields other than the model, and the size of their payload."""
    message = pb.Round(
        round=plan.round,
        plan_id=plan.plan_id,
        common_mask_key=plan.common_mask_key,
        full_round=plan.full_round,
        max_staleness=plan.max_staleness,
        model_id=0 if plan.sent is None else plan.sent.id,
        extras=plan.extras.data,
    )
    # Even with fixed tasks, audits change the permutation when they exclude a device.
    permutation = plan.permutation
    if permutation is not None:
        is_omitted = plan.omits_identity and _is_identity(permutation)
        if not is_omitted:
            message.permutation = permutation.astype(index_type(len(plan.tasks))).tobytes()

    pieces: list[Buffer] = [message.SerializeToString()]
    if len(plan.buffers):
        pieces += as_field(pb.Round.BUFFERS_FIELD_NUMBER, [plan.buffers.tobytes()])
    payload = len(plan.common_mask_key) + len(message.permutation) + plan.buffers.nbytes
    return pieces, payload


def _is_identity(permutation: NDArray[np.intp]) -> bool:
    """Return True for the identity, which is the only permutation in ascending order."""
    return bool((permutation[1:] > permutation[:-1]).all())


def _encode_stream_fields(plan: RoundPlan, devices: Sequence[int]) -> bytes:
    """The fields of a Round that are specific to one stream."""
    assignment = plan.assignment_for(devices)
    message = pb.Round(
        slots=assignment.slots,
        tasks=assignment.tasks.tolist(),
        mask_keys=b"".join(assignment.mask_keys),
    )
    if assignment.subsets is not None:
        message.subsets = assignment.subsets.astype(index_type(len(plan.tasks))).tobytes()
    if assignment.last_accepted is not None:
        for accepted in assignment.last_accepted:
            message.last_accepted.append(accepted.next_round)
            message.state_checksums.append(accepted.checksum)
    return message.SerializeToString()


def _device_bytes(plan: RoundPlan) -> tuple[int, list[int]]:
    """Measure the devices' sections of `_encode_stream_fields`.

    Returns:
        The payload bytes per device, which are the same for all, and the total bytes by device id.
        The total is 0 for a device that does not participate.
    """
    payload = 0
    if plan.mask_keys:
        payload += MASK_KEY_BYTES
    if plan.subsets is not None:
        payload += plan.subsets.shape[1] * index_type(len(plan.tasks)).itemsize

    sizes = payload + varint_sizes(plan.tasks)
    if plan.last_accepted is not None:
        next_rounds = [accepted.next_round for accepted in plan.last_accepted]
        sizes += varint_sizes(next_rounds) + _CHECKSUM_BYTES
    if plan.participants is not None:
        participates = np.zeros(len(sizes), bool)
        participates[list(plan.participants)] = True
        sizes[~participates] = 0
    return payload, sizes.tolist()


@cache
def index_type(count: int) -> np.dtype[np.unsignedinteger]:
    """The smallest type for subset indices below `count`."""
    return np.min_scalar_type(count - 1).newbyteorder("<")
