"""Send messages to one device process without waiting for it."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from typing import NamedTuple

import grpc
import grpc.aio

from comlad_server.connections._transfer import TransferCounter
from comlad_server.ledger import OutgoingMessage
from comlad_server.messages import Broadcast

# The number of small messages that may be queued for each device of a process, and again for the
# process itself, since some messages concern no single device.
_MAX_QUEUED = 32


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
