"""Send messages to one device process without waiting for it."""

import asyncio
import secrets
from collections import deque
from collections.abc import Awaitable, Callable, Hashable, Iterator
from contextlib import suppress
from typing import NamedTuple

import grpc.aio

from comlad.errors import MessageError
from comlad.process.tcp import TcpCounter
from comlad.runs import MessageCounter
from comlad.wire import Broadcast
from comlad_server._limits import RejectionBudget

# The number of small messages per device that may be queued for a process that does not read.
_MAX_QUEUED = 32


class _QueuedRound(NamedTuple):
    model_id: int
    messages: Iterator[tuple[bytes, bool]]  # the flag marks the last message


class Stream:
    """The server's end of a gRPC stream; writes in the background, so that no round waits."""

    def __init__(
        self,
        devices: tuple[int, ...],
        write: Callable[[bytes], Awaitable[None]],
        peer: str = "",
        process_key: bytes = b"",
    ) -> None:
        self.devices = devices  # by slot
        self.peer = peer  # the address, as gRPC reports it
        self.process_key = process_key  # empty if Join has none
        self.message_bytes = 0  # of all messages so far, in both directions
        self.token = secrets.token_bytes(16)  # identifies the stream in other calls
        self.backoff_keys: tuple[Hashable, ...] = devices  # suspended if the stream is cut off
        self.rejections = RejectionBudget(len(devices))
        self.recovered: set[int] = set()  # devices that were sent their estimator state
        self.due_chunks = 0  # an upper bound on the state chunks that audits have requested
        self.wants_model = False  # true from a Join that asks for it until it is confirmed
        self.last_reported = -1  # the round of the last Report
        self.interface: str | None = None  # the network interface, if these are counted
        self.end_reason: MessageError | None = None  # sent to the peer if the server ends it
        self.on_end: Callable[[], object] = lambda: None
        self.tcp: TcpCounter | None = None  # None if the connection cannot be counted
        self.meter: MessageCounter | None = None  # counts messages once the kernel has sent them

        self._write = write  # raises grpc.aio.BaseError if the peer is gone
        self._queue: deque[bytes] = deque()
        self._checkpoints: bytes | None = None  # the unsent checkpoint list
        self._round: _QueuedRound | None = None
        self._model_id: int | None = None  # of the last model that was sent completely
        self._takes_updates = False
        self._writer: asyncio.Task[None] | None = None

    def set_model(self, model_id: int | None) -> None:
        """Record the model that the process claims to have already."""
        self._model_id = model_id
        self._takes_updates = model_id is not None

    def base_for(self, broadcast: Broadcast) -> int | None:
        """The id of the process's model, if it can receive this round as a change to that model."""
        if broadcast.has_updates and not self._takes_updates:
            return None
        return self._model_id

    def send_round(
        self,
        broadcast: Broadcast,
        byte_count: Callable[[], MessageCounter],
        base: int | None = None,
        offset: int = 0,
    ) -> None:
        """Queue a round from byte `offset` on, in place of any unfinished one.

        Without a `meter`, each message is charged to `byte_count()` when it is passed to gRPC.
        """
        messages = broadcast.messages(
            self.devices, base, lambda: self.meter or byte_count(), offset
        )
        self._round = _QueuedRound(broadcast.model_id, messages)
        self.rejections.round_sent()
        self._wake_writer()

    def drop_round(self) -> None:
        self._round = None

    def transferred(self) -> int:
        """The bytes so far in both directions; the kernel's count also covers partial chunks."""
        return self.message_bytes if self.tcp is None else self.tcp.transferred()

    def send(self, message: bytes) -> None:
        """Queue a small message ahead of the round; raises ConnectionError if too many wait."""
        if len(self._queue) >= _MAX_QUEUED * (1 + len(self.devices)):
            raise ConnectionError("the device process does not read its messages")
        self._queue.append(message)
        self._wake_writer()

    def send_checkpoints(self, message: bytes, *, now: bool = True) -> None:
        """Queue the checkpoint list, replacing any unsent list."""
        self._checkpoints = message
        if now:
            self._wake_writer()

    async def finish(self, message: bytes) -> None:
        """Drop the current round, send the queued messages and a final one, and end the stream."""
        self._checkpoints = None
        self._round = None
        with suppress(ConnectionError):
            self.send(message)
        if self._writer is not None:
            await asyncio.wait([self._writer])
        self.on_end()

    def end(self, reason: MessageError) -> None:
        """End the stream with an error, without sending the queued messages."""
        self.end_reason = reason
        self.on_end()

    def close(self) -> None:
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
                self.message_bytes += len(message)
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
        if is_last:  # not after the write, which the process's reply may overtake
            self._model_id = self._round.model_id
            self._round = None
        return message
