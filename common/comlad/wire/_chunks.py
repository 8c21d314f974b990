"""Reassemble large messages from chunks: rounds on a device, and replies on the server."""

from collections import Counter
from collections.abc import Set
from contextlib import suppress
from itertools import filterfalse
from typing import NamedTuple

from google.protobuf.message import DecodeError

from comlad.compression import Buffer
from comlad.errors import MessageError, Status
from comlad.process.memory import release, reserve
from comlad.v1 import training_pb2 as pb
from comlad.wire._pieces import MIN_CHUNK_BYTES, read_varint, split_field, too_large

# For smaller chunks, copying the data is faster than locating it.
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
    """A view of the Chunk in `field`, if that is the only field of a large message."""
    if len(message) < _VIEWED_BYTES or message[0] >> 3 != field:
        return None
    try:
        _, (body,) = split_field(memoryview(message), field, 1)
        rest, (data,) = split_field(body, pb.Chunk.DATA_FIELD_NUMBER, 4)
        chunk = pb.Chunk.FromString(rest)
    except (ValueError, DecodeError):
        return None
    if len(rest) > len(data):  # unknown fields, which must count toward the flood limit
        return None
    return ChunkView(chunk.plan_id, chunk.offset, data, chunk.last)


class Assembly:
    """An incomplete message for a plan, of which `size` bytes have arrived.

    `max_bytes` are reserved, so they must follow from the experiment and never from a peer's claim.
    `aligned` is the offset of the message's 8-byte numbers, which are aligned in memory.
    """

    def __init__(self, plan_id: int, max_bytes: int, aligned: int = 0) -> None:
        self.plan_id = plan_id
        self._max_bytes = max_bytes
        self._data = reserve(max_bytes + 8)[-aligned % 8 :]
        self.size = 0

    @property
    def claimed_size(self) -> int:
        """The size that follows the message's tag, for display only; 0 if it is malformed."""
        with suppress(ValueError):
            return sum(read_varint(self._data[: self.size], 1))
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
        if len(data) < (least := 1 if is_last else MIN_CHUNK_BYTES):
            message = f"a chunk must have at least {least} bytes, but has {len(data)}"
            raise MessageError(message, key="data", code="wrong-size")
        if offset + len(data) > self._max_bytes:
            raise too_large(offset + len(data), self._max_bytes)
        self.size += len(data)
        self._data[offset : self.size] = data
        release(self._data)
        return self._data[: self.size].toreadonly() if is_last else None


class StrayError(MessageError):
    """A message that is not a reply to the open plan. The device can still send its reply."""


def not_open(name: str, found: int, expected: int) -> StrayError:
    """The error for a reply to a "round" or a "plan" other than the expected one."""
    message = f"the reply is for {name} {found}, but {name} {expected} is open"
    if name == "plan" or found < expected:
        hint = "if it was too late, increase [devices] deadline_s, grace or max_staleness"
        message += f"; {hint}"
    return StrayError(message, Status.FAILED_PRECONDITION, key=name, code="unexpected")


class Uploads:
    """Reassembles the replies of one round, using no more memory than one reply per device."""

    def __init__(self) -> None:
        self.dropped_bytes: Counter[_Stream] = Counter()
        self._assemblies: dict[_Stream, Assembly] = {}
        self._failed: set[_Stream] = set()

    def take_over(self, previous: "Uploads", late: Set[int]) -> None:
        """Continue the previous round's incomplete replies of the devices that are `late`."""
        streams = filterfalse(late.isdisjoint, previous._assemblies)
        self._assemblies = {stream: previous._assemblies[stream] for stream in streams}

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
            raise not_open("plan", chunk.plan_id, plan_id)
        assembly = self._assemblies.pop(stream, None) or Assembly(plan_id, max_bytes)
        self._failed.add(stream)
        message = assembly.add(chunk)
        self._failed.remove(stream)
        if message is None:
            self._assemblies[stream] = assembly
        return message

    def received(self, stream: _Stream) -> int:
        """The bytes of a stream's incomplete reply, from which it continues after a reconnect."""
        return self._assemblies[stream].size if stream in self._assemblies else 0

    def fail(self, stream: _Stream) -> None:
        """Drop the stream's incomplete reply, including the chunks that have yet to arrive."""
        self._assemblies.pop(stream, None)
        self._failed.add(stream)

    def forget(self, stream: _Stream) -> None:
        """Drop the stream's incomplete reply; its devices may reply again from the start."""
        self._assemblies.pop(stream, None)
        self._failed.discard(stream)
