"""The client with servers that send invalid messages or close the stream."""

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Any

import grpc
import grpc.aio
import pytest
from support.clients import new_client
from support.reply_samples import messages_to
from support.samples import small
from support.systems import fails_under_wine

from comlad.wire.arrays import encode_dataset
from comlad.wire.control import encode_finished
from comlad_device.connection.reconnect import ServerRefusedError
from comlad_server.network.connections.welcome import encode_welcome
from comlad_server.training.session import Session

pytestmark = pytest.mark.central

PATIENCE_S = 60.0


async def take_part(train: Any, fetch: Callable[..., Any] | None = None) -> int:
    """Run device 0 with a server of these methods; returns the number of rounds."""
    server = grpc.aio.server(options=[("grpc.max_send_message_length", -1)])
    methods: dict[str, grpc.RpcMethodHandler[Any, Any]] = {
        "Train": grpc.stream_stream_rpc_method_handler(train)
    }
    if fetch is not None:
        methods["FetchDataset"] = grpc.unary_stream_rpc_method_handler(fetch)
    service = "comlad.v1.TrainingService"
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(service, methods),))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        return await asyncio.wait_for(new_client(f"127.0.0.1:{port}", (0,)).run(), PATIENCE_S)
    finally:
        await server.stop(grace=None)


@pytest.mark.parametrize(
    ("answer", "error"),
    [
        pytest.param(
            bytes(2**24 + 1),
            "RESOURCE_EXHAUSTED: .* larger than max",
            marks=fails_under_wine("gRPC relies on a property of sockets that Wine lacks"),
        ),
        (b"\xff\xff", "TrainResponse"),
    ],
    ids=["too large", "no message"],
)
def test_exits_after_an_invalid_message(answer: bytes, error: str) -> None:
    async def train(_: AsyncIterator[bytes], context: Any) -> None:
        await context.write(answer)
        await context.read()  # Join
        await context.read()  # the end

    with pytest.raises(ServerRefusedError, match=error):
        asyncio.run(take_part(train))


def test_logs_a_repeated_refusal_once_even_if_its_text_changes(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("comlad_device.connection.reconnect._FIRST_PAUSE_S", 0.001)
    monkeypatch.setattr("comlad_device.connection.reconnect.monotonic", lambda: 0.0)
    seconds = [1, 2, 3]

    async def train(_: AsyncIterator[bytes], context: Any) -> None:
        await context.read()  # Join
        if seconds:
            await context.abort(grpc.StatusCode.UNAVAILABLE, f"suspended for {seconds.pop()} s")
        await context.write(encode_finished(0))

    asyncio.run(take_part(train))

    assert caplog.text.count("suspended") == 1


@pytest.mark.long
def test_reads_finished_while_sending_a_long_reply() -> None:
    prepared = small(
        "devices.count=3",
        "devices.byzantine=0",
        problem={"kind": "quadratic", "dimension": 2**21},
        compressor={"kind": "identity"},
        attack=None,
    )
    dataset = encode_dataset(prepared.data.train)

    async def train(_: AsyncIterator[bytes], context: Any) -> None:
        await context.read()  # Join
        await context.write(encode_welcome(prepared, (0,), dataset.digest()))
        await context.read()  # Ready
        for message, _last in messages_to(Session(prepared).open_round().broadcast, (0,)):
            await context.write(message)
        await context.read()  # the first of many chunks; the device waits to send the others
        await context.write(encode_finished(7))

    async def fetch(_: bytes, context: Any) -> AsyncIterator[bytes]:
        for chunk, _payload in dataset.chunks():
            yield chunk

    assert asyncio.run(take_part(train, fetch)) == 7


@pytest.mark.long
def test_reads_the_servers_status_while_sending_a_reply() -> None:
    prepared = small("devices.byzantine=0", attack=None)
    dataset = encode_dataset(prepared.data.train)

    async def train(_: AsyncIterator[bytes], context: Any) -> None:
        await context.read()  # Join
        await context.write(encode_welcome(prepared, (0,), dataset.digest()))
        await context.read()  # Ready
        for message, _last in messages_to(Session(prepared).open_round().broadcast, (0,)):
            await context.write(message)
        await context.abort(grpc.StatusCode.ABORTED, "the reason")

    async def fetch(_: bytes, context: Any) -> AsyncIterator[bytes]:
        for chunk, _payload in dataset.chunks():
            yield chunk

    for _ in range(8):  # in about half of them it is writing when the stream ends
        with pytest.raises(ServerRefusedError, match=r"^ABORTED: the reason$"):
            asyncio.run(take_part(train, fetch))
