"""Fetch private states from devices. An upload continues at its offset after a reconnect."""

from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from weakref import WeakKeyDictionary

from comlad.algorithms.estimators import StateVectors
from comlad.errors import MessageError, Status
from comlad.rounds import StateRequest
from comlad.wire import (
    STATE_CHUNK_BYTES,
    decode_estimator_state,
    encode_state_request,
    estimator_state_bound,
    parse_state_chunk,
)
from comlad_server.connections._stream import Stream
from comlad_server.ledger import ByteCount, Direction, Purpose, count_state_message
from comlad_server.ledger.traffic_counter import TrafficCounter
from comlad_server.stages import Method


@dataclass(eq=False, slots=True)
class _Upload:
    """A state that has been requested, and the part of it that has arrived."""

    data: bytearray = field(default_factory=bytearray)
    stream: Stream | None = None  # the last stream that was asked
    has_begun: bool = False  # that stream has sent a chunk
    state: StateVectors | None = None  # once the upload is complete
    failure: str = ""  # set if that stream's response was useless; the next stream is asked again

    @property
    def is_unfinished(self) -> bool:
        return self.state is None and not self.failure

    def is_expected_from(self, stream: Stream) -> bool:
        return self.stream is stream and self.is_unfinished


class StateUploads:
    """The uploads of the private states that hooks want.

    Args:
        method: The run's method, which determines the size of a state.
        stream_of: Returns the stream of a device; None unless it is ready.
        traffic: Counts the messages, by default for the open round.
        wake: Called after each chunk, so that a wait for its state can end.
    """

    def __init__(
        self,
        method: Method,
        stream_of: Callable[[int], Stream | None],
        traffic: TrafficCounter,
        *,
        wake: Callable[[], None],
    ) -> None:
        self._method = method
        self._stream_of = stream_of
        self._traffic = traffic
        self._wake = wake
        self._uploads: dict[StateRequest, _Upload] = {}
        # The number of chunks that each stream may still send. Each request raises it.
        self._chunks_left = WeakKeyDictionary[Stream, int]()
        self._charged_to: ByteCount | None = None
        self._is_closed = False

        vectors = method.state.vector_count
        if method.state.has_optimizer:  # an optimizer also keeps a counter
            vectors += 1
        self._max_bytes = estimator_state_bound(method.width, vectors)

    def request(self, requests: Iterable[StateRequest]) -> None:
        """Start the uploads that are not yet in progress."""
        for request in requests:
            self._uploads.setdefault(request, _Upload())
        self.send_requests()

    def charge_to(self, byte_count: ByteCount | None) -> None:
        """Count messages for a closed round that waits for its states; None for the open round."""
        self._charged_to = byte_count

    def close(self) -> None:
        """Ignore all further chunks."""
        self._is_closed = True

    def keep_only(self, requests: Collection[StateRequest]) -> None:
        """Abandon all other uploads."""
        for request in self._uploads.keys() - requests:
            del self._uploads[request]

    def send_requests(self) -> None:
        """Ask each device's current stream for its missing state, unless it has been asked."""
        for request, upload in self._uploads.items():
            stream = self._stream_of(request.device)
            if upload.state is None and stream is not None and stream is not upload.stream:
                self._send_request(request, upload, stream)

    def receive(self, stream: Stream, data: bytes) -> None:
        """Receive a StateChunk. It is dropped if its upload was abandoned.

        Raises:
            MessageError: The chunk is malformed, was never requested, or exceeds a state's size.
        """
        if not self._is_closed:
            self._add_chunk(stream, data)
            self._wake()

    def _add_chunk(self, stream: Stream, data: bytes) -> None:
        chunk = parse_state_chunk(data)
        status = Status.RESOURCE_EXHAUSTED
        self._chunks_left[stream] = self._chunks_left.get(stream, 0) - 1
        if self._chunks_left[stream] < 0:
            raise MessageError("no state was requested from this stream", status, code="unexpected")
        upload = self._uploads.get(StateRequest(chunk.device_id, chunk.sha256))
        if upload is None or not upload.is_expected_from(stream):
            self._traffic.note(stream.peer, Direction.UP, Purpose.AUDITS, len(data))
            return

        self._count(Direction.UP, stream, chunk.device_id, data)
        if not upload.has_begun:
            if chunk.start not in (0, len(upload.data)):
                reason = f"the upload must start at 0 or {len(upload.data)}, not at {chunk.start}"
                raise MessageError(reason, key="start", code="unexpected")
            del upload.data[chunk.start :]
            upload.has_begun = True
        if len(upload.data) + len(chunk.data) > self._max_bytes:
            upload.data.clear()
            reason = f"the uploaded state exceeds {self._max_bytes} bytes"
            raise MessageError(reason, status, code="wrong-size")

        upload.data += chunk.data
        if chunk.last:
            self._decode(upload)

    def unfinished(self) -> set[StateRequest]:
        """The requests whose uploads have neither been completed nor failed."""
        return {request for request, upload in self._uploads.items() if upload.is_unfinished}

    def take(self, request: StateRequest) -> StateVectors | None:
        """Remove and return a complete state; None if it has not arrived."""
        state = self._uploads[request].state
        if state is not None:
            del self._uploads[request]
        return state

    def describe_failure(self, request: StateRequest) -> str:
        """The reason why a state has not arrived."""
        if failure := self._uploads[request].failure:
            return failure
        if self._stream_of(request.device) is None:
            return "it is disconnected"
        return "its upload is too slow"

    def _send_request(self, request: StateRequest, upload: _Upload, stream: Stream) -> None:
        upload.stream = stream
        upload.has_begun = False
        upload.failure = ""

        message = encode_state_request(request, offset=len(upload.data))
        with suppress(ConnectionError):
            stream.outbox.send(message)
            max_chunks = self._max_bytes // STATE_CHUNK_BYTES + 1
            self._chunks_left[stream] = self._chunks_left.get(stream, 0) + max_chunks
            self._count(Direction.DOWN, stream, request.device, message)

    def _decode(self, upload: _Upload) -> None:
        """Set the `state` or the `failure` of an upload whose last chunk has arrived."""
        data = memoryview(upload.data)
        upload.data = bytearray()
        try:
            state = decode_estimator_state(data, self._method.width, self._method.dtype)
        except MessageError:
            upload.failure = "its upload was invalid"
            return
        if state:
            upload.state = state
        else:
            upload.failure = "it no longer has that state"

    def _count(self, direction: Direction, stream: Stream, device: int, message: bytes) -> None:
        counter = self._traffic.counter(stream, self._charged_to)
        count_state_message(counter, direction, stream.devices, device, message)
