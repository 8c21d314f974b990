"""The fields of a Round that carry the model's buffers, or only their changes."""

from typing import NamedTuple

from comlad.algorithms.compression import Buffer
from comlad.rounds import EncodedBuffers, RoundPlan, encode_buffers
from comlad.v1 import training_pb2 as pb
from comlad.wire import as_field


class BufferFields(NamedTuple):
    """The serialized fields for one stream."""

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
