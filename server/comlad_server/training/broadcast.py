"""Broadcast a round: the model x_t, the task indices and the permutation p_t, as a Round message.

A stream is identified by the ids of its devices, and a device's position there is its slot. The
fields that all streams share are serialized once, and each stream's own fields are appended.
Protobuf accepts fields in any order, so the concatenation is a valid Round. Streams also share
the encoded chunks that contain none of their own fields, so the memory per stream does not grow
with the model.
"""

import sys
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from copy import copy
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.compression import (
    MASK_KEY_BYTES,
    Buffer,
    Compressor,
    encode_indices,
    mask_for,
)
from comlad.arrays.blocks import blocks
from comlad.rounds.buffers import EncodedBuffers, encode_buffers
from comlad.rounds.plan import RoundPlan
from comlad.rounds.stages.downlink import Downlink
from comlad.v1 import training_pb2 as pb
from comlad.wire.chunks import NextSize, chunk_bounds, encode_chunk, largest_chunk, small_chunks
from comlad.wire.pieces import as_field, total_size, varint_sizes
from comlad.wire.round_fields import MODEL_FIELDS, encode_permutation, index_type
from comlad_server.coordinator import Cohort, Process
from comlad_server.ledger.accounts import Direction, Purpose
from comlad_server.ledger.byte_count import (
    ByteCount,
    MessagePart,
    OutgoingMessage,
    group_by_message_size,
)

