"""Split large messages into chunks, and reassemble them: rounds on a device, replies on a server.

Large chunks cost a third as much CPU time per byte as small ones. However, a disconnect loses the
current chunk, and progress is visible only between chunks. A chunk therefore has as many bytes as
the link has recently carried in one second.

Chunk headers do not count as message bytes, so byte counts do not depend on this choice.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from comlad.algorithms.compression import Buffer
from comlad.arrays.memory import release, reserve
from comlad.errors import MessageError, Status
from comlad.v1 import training_pb2 as pb
from comlad.wire.pieces import as_field, field_number, read_varint, too_large, total_size
from comlad.wire.views import parse_with_views

# The range of chunk sizes. A small chunk takes 1 s at 0.5 Mbit/s.
SMALL_CHUNK_BYTES = 2**16
LARGE_CHUNK_BYTES = 2**21
_CHUNK_S = 1.0
# The time after which sent bytes have lost most of their weight in the measured rate.
_MEMORY_S = 10.0
# Buffers on the way accept up to this many bytes at once, even if the link is slow.
_BUFFERED_BYTES = 2**22
# Every stream buffers a chunk. Together they may use this much, unless their chunks are small.
_TOTAL_CHUNK_BYTES = 2**26
# The protocol's minimum for all chunks but the last. It limits the work that a peer can cause.
MIN_CHUNK_BYTES = 2**14
# Below this mean size, joining the pieces is faster than searching them for every chunk.
_SHORT_PIECE_BYTES = 2**10

_MAX_HEADER_BYTES = 32  # the bytes around the data of a Chunk
_CHUNK_FIELDS = 5  # a Chunk and its four fields
_ALIGNMENT = 8  # the size of the widest number in a message

NextSize = Callable[[], int]  # returns the size of the next chunk
Event = type[pb.TrainRequest] | type[pb.TrainResponse]
_Stream = tuple[int, ...]


class ChunkSizer:
    """Measures how fast one connection accepts data. A new connection starts with small chunks.

    Pauses between messages lower the measured rate. That costs little, because the CPU time for
    chunks matters only if they are frequent.

    Args:
        clock: Returns monotonic seconds.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._recent_bytes = 0.0  # a sum whose terms decay exponentially with their age
        self._updated_at = clock()

    def record(self, size: int) -> None:
        """Count a message of `size` bytes that the connection has just accepted."""
        now = self._clock()
        decay = math.exp((self._updated_at - now) / _MEMORY_S)
        self._recent_bytes = decay * self._recent_bytes + size
        self._updated_at = now

    def next_size(self) -> int:
        """The size of the next chunk: a power of two from 64 KiB to 2 MiB."""
        self.record(0)
        bytes_per_s = (self._recent_bytes - _BUFFERED_BYTES) / _MEMORY_S
        return _rounded(int(bytes_per_s * _CHUNK_S))


def small_chunks() -> int:
    """The size of the next chunk on a link whose rate is unknown."""
    return SMALL_CHUNK_BYTES


