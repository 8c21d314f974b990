"""Join the chunks of large messages: of rounds at a device, of replies at the server."""

from collections import Counter
from typing import NamedTuple

from google.protobuf.message import DecodeError

from comlad.compression import Buffer
from comlad.errors import MessageError, Status
from comlad.process.memory import release, reserve
from comlad.v1 import training_pb2 as pb
from comlad.wire._pieces import split_field

# Limits the work that a malicious peer can cause with short chunks.
MIN_CHUNK_BYTES = 2**14
# A shorter one takes less time to copy than to find.
_VIEWED_BYTES = 2**17

_Stream = tuple[int, ...]


class ChunkView(NamedTuple):
    """The fields of a Chunk, with a view of its data, which protobuf would copy twice."""

    plan_id: int
    offset: int
    data: memoryview
    last: bool


Chunk = pb.Chunk | ChunkView


def view_chunk(message: Buffer, field: int) -> ChunkView | None:
    """The Chunk that is this field of a long message, and its only one; else None."""
    if len(message) < _VIEWED_BYTES or message[0] >> 3 != field:
        return None
    try:
        _, (body,) = split_field(memoryview(message), field, 1)
        rest, (data,) = split_field(body, pb.Chunk.DATA_FIELD_NUMBER, 4)
        chunk = pb.Chunk.FromString(rest)
    except (ValueError, DecodeError):
        return None
    if len(rest) > len(data):  # unknown fields, which must count towards a flood
        return None
    return ChunkView(chunk.plan_id, chunk.offset, data, chunk.last)


class Assembly:
    """An incomplete message; its memory grows as its chunks arrive.

    Args:
        plan_id: The plan of its Round or Reply.
        max_bytes: The largest valid message, for which addresses are reserved: by the experiment,
            never by a claim of the peer.
        aligned: The offset in the message of numbers of 8 bytes, to be aligned in memory.
    """

    def __init__(self, plan_id: int, max_bytes: int, aligned: int = 0) -> None:
        self.plan_id = plan_id
        self._max_bytes = max_bytes
        self._data, self._size = reserve(max_bytes + 8)[-aligned % 8 :], 0

    def add(self, chunk: Chunk) -> memoryview | None:
        """Add the next chunk; returns the message after the last one.

        Raises:
            MessageError: It is not the next chunk, too short or too long. The message is lost.
        """
        data, is_last, offset = chunk.data, chunk.last, self._size
        if chunk.plan_id != self.plan_id:
            raise MessageError(f"a chunk of plan {chunk.plan_id}: must be of {self.plan_id}")
        if chunk.offset != offset:
            raise MessageError(f"a chunk at offset {chunk.offset}: must be at {offset}")
        if len(data) < (least := 1 if is_last else MIN_CHUNK_BYTES):
            raise MessageError(f"a chunk of {len(data)} bytes: must be at least {least}")
        if offset + len(data) > self._max_bytes:
            raise MessageError(
                f"chunks of {offset + len(data)} bytes: must be at most {self._max_bytes} in all",
                Status.RESOURCE_EXHAUSTED,
            )
        self._size += len(data)
        self._data[offset : self._size] = data
        release(self._data)
        return self._data[: self._size].toreadonly() if is_last else None


class Download:
    """Receives the rounds that a device process is sent in chunks.

    Args:
        max_bytes: The largest valid message.
        aligned: The offset in the message of numbers of 8 bytes, to be aligned in memory.
    """

    def __init__(self, max_bytes: int, aligned: int = 0) -> None:
        self._max_bytes, self._aligned = max_bytes, aligned
        self._assembly: Assembly | None = None

    def add(self, chunk: Chunk) -> memoryview | None:
        """Add the next chunk; returns the message after the last one.

        The first chunk of another message replaces an incomplete one, which the server broke off.

        Raises:
            MessageError: It is not the next chunk.
        """
        if self._assembly is None or not chunk.offset:
            self._assembly = Assembly(chunk.plan_id, self._max_bytes, self._aligned)
        message = self._assembly.add(chunk)
        if message is not None:
            self._assembly = None
        return message


class StrayError(MessageError):
    """A message that is no reply to the open plan, so that the device can still reply to it."""


class Uploads:
    """Receives the replies to a plan that are sent in chunks.

    Together they take no more memory than the replies of all devices.

    Args:
        plan_id: The plan.
    """

    def __init__(self, plan_id: int) -> None:
        self.dropped_bytes: Counter[_Stream] = Counter()
        self._plan_id = plan_id
        self._assemblies: dict[_Stream, Assembly] = {}
        self._failed: set[_Stream] = set()

    def add(self, stream: _Stream, chunk: Chunk, max_bytes: int) -> memoryview | None:
        """Add a stream's next chunk; returns the message after the last one.

        The chunks after a rejected one are dropped without an error: a device that is late, or
        made one mistake, has usually sent them already.

        Args:
            stream: The devices of the stream.
            chunk: As received.
            max_bytes: The largest valid message.

        Raises:
            StrayError: It begins a reply to another plan.
            MessageError: It is not the next chunk; the reply is lost.
        """
        is_stray = chunk.plan_id != self._plan_id
        if chunk.offset and (is_stray or stream in self._failed):
            # Empty chunks count, too, or a flood of them would never end.
            size = chunk.ByteSize() if isinstance(chunk, pb.Chunk) else len(chunk.data)
            self.dropped_bytes[stream] += max(size, MIN_CHUNK_BYTES)
            return None
        if is_stray:
            raise StrayError(
                f"a reply to plan {chunk.plan_id}: plan {self._plan_id} is open",
                Status.FAILED_PRECONDITION,
            )
        assembly = self._assemblies.pop(stream, None) or Assembly(self._plan_id, max_bytes)
        self._failed.add(stream)
        message = assembly.add(chunk)
        self._failed.remove(stream)
        if message is None:
            self._assemblies[stream] = assembly
        return message

    def fail(self, stream: _Stream) -> None:
        """Drop the stream's incomplete reply, also the chunks that are still to come."""
        self._assemblies.pop(stream, None)
        self._failed.add(stream)

    def forget(self, stream: _Stream) -> None:
        """Drop the state of a stream that ended; its devices may reply again on another one."""
        self._assemblies.pop(stream, None)
        self._failed.discard(stream)
