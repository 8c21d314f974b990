"""The stream of each connected device process, and the table of all streams.

A `Stream` knows its process, queues messages in its `Outbox`, and measures their progress with its
`TransferCounter`. It makes no decisions about rounds.
"""

import asyncio
import secrets
import time
from collections import deque
from collections.abc import (
    Awaitable,
    Callable,
    Collection,
    Coroutine,
    Hashable,
    Iterator,
    Mapping,
    Set,
)
from contextlib import suppress
from typing import NamedTuple

import grpc
import grpc.aio

from comlad.errors import MessageError, Status
from comlad.system.tcp import TcpCounter, parse_peer
from comlad.system.tls import PeerIdentity
from comlad.wire.chunks import ChunkSizer
from comlad.wire.control import ReadyClaims
from comlad.wire.program_claim import UNKNOWN, ProgramClaim
from comlad_server.coordinator import Coordinator
from comlad_server.ledger.accounts import Purpose
from comlad_server.ledger.byte_count import OutgoingMessage
from comlad_server.network.connections.refusals import protocol_error
from comlad_server.network.security.limits import RejectionBudget
from comlad_server.network.socket_counters.traffic_counter import TrafficCounter
from comlad_server.training.broadcast import Broadcast
from comlad_server.training.round_phases import OpenRound

# The number of small messages that may be queued for each device of a process, and again for the
# process itself, since some messages concern no single device.
_MAX_QUEUED = 32
# gRPC answers keepalive pings even if the program is stuck, so their traffic is not a sign of life.
_KEEPALIVE_BYTES_PER_S = 200


class Stream:
    """The server's end of the gRPC stream to one device process.

    Args:
        devices: The ids of the process's devices. Messages refer to a device by its *slot*, which
            is its index in this tuple.
        write: Sends one encoded message. It raises `grpc.aio.BaseError` if the peer is gone.
        peer: The address of the process, as gRPC reports it.
        process_key: The secret that identifies the process when it reconnects. It is empty if the
            `Join` message did not contain one.
        identity: The devices that the process's certificate names; None without TLS.
        claim: The version and the role that the process has stated.
        wants_model: True if the process has asked for the final model.

    Attributes:
        outbox: Sends messages to the process.
        transfer: Counts the bytes in both directions.
        token: Identifies the stream in the process's other gRPC calls, such as downloads.
        backoff_keys: The device ids and, with TLS, the certificate's identity. If the server cuts
            off the stream, it refuses new streams with any of them for a while.
        rejections: Limits the number of rejected messages on this stream.
        wants_unused: True if the process has asked to be told when its update is not used.
        join_purpose: The purpose of the stream's handshake and of its dataset.
        end_reason: The error that was passed to `abort`, if any.
    """

    def __init__(
        self,
        devices: tuple[int, ...],
        write: Callable[[bytes], Awaitable[None]],
        peer: str = "",
        process_key: bytes = b"",
        *,
        identity: PeerIdentity | None = None,
        claim: ProgramClaim | None = None,
        wants_model: bool = False,
    ) -> None:
        self.devices = devices
        self.peer = peer
        self.process_key = process_key
        self.transfer = TransferCounter()
        self.outbox = Outbox(devices, write, self.transfer)
        self.token = secrets.token_bytes(16)
        self.backoff_keys: tuple[Hashable, ...] = devices
        if identity is not None:  # a suspended certificate must not rejoin with different ids
            self.backoff_keys = (*devices, identity)
        self.rejections = RejectionBudget(len(devices))
        self.claim = claim or ProgramClaim()
        self.wants_model = wants_model
        self.wants_unused = False
        self.join_purpose = Purpose.SETUP
        self.end_reason: MessageError | None = None
        self._reader: asyncio.Task[None] | None = None

    @property
    def host(self) -> str:
        """The IP address of the process, or of the proxy or tunnel through which it connects."""
        endpoint = parse_peer(self.peer)
        return UNKNOWN if endpoint is None else endpoint[0]

    @property
    def address(self) -> str:
        """The HOST:PORT of the connection, for messages."""
        endpoint = parse_peer(self.peer)
        if endpoint is None:
            return UNKNOWN
        host, port = endpoint
        return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"

    def has_process_key(self, process_key: bytes) -> bool:
        """Return True if a key is that of the stream's process. An empty key never is."""
        return bool(process_key) and secrets.compare_digest(process_key, self.process_key)

    def start_counting(self, traffic: TrafficCounter) -> None:
        """Charge the connection to the stream's devices, once their join has been accepted."""
        self.join_purpose = traffic.join_purpose(self)
        self.transfer.tcp = traffic.add(self)

    def start_reading(self, read_all: Coroutine[None, None, None]) -> asyncio.Task[None]:
        """Run `read_all` in a task, which is cancelled if the server ends the stream."""
        self._reader = asyncio.create_task(read_all)
        return self._reader

    def receive_ready(self, claims: ReadyClaims) -> None:
        """Apply the `Ready` message, which names the model that the process already has."""
        self.wants_unused = claims.wants_unused
        self.outbox.start_from(claims.model_id, claims.buffers_id)

    def send_round(
        self,
        broadcast: Broadcast,
        count: Callable[[OutgoingMessage], None],
        base_id: int | None = None,
        offset: int = 0,
    ) -> None:
        """Queue a round as in `Outbox.queue_round`, and allow the process one more reply."""
        self.outbox.queue_round(broadcast, count, base_id, offset)
        self.rejections.round_sent()

    async def flush_and_end(self, message: bytes) -> None:
        """Drop the current round, send the queued messages and a final one, and end the stream."""
        await self.outbox.send_last(message)
        self._stop_reading()

    def abort(self, reason: MessageError) -> None:
        """End the stream with an error, without sending the queued messages."""
        self.end_reason = reason
        self._stop_reading()

    def _stop_reading(self) -> None:
        if self._reader is not None:
            self._reader.cancel()


