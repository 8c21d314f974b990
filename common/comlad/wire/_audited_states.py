"""The messages with which an audit fetches the estimator state that a device committed to."""

from collections.abc import Iterator, Sequence

from comlad.audit import StateRequest
from comlad.errors import MessageError
from comlad.estimators import StateVectors
from comlad.runs import ByteCount, Direction, MessagePart
from comlad.v1 import training_pb2 as pb
from comlad.wire._arrays import encode_dataset
from comlad.wire._control import parse_request
from comlad.wire._pieces import starts_with_field, total_size, windows

# Below the smallest message limit that a server can have.
STATE_CHUNK_BYTES = 2**15

_FRAMING = 64


def encode_state_request(request: StateRequest) -> bytes:
    message = pb.StateRequest(device_id=request.device, sha256=request.digest)
    return pb.TrainResponse(state_request=message).SerializeToString()


def state_chunks(request: StateRequest, state: StateVectors | None) -> Iterator[bytes]:
    """Yield the response to a request; `state` is None if the device no longer has it."""
    (device, digest), pieces = request, encode_dataset(state or {}).pieces
    left = total_size(pieces)
    for data in windows(pieces, STATE_CHUNK_BYTES) if left else [b""]:
        left -= len(data)
        chunk = pb.StateChunk(device_id=device, sha256=digest, data=data, last=not left)
        yield pb.TrainRequest(state_chunk=chunk).SerializeToString()


def is_state_chunk(data: bytes) -> bool:
    """Return True if a serialized TrainRequest starts with a StateChunk."""
    return starts_with_field(data, pb.TrainRequest.STATE_CHUNK_FIELD_NUMBER)


def parse_state_chunk(data: bytes) -> pb.StateChunk:
    """Parse a StateChunk; raises MessageError if it is too large or malformed."""
    request = parse_request(data, STATE_CHUNK_BYTES + _FRAMING)
    if not request.HasField("state_chunk"):
        raise MessageError("a StateChunk must be the only event in its message", key="event")
    return request.state_chunk


def count_state_message(
    byte_count: ByteCount, direction: Direction, stream: Sequence[int], device: int, message: bytes
) -> None:
    """Count a StateRequest or StateChunk as message bytes of a device, but not as payload."""
    part = MessagePart(stream.index(device), 0, len(message))
    byte_count.add_message(direction, [tuple(stream)], len(message), parts=[part])
