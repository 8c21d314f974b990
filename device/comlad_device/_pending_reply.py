"""Compute a reply, and keep it until the server has it, even if the connection breaks."""

import asyncio
import math
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
from threadpoolctl import threadpool_limits

from comlad.compression import Payload
from comlad.errors import MessageError
from comlad.rounds import Assignment
from comlad.wire import DECLINED, WORKING, reply_messages
from comlad_device._rpc import TrainStream, TransferLog

_Payloads = Sequence[Payload | None]


class Computed(NamedTuple):
    """The payload of each participating device, and the encoded Report that precedes them.

    A process that `declines` has no payloads, and tells the server not to wait for any.
    """

    payloads: _Payloads = ()
    report: bytes = b""
    declines: bool = False


# A computation runs in a thread if the previous one of its kind took longer than this. The process
# can then tell the server that it is working, and reconnect in the meantime.
_LONG_COMPUTATION_S = 0.5
_WORKING_S = 10.0  # the interval between Working messages


class PendingReply:
    def __init__(self) -> None:
        self._reply: tuple[Assignment, asyncio.Future[Computed]] | None = None
        self._seconds: dict[bool, float] = {}  # of the last computation, by `full_round`

    @property
    def plan_id(self) -> int | None:
        return None if self._reply is None else self._reply[0].plan_id

    def start(
        self, assignment: Assignment, compute: Callable[[], Computed], *, may_block: bool = False
    ) -> None:
        """Start a reply after `discard`. If it `may_block`, it always runs in a thread."""
        loop = asyncio.get_running_loop()
        is_full = assignment.full_round
        in_thread = may_block or self._seconds.get(is_full, math.inf) > _LONG_COMPUTATION_S

        def timed() -> Computed:
            if in_thread:
                threadpool_limits(1)  # OpenMP's limit is per thread, and affects rounding
            started = time.monotonic()
            result = compute()
            if result.payloads:  # an empty reply says nothing about the next computation
                self._seconds[is_full] = time.monotonic() - started
            return result

        if in_thread:
            payloads = loop.run_in_executor(None, timed)
        else:
            payloads = loop.create_future()
            payloads.set_result(timed())
        self._reply = replace(assignment, model=np.empty(0)), payloads  # lets the model be freed

    async def send(self, stream: TrainStream, offset: int = 0) -> None:
        """Send the reply from byte `offset` on, unless the stream ends before it is ready."""
        assert self._reply is not None
        assignment, payloads = self._reply
        while not payloads.done():
            events: list[asyncio.Future[Any]] = [payloads, stream.ended]
            await asyncio.wait(events, timeout=_WORKING_S, return_when=asyncio.FIRST_COMPLETED)
            if stream.ended.done():
                return
            if not payloads.done():
                await stream.write([WORKING])
        if payloads.exception() is not None:
            self._reply = None  # so that `discard` does not raise it again
        result, report, declines = payloads.result()
        if report and not offset:  # otherwise the server already has it
            await stream.write([report])
        if declines:
            await stream.write([DECLINED])
        try:
            await stream.write(_logged(reply_messages(assignment, result, offset), result, offset))
        except ValueError as error:  # the server has asked for an offset beyond the end
            raise MessageError(f"Welcome.resume: {error}", key="offset") from error

    async def discard(self) -> None:
        """Forget the reply. A computation cannot be interrupted, so this waits for its end."""
        if self._reply is not None:
            (_, payloads) = self._reply
            self._reply = None
            await payloads


def _logged(messages: Iterator[bytes], payloads: _Payloads, offset: int) -> Iterator[bytes]:
    total = sum(len(each.value_bytes) + len(each.index_bytes) for each in payloads if each)
    log = TransferLog("uploading the reply", total, offset)
    for message in messages:
        yield message
        log.advance(len(message))
