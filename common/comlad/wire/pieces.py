"""Serialized messages as lists of byte buffers ("pieces"), and the encoding of their fields.

Protobuf would copy the model and other large vectors twice. Their fields are therefore written by
hand around a view of the array, which is copied only once, when the message is sent.
"""

from collections.abc import Iterable
from functools import lru_cache

import numpy as np
from google.protobuf.message import DecodeError, Message
from numpy.typing import ArrayLike, NDArray

from comlad.algorithms.compression import Buffer
from comlad.errors import MessageError, Status
from comlad.v1 import training_pb2 as pb

# gRPC's default limit for a received message.
MAX_MESSAGE_BYTES = 2**22


# A protobuf tag has the wire type in its low bits, and the field number in the remaining bits.
_WIRE_TYPE_BITS = 3
_WIRE_TYPE_MASK = 0b111
_VARINT = 0
_LENGTH_DELIMITED = 2
_FIXED_BYTES = {1: 8, 5: 4}  # the size of a fixed64 and a fixed32, by wire type
# Each byte of a varint has seven bits of the number, and a flag that is set if more bytes follow.
_VARINT_VALUE_MASK = 0x7F
VARINT_CONTINUES = 0x80
_MAX_VARINT_BYTES = 10
_MAX_TAG_BYTES = 2  # enough for all field numbers of this protocol
_VARINT_STARTS = np.array([0, 2**7, 2**14, 2**21, 2**28])  # the smallest varints of 1 to 5 bytes


def as_field(number: int, pieces: list[Buffer]) -> list[Buffer]:
    """Wrap bytes or a serialized message as a field of an enclosing message."""
    return [field_head(number, total_size(pieces)), *pieces]


def field_size(number: int, size: int) -> int:
    """The size of the result of `as_field` for pieces of `size` bytes."""
    return len(field_head(number, size)) + size


def read_field(message: memoryview, start: int) -> tuple[int, memoryview | None, int]:
    """Read the field of a serialized message that begins at `start`.

    Returns:
        The field's number, its content if it has bytes or a message, and the offset after it.

    Raises:
        ValueError: The field is malformed, or has a form that this protocol does not use.
    """
    tag, after_tag = read_varint(message, start)
    if after_tag - start > _MAX_TAG_BYTES:
        raise ValueError(f"the tag at offset {start} is too long")

    wire_type = tag & _WIRE_TYPE_MASK
    content = None
    if wire_type == _LENGTH_DELIMITED:
        size, content_start = read_varint(message, after_tag)
        end = content_start + size
        content = message[content_start:end]
    elif wire_type == _VARINT:
        _, end = read_varint(message, after_tag)
    elif wire_type in _FIXED_BYTES:
        end = after_tag + _FIXED_BYTES[wire_type]
    else:
        raise ValueError(f"unsupported wire type {wire_type}")

    if end > len(message):
        raise ValueError(f"a field ends at offset {end} of a message of {len(message)} bytes")
    return field_number(tag), content, end


def field_number(tag: int) -> int:
    """The field number in a tag."""
    return tag >> _WIRE_TYPE_BITS


def _length_delimited_tag(number: int) -> int:
    return (number << _WIRE_TYPE_BITS) | _LENGTH_DELIMITED


def read_varint(data: memoryview, start: int) -> tuple[int, int]:
    """Read a varint; return its value and the offset after it, or raise ValueError."""
    number = 0
    for position, byte in enumerate(data[start : start + _MAX_VARINT_BYTES]):
        number |= (byte & _VARINT_VALUE_MASK) << (7 * position)
        if byte < VARINT_CONTINUES:
            return number, start + position + 1
    raise ValueError(f"no varint at offset {start}")


@lru_cache(maxsize=2**12)  # most messages of a round have the same few sizes
def field_head(number: int, size: int) -> bytes:
    """The tag and length before a field of `size` bytes."""
    return varint(_length_delimited_tag(number)) + varint(size)


def varint_sizes(numbers: ArrayLike) -> NDArray[np.intp]:
    """The size in bytes of each number as a varint; numbers must be below 2^35."""
    return _VARINT_STARTS.searchsorted(np.asarray(numbers), side="right")  # type: ignore[no-any-return]


def total_size(pieces: Iterable[Buffer]) -> int:
    """The size in bytes of the concatenated pieces."""
    return sum(map(len, pieces))


def parse[M: Message](kind: type[M], data: Buffer) -> M:
    """Parse a protobuf message; raises MessageError if it is malformed."""
    try:
        return kind.FromString(data)  # type: ignore[arg-type]  # protobuf also accepts a view
    except DecodeError as error:
        raise MessageError(f"the message is not a valid {kind.__name__}") from error


def parse_request(data: Buffer, max_bytes: int) -> pb.TrainRequest:
    """Parse a device's message; raises MessageError if it is too large or malformed."""
    if len(data) > max_bytes:
        raise too_large(len(data), max_bytes)
    return parse(pb.TrainRequest, data)


def parse_event(data: bytes, event: str, max_bytes: int) -> pb.TrainRequest:
    """Parse a message that starts with this event, or raise MessageError.

    The event is checked again, because protobuf lets a later event in a message replace the first.
    """
    request = parse_request(data, max_bytes)
    if request.WhichOneof("event") != event:
        raise MessageError(f"{event} must be the only event in its message", key="event")
    return request


def starts_with_event(request: Buffer, event: str) -> bool:
    """Return True if a serialized TrainRequest starts with this event, such as "report"."""
    number = pb.TrainRequest.DESCRIPTOR.fields_by_name[event].number
    tag = field_head(number, size=0)[:-1]
    return request[: len(tag)] == tag


def require_size(field: str, actual: int, *allowed: int, unit: str = "bytes") -> None:
    """Raise MessageError unless a field of a message has one of the allowed sizes."""
    if actual not in allowed:
        choices = " or ".join(str(size) for size in allowed)
        message = f"{field} must have {choices} {unit}, but has {actual}"
        raise MessageError(message, key=field, code="wrong-size")


def too_large(size: int, limit: int) -> MessageError:
    """The error for a message of `size` bytes that exceeds its limit."""
    message = f"the message has {size} bytes, but the limit is {limit}"
    return MessageError(message, Status.RESOURCE_EXHAUSTED, code="wrong-size")


def varint(number: int) -> bytes:
    """Encode a non-negative integer as a protobuf varint."""
    encoded = bytearray()
    while number >= VARINT_CONTINUES:
        encoded.append((number & _VARINT_VALUE_MASK) | VARINT_CONTINUES)
        number >>= 7
    encoded.append(number)
    return bytes(encoded)
