"""Serialised messages as lists of byte buffers ("pieces"), and their division into chunks.

So the model and long vectors are copied only once, when a message is sent: their protobuf fields
are written by hand around a view of the array. A message of more than 4 MiB is sent in chunks.
"""

from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import pairwise

import numpy as np
from numpy.typing import ArrayLike, NDArray

from comlad.compression import Buffer
from comlad.v1 import training_pb2 as pb

# gRPC's default limit for a received message.
MAX_MESSAGE_BYTES = 2**22
# Larger chunks take less time, but every stream buffers one or two.
CHUNK_BYTES = 2**20

_Event = type[pb.TrainRequest] | type[pb.TrainResponse]
_VARINT, _LENGTH_DELIMITED, _FIXED32 = 0, 2, 5  # protobuf's wire types
_VARINT_STARTS = np.array([0, 2**7, 2**14, 2**21, 2**28])  # the least numbers of 1 to 5 bytes


def split_message(
    event: _Event, plan_id: int, pieces: list[Buffer], chunk: int = CHUNK_BYTES
) -> Iterator[list[Buffer]]:
    """Yield the pieces of a message as they are, or if it is too large, those of each chunk.

    Args:
        event: The type of the message.
        plan_id: Of its Round or Reply.
        pieces: Its bytes.
        chunk: The bytes of the message in each chunk.
    """
    if (size := total_size(pieces)) <= MAX_MESSAGE_BYTES:
        yield pieces
        return
    for start, end in _bounds(size, chunk):
        head = pb.Chunk(plan_id=plan_id, offset=start, last=end == size).SerializeToString()
        data = as_field(pb.Chunk.DATA_FIELD_NUMBER, [*_window(pieces, start, end)])
        yield as_field(event.CHUNK_FIELD_NUMBER, [head, *data])


def chunk_size(receivers: int) -> int:
    """The size in bytes of the chunks of a message to several receivers.

    A power of two from 64 KiB to `CHUNK_BYTES`, so that a chunk for each takes 4 MiB if possible.
    """
    share = max(2**22 // max(receivers, 1), 2**16)
    return min(1 << share.bit_length() - 1, CHUNK_BYTES)


def windows(pieces: Sequence[Buffer], size: int) -> Iterator[bytes]:
    """Copy all bytes of the pieces, `size` at a time."""
    for start, end in _bounds(total_size(pieces), size):
        yield b"".join(_window(pieces, start, end))


def as_field(number: int, pieces: list[Buffer]) -> list[Buffer]:
    """Bytes or a serialised message as a field of another message."""
    return [field_head(number, total_size(pieces)), *pieces]


def split_field(message: memoryview, number: int, most: int) -> tuple[bytes, list[memoryview]]:
    """The other fields of a serialised message, and views of the contents of those of a number.

    Raises:
        ValueError: It is malformed, or has more than `most` fields, or one of a type or with a
            number that this protocol does not use. Protobuf is to decide about such a message.
    """
    others, found, end = list[memoryview](), list[memoryview](), 0
    while (start := end) < len(message) and len(others) + len(found) < most:
        tag = message[start]
        if tag >= 0x80 or (kind := tag & 7) not in (_VARINT, _LENGTH_DELIMITED, _FIXED32):
            raise ValueError(f"tag {tag}")
        size, first = (4, start + 1) if kind == _FIXED32 else _read_varint(message, start + 1)
        end = first if kind == _VARINT else first + size
        if tag == number << 3 | _LENGTH_DELIMITED:
            found.append(message[first:end])
        else:
            others.append(message[start:end])
    if end != len(message):
        raise ValueError(f"fields of {end} bytes in a message of {len(message)}")
    return b"".join(others), found


def _read_varint(data: memoryview, start: int) -> tuple[int, int]:
    """The number of at most five bytes at an offset, and the offset after it."""
    number = 0
    for position, byte in enumerate(data[start : start + 5]):
        number |= (byte & 0x7F) << 7 * position
        if byte < 0x80:
            return number, start + position + 1
    raise ValueError(f"no varint at offset {start}")


@lru_cache(maxsize=2**12)  # most messages of a round have the same few sizes
def field_head(number: int, size: int) -> bytes:
    """The tag and length before a field of `size` bytes."""
    return varint(number << 3 | _LENGTH_DELIMITED) + varint(size)


def varint_sizes(numbers: ArrayLike) -> NDArray[np.intp]:
    """The bytes of each number, from 0 to 2^35 − 1, as a varint."""
    return _VARINT_STARTS.searchsorted(np.asarray(numbers), side="right")


def total_size(pieces: Iterable[Buffer]) -> int:
    """The bytes of all pieces."""
    return sum(map(len, pieces))


def _bounds(size: int, chunk: int) -> Iterator[tuple[int, int]]:
    """The start and end of each chunk in a message of that size."""
    return pairwise([*range(0, size, chunk), size])


def _window(pieces: Sequence[Buffer], start: int, end: int) -> Iterator[memoryview]:
    """The bytes from start to end of all pieces together."""
    for piece in pieces:
        if start < len(piece) and end > 0:
            yield memoryview(piece)[max(start, 0) : end]
        start, end = start - len(piece), end - len(piece)


def varint(number: int) -> bytes:
    """A number of at least 0 as protobuf encodes it."""
    encoded = bytearray()
    while number >= 0x80:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    encoded.append(number)
    return bytes(encoded)
