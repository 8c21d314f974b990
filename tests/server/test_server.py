import asyncio
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest
from support.samples import small

from comlad.errors import ConfigError
from comlad_server import server as server_module
from comlad_server.options import ServerOptions


@pytest.mark.parametrize("option", ["keys", "dashboard"])
def test_checks_certificates_and_page_before_reading_a_checkpoint(
    option: str, tmp_path: Path
) -> None:
    wrong: dict[str, Any] = {option: {"keys": tmp_path, "dashboard": "no port"}[option]}
    out = tmp_path / "out"
    checkpoint = tmp_path / "missing.npz"
    options = ServerOptions("127.0.0.1:0", out, resume=True, resume_from=checkpoint, **wrong)

    async def run() -> None:
        await server_module.serve(
            small(), options, lambda _: None, asyncio.Future(), start_notices=()
        )

    with pytest.raises(ConfigError) as caught:
        asyncio.run(run())

    assert caught.value.key == f"--{option}"
    assert not out.exists()


def test_waits_for_the_tasks_of_all_calls() -> None:
    async def run() -> None:
        has_begun = asyncio.Event()

        async def never_answer(_: bytes, context: Any) -> None:
            has_begun.set()
            await asyncio.Event().wait()

        methods: dict[str, grpc.RpcMethodHandler[Any, Any]] = {
            "Method": grpc.unary_unary_rpc_method_handler(never_answer)
        }
        server = grpc.aio.server()
        server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("Service", methods)])
        port = server.add_insecure_port("127.0.0.1:0")
        await server.start()
        with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
            method: Any = channel.unary_unary("/Service/Method")
            call = method.future(b"")
            await has_begun.wait()

            await server.stop(0.01)
            await server_module._wait_for_calls()

            assert asyncio.all_tasks() == {asyncio.current_task()}
            assert call.exception().code() == grpc.StatusCode.UNAVAILABLE

    asyncio.run(run())