_CHECKSUM_BYTES = 4
# Only the newest encoded chunks are kept, so that a large model is not in memory twice.
_MAX_SHARED_BYTES = 2**22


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
    All buffers are sent too, except by the broadcast that `given_buffers` returns.

    Args:
        plan: The round to send.
        downlink: The settings that determine how the model is encoded.
        previous: The `as_base` attribute of the previous broadcast. A stream that received that
            round gets only the changed coordinates of the model, if they take fewer bytes.
        mask_compressor: As in `DownlinkStage`. Its mask may replace the indices of those changes.
        cohort: The devices of the open round, if devices may be added to the plan's participants.
    """

    def __init__(
        self,
        plan: RoundPlan,
        downlink: Downlink,
        previous: RoundPlan | None = None,
        mask_compressor: Compressor | None = None,
        cohort: Cohort | None = None,
    ) -> None:
        self._plan = plan
        self._cohort = cohort
        self.plan_id = plan.plan_id
        self.model_id = plan.plan_id
        self.is_compressed = plan.sent is not None
        self._sends_model_changes = self.is_compressed or downlink.delta
        self._previous_id = None if previous is None else previous.plan_id
        self._bases: list[int | None] = []  # the ids of the models that updates can start from
        if plan.sent is not None:
            self.model_id = plan.sent.id
            self._bases = [update.base for update in plan.sent.updates]
            self._bases.append(plan.sent.id)

        self._full = _encode_shared(plan, downlink)
        self.buffers_id = plan.buffers_id
        self._buffer_encoder = BufferEncoder(plan)
        self._buffers = self._buffer_encoder.whole
        self._sends_buffer_changes = False
        # The size with the whole model and all buffers.
        self.full_bytes = total_size([*self._full.pieces, *self._buffers.pieces])
        self._changes: dict[int | None, _Encoded] = {}  # by the id of the base model
        if previous is not None:
            deltas = _encode_changes(plan, previous, downlink, mask_compressor)
            shortest = min(deltas, key=lambda delta: total_size(delta.pieces), default=self._full)
            if total_size(shortest.pieces) < total_size(self._full.pieces):
                self._changes[previous.plan_id] = shortest

        self._device_payload, self._device_sizes = _device_bytes(plan)
        self._chunks: dict[Hashable, bytes] = {}  # by `_Encoded.key`, oldest first
        # The plan from which the next broadcast may be a delta. None lets the model be freed.
        self.as_base = plan if downlink.delta else None

    @property
    def is_incremental(self) -> bool:
        """True if a stream's later rounds may leave out a part of the model or of its buffers."""
        return self._sends_model_changes or self._sends_buffer_changes

    def given_buffers(self, base_id: int | None) -> Broadcast:
        """The same round for streams that keep their buffers. It shares all encoded data.

        Args:
            base_id: The id of the buffers that the streams have, or 0 if they have none yet. None
                stands for streams that need all buffers in every round.
        """
        if base_id is None or not self.buffers_id:
            return self
        broadcast = copy(self)
        broadcast._buffers = self._buffer_encoder.for_base(base_id)
        broadcast._sends_buffer_changes = True
        return broadcast

    def messages(
        self,
        stream: Process,
        last_sent: int | None,
        count: Callable[[OutgoingMessage], None],
        offset: int = 0,
        next_size: NextSize = small_chunks,
    ) -> Iterator[tuple[bytes, bool]]:
        """Yield each serialized message for a stream, with a flag that marks the last one.

        Args:
            stream: The ids of the stream's devices.
            last_sent: The id of the model that the stream already has, or None.
            count: Receives the sizes of each message or chunk, just before it is yielded.
            offset: The byte from which an interrupted Round continues. It must be below `size`, and
                `stream` and `last_sent` must be the same as in the interrupted transfer.
            next_size: Returns the chunk size that suits the stream's link at the moment.
        """
        self._update_participants()
        largest = largest_chunk(receivers=len(self._plan.tasks))
        for encoded in self._encode(last_sent, stream, offset, lambda: min(next_size(), largest)):
            message = self._joined(encoded)
            count(OutgoingMessage(stream, encoded.counted_size, encoded.payload, encoded.parts))
            is_last = bool(encoded.parts)  # only the last chunk has parts
            yield message, is_last

    def size(self, stream: Process, last_sent: int | None) -> int:
        """The size in bytes of a stream's whole Round message, without the framing of chunks."""
        self._update_participants()
        shared = self._shared_for(last_sent)
        return total_size(self._whole(shared, stream))

    def follows(self, model_id: int | None) -> bool:
        """Return True if a stream with this model needs at most the changes of one round."""
        if self._sends_buffer_changes and self._buffers.age not in (0, 1):
            return False
        if not self._sends_model_changes:
            return self._sends_buffer_changes
        if self.is_compressed:
            return model_id in self._bases[-2:]
        return model_id is not None and model_id == self._previous_id

    def _update_participants(self) -> None:
        """Include the devices that have filled a short draw. No message in transit changes."""
        cohort = self._cohort
        if cohort is None or self._plan.participants is None:
            return
        if len(cohort.devices) > len(self._plan.participants):  # a cohort only grows
            self._plan = replace(self._plan, participants=cohort.participants)
            _, self._device_sizes = _device_bytes(self._plan)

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

    def _whole(self, shared: _Encoded, stream: Process) -> list[Buffer]:
        """A stream's message: its tag and length, the shared fields, and the stream's fields."""
        fields = [*shared.pieces, *self._buffers.pieces, _encode_stream_fields(self._plan, stream)]
        return as_field(pb.TrainResponse.ROUND_FIELD_NUMBER, fields)

    def _encode(
        self, last_sent: int | None, stream: Process, offset: int, next_size: NextSize
    ) -> Iterator[_Encoded]:
        """Yield the message for a stream, or its chunks; only the last chunk has `parts`."""
        plan = self._plan
        shared = self._shared_for(last_sent)
        base_id = last_sent if last_sent in self._changes else None  # None for the whole model
        whole = self._whole(shared, stream)
        size = total_size(whole)
        head_size = len(whole[0])
        shared_end = size - len(whole[-1])  # the stream's own fields start here
        slots = plan.slots_for(stream) or range(len(stream))
        parts = [
            MessagePart(
                slot,
                payload_bytes=self._device_payload,
                bytes=self._device_sizes[stream[slot]],
                attached_bytes=self._buffers.payload,
            )
            for slot in slots
        ]

        # Count the framing first and the devices' own sections last, so that an interrupted
        # broadcast never counts more payload than was sent.
        payload_end = size - self._device_payload * len(parts)
        payload_start = payload_end - shared.payload - self._buffers.payload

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
                key = (base_id, self._buffers.age, size_in_chunk, head_size, start, end)
            yield _Encoded(
                pieces,
                payload=max(overlap, 0),
                parts=parts if is_last else (),
                key=key,
                counted_size=end - start,
            )

    def count_simulated(
        self,
        streams: Sequence[Process],
        models: Mapping[Process, int | None],
        counter: ByteCount,
        purpose: Purpose = Purpose.ROUNDS,
    ) -> None:
        """Count the bytes that `messages` would send; `models` has each stream's model id."""
        self._update_participants()
        by_model: dict[int | None, list[Process]] = {None: list(streams)}
        if self._changes or self.is_compressed:  # otherwise all streams get the whole model
            by_model = defaultdict(list)
            for stream in streams:
                by_model[models.get(stream)].append(stream)

        for model_id, group in by_model.items():
            # Streams whose messages have equal sizes need to be encoded only once.
            for alike in group_by_message_size(group, self._device_sizes):
                [whole] = self._encode(model_id, alike[0], offset=0, next_size=lambda: sys.maxsize)
                size = whole.counted_size
                counter.add_message(
                    Direction.DOWN, alike, size, whole.payload, whole.parts, purpose=purpose
                )


