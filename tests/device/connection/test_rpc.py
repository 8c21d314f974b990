"""A stream that the server ends while the device writes, and the progress of long transfers."""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from typing import Any

import grpc
import grpc.aio
import pytest

from comlad.wire.control import encode_finished, parse_response
from comlad_device.connection.rpc import TrainStream, TransferLog

Handler = Callable[[Any, Any], Coroutine[Any, Any, None]]


@asynccontextmanager
async def stream_to(train: Handler) -> AsyncIterator[TrainStream]:
    server = grpc.aio.server()
    methods: dict[str, Any] = {"Train": grpc.stream_stream_rpc_method_handler(train)}
    service = "comlad.v1.TrainingService"
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(service, methods),))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        async with TrainStream(channel) as stream:
            yield stream
    await server.stop(grace=None)


async def write_until_closed(stream: TrainStream) -> None:
    while not stream._call.done():
        await stream.write([b"late"])


def test_reads_the_end_of_the_run_after_a_late_reply() -> None:
    async def finish(_: Any, context: Any) -> None:
        await context.read()
        await context.write(encode_finished(7))

    async def rounds() -> int:
        async with stream_to(finish) as stream:
            await write_until_closed(stream)
            return parse_response(await stream.read()).finished.rounds

    assert asyncio.run(asyncio.wait_for(rounds(), 20)) == 7


def test_half_closes_a_finished_stream_that_stays_open(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("comlad_device.connection.rpc._HALF_CLOSE_S", 0)

    async def finish_like_a_proxy(requests: Any, context: Any) -> None:
        await context.write(encode_finished(7))
        async for _ in requests:  # until the device half-closes the stream
            pass

    async def finish() -> None:
        async with stream_to(finish_like_a_proxy) as stream:
            await stream.read()
            await stream.finish()

    asyncio.run(asyncio.wait_for(finish(), 20))


def test_reads_the_reason_why_the_server_ended_the_stream() -> None:
    async def refuse(_: Any, context: Any) -> None:
        await context.read()
        await context.abort(grpc.StatusCode.ABORTED, "the reason")

    async def read() -> None:
        async with stream_to(refuse) as stream:
            await write_until_closed(stream)
            await stream.read()

    with pytest.raises(grpc.aio.AioRpcError, match="the reason") as caught:
        asyncio.run(asyncio.wait_for(read(), 20))

    assert caught.value.code() == grpc.StatusCode.ABORTED


def test_logs_every_ten_seconds_without_counting_the_offset_in_the_rate(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level("INFO")
    log = TransferLog("downloading", 9_000_000, 6_000_000, clock=iter(range(99)).__next__)

    for _ in range(30):
        log.advance(100_000)

    lines = [vars(record) for record in caplog.records]
    assert [(line["bytes"], line["bytes_per_s"]) for line in lines] == [
        (7_000_000, 100_000),
        (8_000_000, 100_000),
    ]
    assert "0:00:20" in caplog.messages[0]
