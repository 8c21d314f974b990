"""Send messages to one device process without waiting for it."""

import asyncio
import secrets
import time
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Coroutine, Hashable, Iterator
from contextlib import suppress
from typing import NamedTuple

import grpc
import grpc.aio

from comlad.errors import MessageError
from comlad.system.tcp import TcpCounter, parse_peer
from comlad.system.tls import PeerIdentity
from comlad.wire import UNKNOWN, ChunkSizer, ProgramClaim, ReadyClaims
from comlad_server.ledger import OutgoingMessage, Purpose
from comlad_server.ledger.traffic_counter import TrafficCounter
from comlad_server.messages import Broadcast
from comlad_server.security.limits import RejectionBudget

# The number of small messages that may be queued for each device of a process, and again for the
# process itself, since some messages concern no single device.
_MAX_QUEUED = 32


class _QueuedRound(NamedTuple):
    model_id: int
    messages: Iterator[tuple[bytes, bool]]  # the flag marks the last message


class Stream:
    """The server's end of the gRPC stream to one device process.

    Messages are queued and written by a background task, so a slow process never blocks a round.
    Small messages are sent first. They are followed by the `Checkpoints` message, which lists the
    rounds that the server has saved, and then by the chunks of the `Round` message.

    Args:
        devices: The ids of the process's devices. Messages refer to a device by its *slot*, which
            is its index in this tuple.
        write: Sends one encoded message. It raises `grpc.aio.BaseError` if the peer is gone.
        peer: The address of the process, as gRPC reports it.
        process_key: The secret that identifies the process when it reconnects. It is empty if the
            `Join` message did not contain one.
        identity: The devices that the process's certificate names; None without TLS.
        claim: The version and the role that the process has stated.
        wants_model: True if the process has asked for the final model, until it confirms it.

    Attributes:
        message_bytes: The total size of all complete messages so far, in both directions.
        chunk_sizer: Chooses the size of the chunks of rounds and downloads.
        token: Identifies the stream in the process's other gRPC calls, such as downloads.
        backoff_keys: The device ids and, with TLS, the certificate's identity. If the server cuts
            off the stream, it refuses new streams with any of them for a while.
        rejections: Limits the number of rejected messages on this stream.
        recovered: The ids of the devices that have fetched their estimator state.
        state_chunks_left: The number of `StateChunk` messages that the process may still send.
            Each request for a private state raises it.
        wants_unused: True if the process has asked to be told when its update is not used.
        last_reported_round: The round of the last `Report` message; -1 before the first one.
        join_purpose: The purpose of the stream's handshake and of its dataset.
        fetched: The furthest position that was sent of each download, by its digest.
        end_reason: The error that was passed to `abort`, if any.
        tcp: Reads the kernel's byte counters of the connection; None if they are unavailable.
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
        self.message_bytes = 0
        self.chunk_sizer = ChunkSizer(time.monotonic)
        self.token = secrets.token_bytes(16)
        self.backoff_keys: tuple[Hashable, ...] = devices
        if identity is not None:  # a suspended certificate must not rejoin with different ids
            self.backoff_keys = (*devices, identity)
        self.rejections = RejectionBudget(len(devices))
        self.recovered: set[int] = set()
        self.state_chunks_left = 0
        self.claim = claim or ProgramClaim()
        self.wants_model = wants_model
        self.wants_unused = False
        self.last_reported_round = -1
        self.join_purpose = Purpose.SETUP
        self.fetched: Counter[bytes] = Counter()
        self.end_reason: MessageError | None = None
        self.tcp: TcpCounter | None = None

        self._write = write
        self._queue: deque[bytes] = deque()
        self._checkpoints: bytes | None = None  # the unsent checkpoint list
        self._round: _QueuedRound | None = None
        self._model_id: int | None = None  # of the last model that was sent completely
        self._supports_compression = False
        self._reader: asyncio.Task[None] | None = None
        self._writer: asyncio.Task[None] | None = None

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

    def start_counting(self, traffic: TrafficCounter) -> None:
        """Charge the connection to the stream's devices, once their join has been accepted."""
        self.join_purpose = traffic.join_purpose(self)
        self.tcp = traffic.add(self)

    def start_reading(self, read_all: Coroutine[None, None, None]) -> asyncio.Task[None]:
        """Run `read_all` in a task, which is cancelled if the server ends the stream."""
        self._reader = asyncio.create_task(read_all)
        return self._reader

    def receive_ready(self, claims: ReadyClaims) -> None:
        """Apply the `Ready` message, which names the model that the process already has.

        By sending a model id, the process also declares that it supports a compressed downlink.
        """
        self.wants_unused = claims.wants_unused
        self._model_id = claims.model_id
        self._supports_compression = claims.model_id is not None

    def base_id_for(self, broadcast: Broadcast) -> int | None:
        """Return the id of the base model for a delta; None if the process needs the full model."""
        if broadcast.is_compressed and not self._supports_compression:
            return None
        return self._model_id

    def send_round(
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
            self.devices, base_id, count, offset, self.chunk_sizer.next_size
        )
        self._round = _QueuedRound(broadcast.model_id, messages)
        self.rejections.round_sent()
        self._wake_writer()

    def drop_round(self) -> None:
        self._round = None

    def count_sent(self, size: int) -> None:
        """Count a message that gRPC has accepted, on this stream or in one of its downloads."""
        self.message_bytes += size
        self.chunk_sizer.record(size)

    def count_received(self, size: int) -> None:
        self.message_bytes += size

    def transferred(self) -> int:
        """Return the number of bytes that were sent and received so far.

        Incomplete messages are included only if the kernel's TCP counters are available.
        """
        return self.message_bytes if self.tcp is None else self.tcp.transferred()

    def send(self, message: bytes) -> None:
        """Queue a small message ahead of the round; raises ConnectionError if too many wait."""
        if len(self._queue) >= _MAX_QUEUED * (1 + len(self.devices)):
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

    async def flush_and_end(self, message: bytes) -> None:
        """Drop the current round, send the queued messages and a final one, and end the stream."""
        self._checkpoints = None
        self._round = None
        with suppress(ConnectionError):
            self.send(message)
        if self._writer is not None:
            await asyncio.wait([self._writer])
        self._stop_reading()

    def abort(self, reason: MessageError) -> None:
        """End the stream with an error, without sending the queued messages."""
        self.end_reason = reason
        self._stop_reading()

    def discard_unsent(self) -> None:
        """Drop unsent messages, after the stream has ended."""
        self._round = None  # frees the model
        if self._writer is not None:
            self._writer.cancel()

    def _stop_reading(self) -> None:
        if self._reader is not None:
            self._reader.cancel()

    def _wake_writer(self) -> None:
        if self._writer is None or self._writer.done():
            self._writer = asyncio.create_task(self._write_all())

    async def _write_all(self) -> None:
        try:
            while (message := self._next_message()) is not None:
                await self._write(message)
                self.count_sent(len(message))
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
            self._round = None
        return message