def _encode_shared(plan: RoundPlan, downlink: Downlink) -> _Encoded:
    """Encode the fields that all streams share, with the whole model."""
    dtype = _sent_type(plan, downlink)
    model = np.ascontiguousarray(plan.model, dtype)
    others, payload = _permutation_and_ids(plan)
    # If the model comes first, it has offset 8 in messages of 16 KiB to 2 MiB. It is then aligned,
    # and a device can use it without a copy.
    field = as_field(MODEL_FIELDS[dtype.name], [model.view(np.uint8).data])
    return _Encoded([*field, *others], payload + model.nbytes)


def _sent_type(plan: RoundPlan, downlink: Downlink) -> np.dtype[np.floating]:
    return np.dtype(downlink.dtype or plan.model.dtype).newbyteorder("<")


def _encode_changes(
    plan: RoundPlan, base: RoundPlan, downlink: Downlink, mask_compressor: Compressor | None
) -> Iterator[_Encoded]:
    """Yield the shared fields with each form of a delta that may be shorter than the model."""
    # Compare bit patterns, because 0.0 and -0.0 are equal as floats.
    bits = np.dtype(f"u{plan.model.itemsize}")
    new = plan.model.view(bits)
    old = base.model.view(bits)
    changed = sum(int(np.count_nonzero(new[block] != old[block])) for block in blocks(len(new)))

    dtype = _sent_type(plan, downlink)

    def encode(coordinates: NDArray[Any], *, uses_mask: bool) -> _Encoded:
        values = plan.model[coordinates].astype(dtype, copy=False).tobytes()
        indices = b"" if uses_mask else encode_indices(coordinates, len(new))
        field = _change_field(base.plan_id, indices, values, dtype.name, uses_mask=uses_mask)
        others, payload = _permutation_and_ids(plan)
        return _Encoded([*field, *others], payload + len(values) + len(indices))

    max_values = len(new)
    if mask_compressor is not None:
        mask = mask_for(mask_compressor, len(new), base.common_mask_key)
        # A rollback can change coordinates outside the mask.
        if mask is not None and np.count_nonzero(new[mask] != old[mask]) == changed:
            max_values = len(mask)
            yield encode(mask, uses_mask=True)

    # Building a delta of nearly all coordinates would take six times the model's memory.
    min_index_bytes = changed // 8  # a Rice code takes at least one bit per index
    if changed * dtype.itemsize + min_index_bytes < max_values * dtype.itemsize:
        yield encode(np.flatnonzero(new != old), uses_mask=False)


def _change_field(
    base_plan_id: int, indices: bytes, values: Buffer, dtype: str, *, uses_mask: bool = False
) -> list[Buffer]:
    """The field Round.model_change. Protobuf itself cannot serialize more than 2 GiB."""
    head = pb.ModelChange(base_plan_id=base_plan_id, uses_mask=uses_mask)
    pieces: list[Buffer] = [head.SerializeToString()]
    if indices:
        pieces += as_field(pb.ModelChange.INDICES_FIELD_NUMBER, [indices])
    pieces += as_field(pb.ModelChange.DESCRIPTOR.fields_by_name[dtype].number, [values])
    return as_field(pb.Round.MODEL_CHANGE_FIELD_NUMBER, pieces)


