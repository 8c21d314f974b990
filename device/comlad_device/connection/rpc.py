"""A device process's gRPC calls: the training stream, the downloads, and their progress."""

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable
from contextlib import suppress
from datetime import timedelta
from types import TracebackType
from typing import Any, Self

import grpc
import grpc.aio
import numpy as np
from google.protobuf.message_factory import GetMessageClass

from comlad.algorithms.estimators import StateVectors
from comlad.errors import MessageError
from comlad.rounds.device import DeviceGroup
from comlad.rounds.plan import Assignment
from comlad.v1 import training_pb2 as pb
from comlad.wire.arrays import DatasetDigest, decode_estimator_state, estimator_state_bound
from comlad.wire.chunks import ChunkSizer
from comlad_device.connection.diagnosis import is_error_page
from comlad_device.connection.reconnect import SERVICE

logger = logging.getLogger(__name__)

_Call = grpc.aio.StreamStreamCall[bytes, bytes]

# How often and at what interval to check for the server's status after a failed write.
_STATUS_POLLS = 50
_STATUS_POLL_S = 0.01
# How long to wait for the server to end a finished stream before half-closing it.
_HALF_CLOSE_S = 1.0
_LOG_INTERVAL_S = 10.0
# A hostile server can announce a size whose duration overflows a timedelta.
_MAX_REMAINING_S = 1e9


class TrainStream:
    """The device's end of the Train stream, to be used with `async with`.

    If `read` reaches the end of the stream, the `async with` statement raises an AioRpcError with
    the server's status.
    """

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self.channel = channel
        self.token = b""  # from the `Welcome` message; authorizes downloads
        self.chunk_sizer = ChunkSizer(time.monotonic)
        self._call: _Call = channel.stream_stream(f"/{SERVICE.full_name}/Train")()
        # Unlike `self._call.read`, iteration returns the last messages even after a failed write.
        self._messages: AsyncIterator[bytes] = aiter(self._call)
        self.ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._status: tuple[grpc.StatusCode, str] | None = None
        self._call.add_done_callback(self._save_status)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        try:
            has_ended_cleanly = isinstance(error, StopAsyncIteration)
            has_failed = isinstance(error, grpc.aio.AioRpcError) and self._call.done()
            if has_ended_cleanly or has_failed:
                status_error = await self._status_error()
                raise status_error from error
        finally:
            self._call.cancel()

    async def write(self, messages: Iterable[bytes]) -> None:
        """Send messages. If the stream has ended, nothing is sent, and `read` raises the error."""
        try:
            for message in messages:
                await self._call.write(message)
                self.chunk_sizer.record(len(message))
        except (grpc.aio.AioRpcError, asyncio.InvalidStateError) as error:
            logger.debug("a message was not sent: %s", error)

    def read(self) -> Awaitable[bytes]:
        """Receive the next message.

        Raises:
            StopAsyncIteration: The server has ended the stream with the status OK.
            grpc.aio.AioRpcError: The stream has failed.
        """
        return anext(self._messages)

    async def finish(self) -> None:
        """Wait for the server to end the stream. Call this after the `Finished` message.

        The server keeps counting the connection's bytes until the stream ends.
        Some proxies, such as Traefik, withhold the end until the device has half-closed the stream.
        The device still waits briefly before it does so. An immediate half-close would race with
        the server's final byte count, which would then differ from run to run.
        """
        await asyncio.wait([self.ended], timeout=_HALF_CLOSE_S)
        await self.close()

    async def close(self) -> None:
        """Half-close the stream, and wait until the server has read it and ended it."""
        with suppress(grpc.aio.BaseError):  # the stream may end in the meantime
            await self._call.done_writing()  # sends nothing if it has already ended
        await self._call.code()  # available only once the call has ended

    def _save_status(self, _: Any) -> None:
        """Save the server's status before a failed write makes gRPC replace it with INTERNAL."""
        if not self.ended.done():
            self.ended.set_result(None)
        # gRPC's accessors are coroutines, but this callback is synchronous and cannot await them.
        code = _result_now(self._call.code())
        details = _result_now(self._call.details()) or ""
        # INTERNAL normally comes from a failed write. It can also stand for a proxy's HTTP error
        # page, which the user needs to know about.
        is_from_failed_write = code == grpc.StatusCode.INTERNAL and not is_error_page(details)
        if code is not None and not is_from_failed_write:
            self._status = code, details

    async def _status_error(self) -> grpc.aio.AioRpcError:
        """The error with which the stream ended; UNAVAILABLE if the server sent no error."""
        await self._call.code()  # available only once the call has ended
        for _ in range(_STATUS_POLLS):
            if self._status is not None:
                break
            await asyncio.sleep(_STATUS_POLL_S)

        code, details = self._status or (grpc.StatusCode.UNAVAILABLE, "the connection broke")
        if code == grpc.StatusCode.OK:
            # The stream ended before the `Finished` message, so report a lost connection.
            code = grpc.StatusCode.UNAVAILABLE
        empty = grpc.aio.Metadata()
        return grpc.aio.AioRpcError(code, empty, empty, details or "the stream ended")


