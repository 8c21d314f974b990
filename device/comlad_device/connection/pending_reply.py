"""Compute a reply, and keep it until the server has it, even if the connection breaks."""

import asyncio
import threading
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
from threadpoolctl import threadpool_limits

from comlad.algorithms.compression import Payload
from comlad.errors import MessageError
from comlad.rounds.plan import Assignment
from comlad.wire.control import WORKING
from comlad.wire.replies import reply_messages
from comlad_device.connection.rpc import TrainStream, TransferLog

_Payloads = Sequence[Payload | None]

_WORKING_INTERVAL_S = 10.0  # the interval between Working messages


class ComputedReply(NamedTuple):
    """The result of a process's computation in one round.

    Attributes:
        payloads: The payload of each participating device.
        report: The encoded Report that is sent before the payloads, or empty.
        declined: The encoded Declined if the server should not wait for an update, or empty.
        status: Encoded status messages, such as Utilization, which may be sent only once.
    """

    payloads: _Payloads = ()
    report: bytes = b""
    declined: bytes = b""
    status: Sequence[bytes] = ()


async def send_heartbeats_until_done(stream: TrainStream, computation: asyncio.Future[Any]) -> bool:
    """Send Working messages until a computation is done; return False if the stream ends first."""
    while not computation.done():
        events: list[asyncio.Future[Any]] = [computation, stream.ended]
        await asyncio.wait(events, timeout=_WORKING_INTERVAL_S, return_when=asyncio.FIRST_COMPLETED)
        if stream.ended.done():
            return False
        if not computation.done():
            await stream.write([WORKING])
    return True


class _StartedReply(NamedTuple):
    assignment: Assignment
    computation: asyncio.Future[ComputedReply]


class PendingReply:
    """The reply to the latest round, from the start of its computation until `discard`."""

    def __init__(self) -> None:
        self._reply: _StartedReply | None = None
        self._stream: TrainStream | None = None  # on which the latest reply was sent
        self._sending = asyncio.Lock()
        self._has_sent_status = False  # of the latest reply
        self._limited_threads: set[threading.Thread] = set()  # that have set their thread limits

    @property
    def plan_id(self) -> int | None:
        """The plan that the reply answers; None if there is no reply."""
        return None if self._reply is None else self._reply.assignment.plan_id

    def start(
        self, assignment: Assignment, compute: Callable[[], ComputedReply]
    ) -> asyncio.Future[ComputedReply]:
        """Begin to compute a reply. Any earlier reply must have been discarded.

        Any computation may turn out to be slow, so it runs in a thread. The process can then tell
        the server that it is working, and reconnect in the meantime.
        """

        def compute_in_thread() -> ComputedReply:
            self._limit_threads()
            return compute()

        computation = asyncio.get_running_loop().run_in_executor(None, compute_in_thread)

        without_model = replace(assignment, model=np.empty(0))  # lets the model be freed
        self._reply = _StartedReply(without_model, computation)
        self._has_sent_status = False
        return computation

    def begin_run(self) -> None:
        """Set the thread limits again, because a new run may load further libraries."""
        self._limited_threads.clear()

    def _limit_threads(self) -> None:
        """Set the limits once in each thread, because that takes longer than a small round."""
        thread = threading.current_thread()
        if thread not in self._limited_threads:
            threadpool_limits(1)  # OpenMP's limit is per thread, and affects rounding
            self._limited_threads.add(thread)

    async def send(self, stream: TrainStream, offset: int = 0) -> None:
        """Send the reply from byte `offset` on, unless the stream ends before it is ready."""
        async with self._sending:
            self._stream = stream
            await self._send(stream, offset)

    async def flush(self) -> None:
        """Finish the current upload, and end its stream once the server has read all of it."""
        async with self._sending:
            if self._stream is not None:
                await self._stream.close()

    async def _send(self, stream: TrainStream, offset: int) -> None:
        assert self._reply is not None
        assignment, computation = self._reply
        if not await send_heartbeats_until_done(stream, computation):
            return

        if computation.exception() is not None:
            self._reply = None  # so that `discard` does not raise it again
        computed = computation.result()

        if not self._has_sent_status:
            self._has_sent_status = True
            await stream.write(computed.status)
        if computed.report and offset == 0:  # otherwise the server already has it
            await stream.write([computed.report])
        if computed.declined:
            await stream.write([computed.declined])
        try:
            next_size = stream.chunk_sizer.next_size
            messages = reply_messages(assignment, computed.payloads, offset, next_size)
            await stream.write(_with_progress_log(messages, computed.payloads, offset))
        except ValueError as error:  # the server has asked for an offset beyond the end
            raise MessageError(f"Welcome.resume: {error}", key="offset") from error

    async def discard(self) -> None:
        """Forget the reply. A computation cannot be interrupted, so this waits for its end."""
        if self._reply is not None:
            computation = self._reply.computation
            self._reply = None
            await computation


def _with_progress_log(
    messages: Iterator[bytes], payloads: _Payloads, offset: int
) -> Iterator[bytes]:
    """Yield the messages of a reply, and log the progress of its upload."""
    total = sum(len(each.value_bytes) + len(each.index_bytes) for each in payloads if each)

    log = TransferLog("uploading the reply", total, offset)
    for message in messages:
        yield message
        log.advance(len(message))