def _encode_updates(plan: RoundPlan, first: int) -> _Encoded:
    """The shared fields of a Round, with the updates from index `first` on as its model."""
    assert plan.sent is not None
    others, payload = _permutation_and_ids(plan)
    updates = plan.sent.updates[first:]
    base = updates[0].base if updates else plan.sent.id

    pieces: list[Buffer] = [pb.ModelUpdates(base_id=base, crc32=plan.checksum).SerializeToString()]
    for position, update in enumerate(updates):
        fields = as_field(pb.ModelUpdate.VALUES_FIELD_NUMBER, [update.values])
        if update.indices:
            fields += as_field(pb.ModelUpdate.INDICES_FIELD_NUMBER, [update.indices])

        rest = pb.ModelUpdate(count=update.value_count)
        # The stream has missed the rounds of all updates after the first, and thus their keys.
        knows_key = plan.omits_mask_keys or (position == 0 and update.base_implies_key)
        if update.mask_key and knows_key:
            rest.mask_round = update.round
        else:
            rest.mask_key = update.mask_key
        fields.append(rest.SerializeToString())

        pieces += as_field(pb.ModelUpdates.UPDATES_FIELD_NUMBER, fields)
        payload += len(update.values) + len(update.indices) + len(rest.mask_key)

    field = as_field(pb.Round.MODEL_UPDATES_FIELD_NUMBER, pieces)
    return _Encoded([*field, *others], payload)


def _permutation_and_ids(plan: RoundPlan) -> tuple[list[Buffer], int]:
    """The shared fields other than the model and its buffers, and the size of their payload."""
    message = pb.Round(
        round=plan.round,
        plan_id=plan.plan_id,
        common_mask_key=b"" if plan.omits_mask_keys else plan.common_mask_key,
        full_round=plan.full_round,
        discarded=plan.discarded,
        model_id=0 if plan.sent is None else plan.sent.id,
    )
    if plan.permutation is not None and not _is_known(plan.permutation, plan):
        message.permutation = encode_permutation(plan.permutation)

    payload = len(message.common_mask_key) + len(message.permutation)
    return [message.SerializeToString()], payload


def _is_known(permutation: NDArray[np.intp], plan: RoundPlan) -> bool:
    """Return True if devices assume this permutation when a Round has none.

    Even with fixed or rotating tasks, audits change the permutation when they exclude a device.
    """
    if plan.announced_permutation is not None:
        return np.array_equal(permutation, plan.announced_permutation)
    # The identity is the only permutation in ascending order.
    return plan.omits_identity and bool((permutation[1:] > permutation[:-1]).all())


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


class BufferFields(NamedTuple):
    """The serialized fields that carry the model's buffers, or only their changes."""

    pieces: list[Buffer]
    payload: int  # the number of payload bytes in them
    age: int | None = None  # the versions that they span; None if they assume no earlier buffers


class BufferEncoder:
    """Encodes the buffers of one round. Streams share the results.

    Attributes:
        whole: The fields for a stream that cannot apply changes, or has no known buffers.
    """

    def __init__(self, plan: RoundPlan) -> None:
        self._buffers = plan.buffers
        self._history = plan.buffer_history
        self._id = plan.buffers_id
        self._whole_values = plan.buffers.tobytes()
        self._by_age: dict[int, BufferFields] = {}
        self.whole = self._fields(EncodedBuffers(self._whole_values), age=None)

    def for_base(self, base_id: int) -> BufferFields:
        """The fields for a stream that claims to have the buffers with this id."""
        history = self._history
        age = None if history is None else history.age_of(base_id)
        if history is None or age is None:
            return self.whole

        # A device can claim any earlier version. Rounding up to a power of two limits the number of
        # encodings, and thus the time and the memory that such claims cost.
        if age > 0:
            age = 1 << (age - 1).bit_length()
        if age not in self._by_age:
            encoded = encode_buffers(self._buffers, history.changed_within(age))
            if encoded.values and not encoded.indices:
                encoded = EncodedBuffers(self._whole_values)  # frees the second copy
            self._by_age[age] = self._fields(encoded, age)
        return self._by_age[age]

    def _fields(self, encoded: EncodedBuffers, age: int | None) -> BufferFields:
        pieces: list[Buffer] = []
        if encoded.values:
            pieces += as_field(pb.Round.BUFFERS_FIELD_NUMBER, [encoded.values])
        if encoded.indices:
            pieces += as_field(pb.Round.BUFFER_INDICES_FIELD_NUMBER, [encoded.indices])
        if self._id:
            pieces.append(pb.Round(buffers_id=self._id).SerializeToString())
        return BufferFields(pieces, len(encoded.values) + len(encoded.indices), age)