class _QueuedRound(NamedTuple):
    model_id: int
    buffers_id: int
    messages: Iterator[tuple[bytes, bool]]  # the flag marks the last message


class Outbox:
    """The unsent messages of one stream.

    Messages are queued and written by a background task, so a slow process never blocks a round.
    Small messages are sent first. They are followed by the `Checkpoints` message, which lists the
    rounds that the server has saved, and then by the chunks of the `Round` message.

    Args:
        devices: The ids of the process's devices.
        write: Sends one encoded message. It raises `grpc.aio.BaseError` if the peer is gone.
        transfer: Counts the messages that were sent, and chooses the size of chunks.

    Attributes:
        buffers_id: The id of the buffers that the process has; None if it does not keep them.
    """

    def __init__(
        self,
        devices: tuple[int, ...],
        write: Callable[[bytes], Awaitable[None]],
        transfer: TransferCounter,
    ) -> None:
        self._devices = devices
        self._transfer = transfer
        self._write = write
        self._queue: deque[bytes] = deque()
        self._checkpoints: bytes | None = None  # the unsent checkpoint list
        self._round: _QueuedRound | None = None
        self._model_id: int | None = None  # of the last model that was sent completely
        self._supports_compression = False
        self.buffers_id: int | None = None
        self._writer: asyncio.Task[None] | None = None

    def start_from(self, model_id: int | None, buffers_id: int | None = None) -> None:
        """Note the model and the buffers that the process has, according to its `Ready` message.

        By sending a model id, the process also declares that it supports a compressed downlink.
        """
        self._model_id = model_id
        self._supports_compression = model_id is not None
        self.buffers_id = buffers_id

    def base_id_for(self, broadcast: Broadcast) -> int | None:
        """Return the id of the base model for a delta; None if the process needs the full model."""
        if broadcast.is_compressed and not self._supports_compression:
            return None
        return self._model_id

    def queue_round(
        self,
        broadcast: Broadcast,
        count: Callable[[OutgoingMessage], None],
        base_id: int | None = None,
        offset: int = 0,
    ) -> None:
        """Queue a round, replacing any round that has not been sent completely.

        Args:
            broadcast: The encoded round.
            count: Receives the sizes of each message, just before it is passed to gRPC.
            base_id: The id of the model from which a delta may start. None sends the full model.
            offset: The byte position from which an interrupted transfer continues.
        """
        messages = broadcast.messages(
            self._devices, base_id, count, offset, self._transfer.chunk_sizer.next_size
        )
        self._round = _QueuedRound(broadcast.model_id, broadcast.buffers_id, messages)
        self._wake_writer()

    def drop_round(self) -> None:
        self._round = None

    def send(self, message: bytes) -> None:
        """Queue a small message ahead of the round; raises ConnectionError if too many wait."""
        if len(self._queue) >= _MAX_QUEUED * (1 + len(self._devices)):
            raise ConnectionError("the device process does not read its messages")
        self._queue.append(message)
        self._wake_writer()

    def send_checkpoints(self, message: bytes, *, now: bool = True) -> None:
        """Queue the checkpoint list, replacing any unsent list.

        With `now=False`, the list is not sent until a different message is queued.
        """
        self._checkpoints = message
        if now:
            self._wake_writer()

    async def send_last(self, message: bytes) -> None:
        """Drop the current round, and wait until the queued messages and a final one are sent."""
        self._checkpoints = None
        self._round = None
        with suppress(ConnectionError):
            self.send(message)
        if self._writer is not None:
            await asyncio.wait([self._writer])

    def discard_unsent(self) -> None:
        """Drop unsent messages, after the stream has ended."""
        self._round = None  # frees the model
        if self._writer is not None:
            self._writer.cancel()

    def _wake_writer(self) -> None:
        if self._writer is None or self._writer.done():
            self._writer = asyncio.create_task(self._write_all())

    async def _write_all(self) -> None:
        try:
            while (message := self._next_message()) is not None:
                await self._write(message)
                self._transfer.count_sent(len(message))
        except grpc.aio.BaseError:  # the peer is gone
            self._queue.clear()
            self._checkpoints = None
            self._round = None

    def _next_message(self) -> bytes | None:
        if self._queue:
            return self._queue.popleft()
        if self._checkpoints is not None:
            message = self._checkpoints
            self._checkpoints = None
            return message
        if self._round is None:
            return None

        message, is_last = next(self._round.messages)
        # Record the model before the write returns, because the reply may arrive even earlier.
        if is_last:
            self._model_id = self._round.model_id
            if self.buffers_id is not None:
                self.buffers_id = self._round.buffers_id
            self._round = None
        return message