def largest_chunk(receivers: int) -> int:
    """The largest chunk of a message that is sent to this many receivers at once."""
    return _rounded(_TOTAL_CHUNK_BYTES // receivers)


def _rounded(size: int) -> int:
    """Round down to a power of two in the range of chunk sizes."""
    clipped = min(max(size, SMALL_CHUNK_BYTES), LARGE_CHUNK_BYTES)
    return 1 << (clipped.bit_length() - 1)


def split_message(
    event: Event,
    plan_id: int,
    pieces: list[Buffer],
    offset: int = 0,
    next_size: NextSize = small_chunks,
) -> Iterator[list[Buffer]]:
    """Yield the pieces of a small message, or of each chunk of a large one from `offset` on."""
    size = total_size(pieces)
    if size < _SHORT_PIECE_BYTES * len(pieces):
        pieces = [b"".join(pieces)]
    for start, end in chunk_bounds(size, offset, next_size):
        yield encode_chunk(event, plan_id, pieces, start=start, end=end)


def chunk_bounds(size: int, offset: int, next_size: NextSize) -> Iterator[tuple[int, int]]:
    """Yield the start and end of each chunk of a message of `size` bytes, from `offset` on.

    Whatever the offset, all chunks but the last end at a multiple of the current chunk size, so
    that streams can share encoded chunks.
    """
    if not 0 <= offset < size:
        raise ValueError(f"offset {offset} is not within a message of {size} bytes")
    start = offset
    while start < size:
        step = next_size()
        earliest_end = start + MIN_CHUNK_BYTES
        end = (earliest_end + step - 1) // step * step  # rounded up to a multiple of `step`
        yield start, min(end, size)
        start = end


def encode_chunk(
    event: Event, plan_id: int, pieces: list[Buffer], start: int, end: int
) -> list[Buffer]:
    """Encode a byte range of a message as a Chunk within an `event` message.

    If the range covers the whole message, the message is returned unchanged.
    """
    is_last = end == total_size(pieces)
    if is_last and start == 0:
        return pieces
    head = pb.Chunk(plan_id=plan_id, offset=start, last=is_last).SerializeToString()
    data = as_field(pb.Chunk.DATA_FIELD_NUMBER, list(_slice_pieces(pieces, start, end)))
    return as_field(event.CHUNK_FIELD_NUMBER, [head, *data])


def windows(pieces: Sequence[Buffer], next_size: NextSize, offset: int = 0) -> Iterator[bytes]:
    """Yield the concatenated pieces from `offset` on, in parts of the requested sizes."""
    size = total_size(pieces)
    start = offset
    while start < size:
        end = start + next_size()
        yield b"".join(_slice_pieces(pieces, start, end))
        start = end


def _slice_pieces(pieces: Sequence[Buffer], start: int, end: int) -> Iterator[memoryview]:
    """Yield views of the byte range from `start` to `end` of the concatenated pieces."""
    for piece in pieces:
        if start < len(piece) and end > 0:
            yield memoryview(piece)[max(start, 0) : end]
        # Make the range relative to the next piece.
        start -= len(piece)
        end -= len(piece)


class ChunkView(NamedTuple):
    """The fields of a Chunk, with a view of its data, which protobuf would copy twice."""

    plan_id: int
    offset: int
    data: Buffer
    last: bool


Chunk = pb.Chunk | ChunkView


def view_chunk(message: Buffer, event: Event) -> ChunkView | None:
    """Parse a large `event` message that consists of one Chunk, without copying the chunk's data.

    The result is None if the message is small or has any other form; the caller then uses
    protobuf's parser.
    """
    chunk = _read_chunk(message, event) if len(message) >= MIN_CHUNK_BYTES else None
    # A large rest consists of unknown fields. The view would hide their size from the flood limit.
    if chunk is None or 2 * len(chunk.data) < len(message):
        return None
    return chunk


def counted_size(request: Buffer) -> int:
    """The message bytes of a serialized TrainRequest: its size, without the header of a Chunk."""
    chunk = _read_chunk(request, pb.TrainRequest)
    if chunk is None:
        return len(request)
    return max(len(chunk.data), len(request) - _MAX_HEADER_BYTES)


def _read_chunk(message: Buffer, event: Event) -> ChunkView | None:
    if not message or field_number(message[0]) != event.CHUNK_FIELD_NUMBER:
        return None
    viewed: Any = parse_with_views(event, message, _CHUNK_FIELDS)
    if viewed is None:
        return None
    parsed, views = viewed
    if not parsed.HasField("chunk"):  # the field has a different type, or a later one replaces it
        return None
    chunk = parsed.chunk
    return ChunkView(chunk.plan_id, chunk.offset, data=views.of(chunk.data), last=chunk.last)


class Assembly:
    """Reassembles one message from its chunks; `size` is the number of bytes so far.

    Args:
        plan_id: The id of the round plan to which all chunks must belong.
        max_bytes: The memory to reserve. It must follow from the experiment, and never from a size
            that a peer claims.
        aligned: The offset in the message that is placed at a multiple of 8 bytes in memory.
    """

    def __init__(self, plan_id: int, max_bytes: int, aligned: int = 0) -> None:
        self.plan_id = plan_id
        self._max_bytes = max_bytes
        padding = -aligned % _ALIGNMENT
        self._data = reserve(max_bytes + _ALIGNMENT)[padding:]
        self.size = 0

    @property
    def claimed_size(self) -> int:
        """The total size that the message's header states, or 0 if the header is malformed.

        The value is not verified, so use it only for display.
        """
        with suppress(ValueError):
            body_size, head_size = read_varint(self._data[: self.size], start=1)
            return head_size + body_size
        return 0

    def add(self, chunk: Chunk) -> memoryview | None:
        """Add the next chunk; return the message once it is complete, or raise MessageError."""
        data = chunk.data
        is_last = chunk.last
        offset = self.size
        if chunk.plan_id != self.plan_id:
            message = f"expected a chunk of plan {self.plan_id}, but got plan {chunk.plan_id}"
            raise MessageError(message, key="plan_id", code="unexpected")
        if chunk.offset != offset:
            message = f"expected a chunk at offset {offset}, but got offset {chunk.offset}"
            raise MessageError(message, key="offset", code="unexpected")
        min_bytes = 1 if is_last else MIN_CHUNK_BYTES
        if len(data) < min_bytes:
            message = f"a chunk must have at least {min_bytes} bytes, but has {len(data)}"
            raise MessageError(message, key="data", code="wrong-size")
        if offset + len(data) > self._max_bytes:
            raise too_large(offset + len(data), self._max_bytes)

        self.size += len(data)
        self._data[offset : self.size] = data
        release(self._data)
        return self._data[: self.size].toreadonly() if is_last else None


class StrayError(MessageError):
    """A message that is not a reply to the open plan. The device can still send its reply."""


def stray_reply_error(name: str, actual: int, expected: int) -> StrayError:
    """The error for a reply to a "round" or a "plan" other than the expected one."""
    message = (
        f"the reply is for {name} {actual}, but {name} {expected} is open; if it was too late, "
        "increase [devices] wait_budget, deadline_s or grace"
    )
    return StrayError(message, Status.FAILED_PRECONDITION, key=name, code="unexpected")


class Uploads:
    """Reassembles the replies of one round, using no more memory than one reply per device."""

    def __init__(self) -> None:
        self.dropped_bytes: Counter[_Stream] = Counter()
        self._assemblies: dict[_Stream, Assembly] = {}
        self._failed: set[_Stream] = set()

    def add(self, stream: _Stream, chunk: Chunk, plan_id: int, max_bytes: int) -> memoryview | None:
        """Add a stream's next chunk of its reply to a plan; return the message once it is complete.

        Chunks that follow a rejected one are dropped silently, because a straggler or a device
        that made one mistake has usually sent them already.

        Raises:
            StrayError: The chunk starts a reply to a different plan.
            MessageError: The chunk is out of order. The reply is lost.
        """
        is_stray = chunk.plan_id != plan_id
        if chunk.offset and (is_stray or stream in self._failed):
            # Empty chunks also count; otherwise a flood of them would never end.
            size = chunk.ByteSize() if isinstance(chunk, pb.Chunk) else len(chunk.data)
            self.dropped_bytes[stream] += max(size, MIN_CHUNK_BYTES)
            return None
        if is_stray:
            raise stray_reply_error("plan", chunk.plan_id, plan_id)

        assembly = self._assemblies.pop(stream, None)
        if assembly is None:
            assembly = Assembly(plan_id, max_bytes)
        self._failed.add(stream)  # the stream stays marked if `add` raises an error
        message = assembly.add(chunk)
        self._failed.remove(stream)
        if message is None:
            self._assemblies[stream] = assembly
        return message

    def received(self, stream: _Stream) -> int:
        """Return the size of a stream's incomplete reply: the offset at which it can resume."""
        return self._assemblies[stream].size if stream in self._assemblies else 0

    def fail(self, stream: _Stream) -> None:
        """Drop the stream's incomplete reply, including the chunks that have yet to arrive."""
        self._assemblies.pop(stream, None)
        self._failed.add(stream)

    def forget(self, stream: _Stream) -> None:
        """Drop the stream's incomplete reply; its devices may reply again from the start."""
        self._assemblies.pop(stream, None)
        self._failed.discard(stream)