def _result_now(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Return a coroutine's result if it completes without suspending, and None otherwise."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value
    coroutine.close()
    return None


def fetch_dataset(
    channel: grpc.aio.Channel, token: bytes, digest: DatasetDigest, offset: int, label: str
) -> AsyncIterator[bytes]:
    """Yield the chunks of a dataset. The caller must verify their SHA-256 digest.

    Args:
        channel: The channel to the server.
        token: The token from the `Welcome` message, which authorizes the download.
        digest: The SHA-256 digest and size that the server announced.
        offset: The number of bytes to skip, because they have already arrived.
        label: The name of the download in log lines.

    Raises:
        MessageError: The server sends more bytes than it announced.
        grpc.aio.AioRpcError: The call fails.
    """
    request = pb.FetchDatasetRequest(sha256=digest.sha256, token=token, offset=offset)
    log = TransferLog(f"downloading the {label}", digest.size, offset)
    return _fetch(channel, "FetchDataset", request, limit=digest.size - offset, log=log)


async def fetch_estimator_state(
    stream: TrainStream, group: DeviceGroup, assignment: Assignment, slot: int
) -> StateVectors | None:
    """Download the estimator state of `group.devices[slot]`.

    Returns:
        The state's vectors by name, each of shape (width,). None if the round has closed.

    Raises:
        MessageError: The state is too large, is malformed, or lacks a vector.
        grpc.aio.AioRpcError: The call fails.
    """
    estimator = group.method.estimator
    width = group.method.width
    request = pb.FetchEstimatorStateRequest(
        device_id=group.devices[slot], plan_id=assignment.plan_id, token=stream.token
    )
    vector_count = estimator.state_size.server
    max_message_bytes = estimator_state_bound(width, vector_count)
    payload_bytes = vector_count * width * np.dtype(group.method.dtype).itemsize
    log = TransferLog("downloading the estimator state", payload_bytes)

    chunks = _fetch(
        stream.channel, "FetchEstimatorState", request, limit=max_message_bytes, log=log
    )
    data = bytearray()
    try:
        async for chunk in chunks:
            data += chunk
    except grpc.aio.AioRpcError as error:
        if error.code() == grpc.StatusCode.FAILED_PRECONDITION:
            return None
        raise

    server_state = decode_estimator_state(memoryview(data), width, group.method.dtype)
    try:
        return estimator.recover(server_state, assignment.model)
    except KeyError as error:
        raise MessageError(f"the estimator state has no vector {error}", code="missing") from error


async def report_lost_final_state(stream: TrainStream, device: int) -> None:
    """Tell the server that a device's script evaluates the final model without its state."""
    request = pb.FetchEstimatorStateRequest(device_id=device, token=stream.token)
    log = TransferLog("reporting the lost state", 0)
    limit = estimator_state_bound(0, 0)
    async for _ in _fetch(stream.channel, "FetchEstimatorState", request, limit=limit, log=log):
        pass


async def _fetch(
    channel: grpc.aio.Channel, method: str, request: Any, limit: int, log: TransferLog
) -> AsyncIterator[bytes]:
    """Yield the chunks of a streamed response of at most `limit` bytes."""
    response_class = GetMessageClass(SERVICE.methods_by_name[method].output_type)
    path = f"/{SERVICE.full_name}/{method}"
    stub: Any = channel.unary_stream(
        path, type(request).SerializeToString, response_class.FromString
    )

    size = 0
    async for message in stub(request):
        chunk = message.chunk
        size += len(chunk)
        if size > limit:
            raise MessageError(f"{method} returned more than {limit} bytes", code="wrong-size")
        log.advance(len(chunk))
        yield chunk


class TransferLog:
    """Logs the progress of a transfer every 10 seconds.

    Args:
        action: The description in the log line, such as "downloading the model".
        total: The size of the transfer in bytes.
        done: The number of bytes that were transferred before this attempt.
        clock: Returns monotonic seconds.
    """

    def __init__(
        self, action: str, total: int, done: int = 0, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._action = action
        self._total_bytes = total
        self._clock = clock
        self._initial_bytes = done
        self.done = done
        self._started_at = clock()
        self._logged_at = self._started_at

    def advance(self, size: int) -> None:
        """Count `size` more bytes, and log a line if one is due."""
        self.done += size
        now = self._clock()
        is_in_progress = self._initial_bytes < self.done < self._total_bytes
        if now - self._logged_at < _LOG_INTERVAL_S or not is_in_progress:
            return
        self._logged_at = now

        bytes_per_s = (self.done - self._initial_bytes) / (now - self._started_at)
        remaining_s = min((self._total_bytes - self.done) / bytes_per_s, _MAX_REMAINING_S)
        logger.info(
            "%s: %.2f of %.2f MB at %.3f Mbit/s, %s left",
            self._action,
            self.done / 1e6,
            self._total_bytes / 1e6,
            8 * bytes_per_s / 1e6,
            timedelta(seconds=round(remaining_s)),
            extra={
                "bytes": self.done,
                "total_bytes": self._total_bytes,
                "bytes_per_s": round(bytes_per_s),
            },
        )
