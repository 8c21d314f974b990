"""Parse messages of any size without copying their vectors.

Protobuf's parser refuses messages above 2 GiB, and copies every field twice. The fields that grow
with the model therefore bypass it. Each is replaced by a short placeholder, and protobuf parses the
remaining skeleton. `Views` then maps each placeholder to a view of the original bytes.
"""

from contextlib import suppress
from typing import Any, NamedTuple

from google.protobuf.message import DecodeError, Message

from comlad.algorithms.compression import Buffer
from comlad.wire.pieces import as_field, parse, read_field

# For smaller messages, copying the vectors is faster than locating them.
MIN_VIEWED_BYTES = 2**17
_PLACEHOLDER_BYTES = 4

# By message type: the fields that grow with the model, and the fields that contain them.
_LARGE_FIELDS = {
    "TrainRequest": {"reply", "chunk"},
    "TrainResponse": {"round", "chunk"},
    "Chunk": {"data"},
    "Reply": {"parts"},
    "DevicePart": {"values", "indices", "buffers", "buffer_indices"},
    "Round": {
        "model_float64",
        "model_float32",
        "model_float16",
        "model_change",
        "model_updates",
        "buffers",
        "buffer_indices",
    },
    "ModelChange": {"indices", "float64", "float32", "float16"},
    "ModelUpdates": {"updates"},
    "ModelUpdate": {"values", "indices"},
    "Dataset": {"arrays"},
    "Array": {"data", "packed"},
    "PackedElements": {"columns"},
    "PackedColumn": {"planes"},
}


class Views(NamedTuple):
    """The contents of a parsed message's large fields. Each view keeps the message in memory.

    Attributes:
        contents: The view for each placeholder; empty if the message has no placeholders.
    """

    contents: tuple[memoryview, ...] = ()

    def of(self, field: bytes) -> Buffer:
        """The bytes that were sent in one of the `_LARGE_FIELDS`, given its parsed value."""
        if not self.contents or not field:
            return field
        return self.contents[int.from_bytes(field)]


NO_VIEWS = Views()


def parse_large[M: Message](kind: type[M], data: Buffer, max_fields: int) -> tuple[M, Views]:
    """Parse a message with views if possible, and otherwise with protobuf alone.

    Raises:
        MessageError: The message is malformed.
    """
    viewed = parse_with_views(kind, data, max_fields) if len(data) >= MIN_VIEWED_BYTES else None
    return viewed or (parse(kind, data), NO_VIEWS)


def parse_with_views[M: Message](
    kind: type[M], data: Buffer, max_fields: int
) -> tuple[M, Views] | None:
    """Parse a message, and return views of its large fields.

    The result is None if the message is malformed, or has more than `max_fields` fields at all
    levels together. That limit bounds the time that a hostile message can cost.
    """
    with suppress(ValueError, DecodeError):
        skeleton = _Skeleton(max_fields)
        pieces = skeleton.of(memoryview(data).toreadonly(), kind.DESCRIPTOR)
        return kind.FromString(b"".join(pieces)), Views(tuple(skeleton.contents))
    return None


class _Skeleton:
    """Replaces the large fields of one message by placeholders, and collects their contents."""

    def __init__(self, max_fields: int) -> None:
        self.contents: list[memoryview] = []
        self._fields_left = max_fields

    def of(self, message: memoryview, descriptor: Any) -> list[Buffer]:
        """The pieces of a message with placeholders; raises ValueError if it cannot be read."""
        large_fields = _LARGE_FIELDS[descriptor.name]
        pieces: list[Buffer] = []
        start = 0
        while start < len(message):
            self._fields_left -= 1
            if self._fields_left < 0:
                raise ValueError("too many fields")

            number, content, end = read_field(message, start)
            field = descriptor.fields_by_number.get(number)
            if not content or field is None or field.name not in large_fields:
                pieces.append(message[start:end])
            elif field.message_type is not None:
                pieces += as_field(number, self.of(content, field.message_type))
            else:
                pieces += as_field(number, [len(self.contents).to_bytes(_PLACEHOLDER_BYTES)])
                self.contents.append(content)
            start = end
        return pieces
