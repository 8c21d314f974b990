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
    """The server's end of the gRPC stream to one device process.

    Messages are queued and written by a background task, so a slow process never blocks a round.
    Small messages are sent first, then the list of checkpoints, and then the round.
    """

    def __init__(
        self,
        devices: tuple[int, ...],
        write: Callable[[bytes], Awaitable[None]],
        peer: str = "",
        process_key: bytes = b"",
    ) -> None:
        self.devices = devices  # messages refer to a device by its slot: its index in this tuple
        self.peer = peer  # the address, as gRPC reports it
        self.process_key = process_key  # empty if Join has none
        self.message_bytes = 0  # of all messages so far, in both directions
        self.token = secrets.token_bytes(16)  # identifies the stream in other calls
        # The server refuses reconnections with these keys for a while if it cuts off the stream.
        self.backoff_keys: tuple[Hashable, ...] = devices
        self.rejections = RejectionBudget(len(devices))
        self.recovered: set[int] = set()  # devices that were sent their estimator state
        self.due_chunks = 0  # an upper bound on the state chunks that audits have requested
        self.wants_model = False  # the process asked for the final model and has not confirmed it
        self.last_reported = -1  # the round of the last Report
        self.interface: str | None = None  # its network interface; set only with --count-link
        self.end_reason: MessageError | None = None  # the error with which the server ended it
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
        """Return the id of the process's model if the round may be sent as a change to it.

        None means that the process needs the whole model.
        """
        if broadcast.is_compressed and not self._takes_updates:
            return None
        return self._model_id

    def send_round(
        self,
        broadcast: Broadcast,
        byte_count: Callable[[], MessageCounter],
        base: int | None = None,
        offset: int = 0,
    ) -> None:
        """Queue a round, replacing any round that has not been sent completely.

        Args:
            broadcast: The encoded round.
            byte_count: Returns the counter that is charged when a message is passed to gRPC. It is
                used only if the stream has no `meter`.
            base: The result of `base_for`.
            offset: The byte position from which an interrupted transfer continues.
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
        """Return the bytes so far in both directions, with partial messages if TCP is counted."""
        return self.message_bytes if self.tcp is None else self.tcp.transferred()

    def send(self, message: bytes) -> None:
        """Queue a small message ahead of the round; raises ConnectionError if too many wait."""
        if len(self._queue) >= _MAX_QUEUED * (1 + len(self.devices)):
            raise ConnectionError("the device process does not read its messages")
        self._queue.append(message)
        self._wake_writer()

    def send_checkpoints(self, message: bytes, *, now: bool = True) -> None:
        """Queue the checkpoint list, replacing any unsent list.

        Unless `now` is set, the list waits until a different message is queued.
        """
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
        # Record the model before the write returns, because the reply may arrive even earlier.
        if is_last:
            self._model_id = self._round.model_id
            self._round = None
        return message