class TransferCounter:
    """Counts the bytes of one stream and its downloads. The run's totals are in `TrafficCounter`.

    Attributes:
        chunk_sizer: Chooses the size of the chunks of rounds and downloads.
        tcp: Reads the kernel's byte counters of the connection; None if they are unavailable.
    """

    def __init__(self) -> None:
        self._message_bytes = 0  # of all complete messages so far, in both directions
        self._measured_bytes = 0
        self.chunk_sizer = ChunkSizer(time.monotonic)
        self.tcp: TcpCounter | None = None  # set once the stream's join has been accepted

    def count_sent(self, size: int) -> None:
        """Count a message that gRPC has accepted, on this stream or in one of its downloads."""
        self._message_bytes += size
        self.chunk_sizer.record(size)

    def count_received(self, size: int) -> None:
        self._message_bytes += size

    def was_active(self, seconds: float) -> bool:
        """Return True if data has flowed since the previous call, which was `seconds` ago.

        Incomplete messages count only if the kernel's TCP counters are available.
        """
        # A proxy may route a download over a different connection than the stream.
        tcp_bytes = 0 if self.tcp is None else self.tcp.transferred()
        total_bytes = tcp_bytes + self._message_bytes
        new_bytes = total_bytes - self._measured_bytes
        self._measured_bytes = total_bytes
        return new_bytes > _KEEPALIVE_BYTES_PER_S * seconds


class StreamTable:
    """The streams that have joined and not yet left. Only `StreamLifecycle` changes the table."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self._by_token: dict[bytes, Stream] = {}
        self._by_device: dict[int, Stream] = {}
        self._ready: set[Stream] = set()

    @property
    def joined(self) -> Collection[Stream]:
        """All streams, in the order in which they joined."""
        return self._by_token.values()

    @property
    def by_device(self) -> Mapping[int, Stream]:
        """The stream of each device that has joined. The mapping stays up to date."""
        return self._by_device

    @property
    def ready(self) -> Set[Stream]:
        """The streams that have sent Ready, and receive rounds."""
        return self._ready

    def __contains__(self, stream: Stream) -> bool:
        return stream.token in self._by_token

    def stream_of(self, device: int) -> Stream | None:
        """The stream of a device; None unless that stream has sent Ready."""
        return self._by_device[device] if device in self._coordinator.connected else None

    def stream_for_token(self, token: bytes, identity: PeerIdentity | None) -> Stream:
        """Find a stream by its token; raises MessageError unless it belongs to the caller."""
        if (stream := self._by_token.get(token)) is None:  # it may have ended a moment ago
            reason = "no stream with this token is open; use the token from the latest Welcome"
            raise MessageError(reason, Status.UNAVAILABLE, key="token", code="unknown-name")
        if identity is not None and not all(device in identity for device in stream.devices):
            reason = f"the token is for devices that the certificate of {identity} does not name"
            raise protocol_error(reason, Status.PERMISSION_DENIED, "token")
        return stream

    def overlapping(self, stream: Stream) -> list[Stream]:
        """The streams that currently have any device of a new stream, each once."""
        streams = [
            self._by_device[device] for device in stream.devices if device in self._by_device
        ]
        return list(dict.fromkeys(streams))

    def participating(self, opened: OpenRound | None) -> Collection[Stream]:
        """The ready streams with a participant of the open round; between rounds, all of them."""
        if opened is None or opened.cohort.participants is None:
            return self._ready
        connected = self._coordinator.connected
        participants = opened.cohort.participants
        return {self._by_device[device] for device in participants if device in connected}

    def add(self, stream: Stream) -> None:
        self._by_device.update(dict.fromkeys(stream.devices, stream))
        self._by_token[stream.token] = stream

    def mark_ready(self, stream: Stream) -> None:
        self._ready.add(stream)

    def remove(self, stream: Stream) -> None:
        del self._by_token[stream.token]
        for device in stream.devices:
            del self._by_device[device]
        self._ready.discard(stream)
