"""A device process's gRPC calls: the training stream, the downloads, and their progress."""

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable
from datetime import timedelta
from typing import Any, Self

import grpc
import grpc.aio
import numpy as np
from google.protobuf.message_factory import GetMessageClass

from comlad.errors import MessageError
from comlad.estimators import StateVectors
from comlad.rounds import Assignment, DeviceGroup
from comlad.v1 import training_pb2 as pb
from comlad.wire import DatasetDigest, decode_estimator_state, estimator_state_bound
from comlad_device._diagnosis import is_error_page

logger = logging.getLogger(__name__)

_Call = grpc.aio.StreamStreamCall[bytes, bytes]
_SERVICE = pb.DESCRIPTOR.services_by_name["TrainingService"]

_STATUS_POLLS, _STATUS_POLL_S = 50, 0.01  # the wait for the server's status after a failed write
_LOG_INTERVAL_S = 10.0


class TrainStream:
    """The Train stream, as a context that raises the server's status if the stream ends."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self.channel, self.token = channel, b""  # the Welcome's token authorizes downloads
        self._call: _Call = channel.stream_stream(f"/{_SERVICE.full_name}/Train")()
        # Unlike `self._call.read`, iteration returns the last messages even after a failed write.
        self._messages: AsyncIterator[bytes] = aiter(self._call)
        self.ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._status: tuple[grpc.StatusCode, str] | None = None
        self._call.add_done_callback(self._save_status)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, _: object, error: BaseException | None, __: object) -> None:
        try:
            has_ended = isinstance(error, StopAsyncIteration) or self._call.done()
            if has_ended and isinstance(error, StopAsyncIteration | grpc.aio.AioRpcError):
                raise await self._error() from error
        finally:
            self._call.cancel()

    async def write(self, messages: Iterable[bytes]) -> None:
        """Send messages. If the stream has ended, nothing is sent, and `read` raises the error."""
        try:
            for message in messages:
                await self._call.write(message)
        except (grpc.aio.AioRpcError, asyncio.InvalidStateError) as error:
            logger.debug("a message was not sent: %s", error)

    def read(self) -> Awaitable[bytes]:
        return anext(self._messages)

    async def wait_closed(self) -> None:
        await self._call.code()

    def _save_status(self, _: Any) -> None:
        """Save the server's status before a failed write makes gRPC replace it with INTERNAL."""
        if not self.ended.done():
            self.ended.set_result(None)
        code = _result_now(self._call.code())
        details = _result_now(self._call.details()) or ""
        if code is not None and (code != grpc.StatusCode.INTERNAL or is_error_page(details)):
            self._status = code, details

    async def _error(self) -> grpc.aio.AioRpcError:
        """The error with which the stream ended; UNAVAILABLE if the connection broke."""
        await self.wait_closed()
        for _ in range(_STATUS_POLLS):
            if self._status is not None:
                break
            await asyncio.sleep(_STATUS_POLL_S)
        code, details = self._status or (grpc.StatusCode.UNAVAILABLE, "the connection broke")
        if code == grpc.StatusCode.OK:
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
    channel: grpc.aio.Channel, token: bytes, digest: DatasetDigest, offset: int, what: str
) -> AsyncIterator[bytes]:
    """Yield the dataset's chunks from `offset` on; raise MessageError if it is too large."""
    request = pb.FetchDatasetRequest(sha256=digest.sha256, token=token, offset=offset)
    log = TransferLog(f"downloading the {what}", digest.size, offset)
    return _fetch(channel, "FetchDataset", request, digest.size - offset, log)


async def fetch_estimator_state(
    stream: TrainStream, group: DeviceGroup, assignment: Assignment, slot: int
) -> StateVectors | None:
    """Download the estimator state of `group.devices[slot]`; None if the round has closed."""
    estimator = group.method.estimator
    width = group.method.width
    device = group.devices[slot]
    plan_id = assignment.plan_id
    request = pb.FetchEstimatorStateRequest(device_id=device, plan_id=plan_id, token=stream.token)
    limit = estimator_state_bound(width, estimator.state_size.server)
    size = estimator.state_size.server * width * np.dtype(group.method.dtype).itemsize
    log = TransferLog("downloading the estimator state", size)
    chunks = _fetch(stream.channel, "FetchEstimatorState", request, limit, log)
    try:
        data = b"".join([chunk async for chunk in chunks if chunk])
        server_state = decode_estimator_state(data, width, group.method.dtype)
        return estimator.recover(server_state, assignment.model)
    except grpc.aio.AioRpcError as error:
        if error.code() == grpc.StatusCode.FAILED_PRECONDITION:
            return None
        raise
    except KeyError as error:
        raise MessageError(f"the estimator state has no vector {error}", code="missing") from error


async def _fetch(
    channel: grpc.aio.Channel, method: str, request: Any, limit: int, log: "TransferLog"
) -> AsyncIterator[bytes]:
    """Yield the chunks of a streamed response of at most `limit` bytes."""
    response = GetMessageClass(_SERVICE.methods_by_name[method].output_type)
    path = f"/{_SERVICE.full_name}/{method}"
    call: Any = channel.unary_stream(path, type(request).SerializeToString, response.FromString)
    size = 0
    async for message in call(request):
        if (size := size + len(chunk := message.chunk)) > limit:
            raise MessageError(f"{method} returned more than {limit} bytes", code="wrong-size")
        log.advance(len(chunk))
        yield chunk


class TransferLog:
    """Logs the progress of a transfer of `total` bytes every 10 s, from the offset `done` on."""

    def __init__(
        self, action: str, total: int, done: int = 0, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._action = action
        self._total = total
        self._clock = clock
        self.done = self._offset = done
        self._started = self._logged = clock()

    def advance(self, size: int) -> None:
        self.done, now = self.done + size, self._clock()
        if now - self._logged < _LOG_INTERVAL_S or not self._offset < self.done < self._total:
            return
        self._logged, rate = now, (self.done - self._offset) / (now - self._started)
        # A hostile server can announce a size whose duration overflows a timedelta.
        left = timedelta(seconds=round(min((self._total - self.done) / rate, 1e9)))
        fields = {"bytes": self.done, "total_bytes": self._total, "bytes_per_s": round(rate)}
        text = "%s: %.2f of %.2f MB at %.3f Mbit/s, %s left"
        amounts = self.done / 1e6, self._total / 1e6, 8 * rate / 1e6
        logger.info(text, self._action, *amounts, left, extra=fields)
