import asyncio
import json
from typing import Any, cast

import grpc
import pytest
from support.http2 import Connection, framed
from support.run_events import experiment_of, round_event

from comlad.v1 import watch_pb2 as pb
from comlad_server.monitoring import services
from comlad_server.monitoring.services import WatchService
from comlad_server.monitoring.tracker import StatusTracker
from comlad_server.network.security.admission import Peers
from comlad_server.records.events.shutdown import RunFinished
from comlad_server.records.status import RunState, RunStatus


class Watcher:
    """A call of Watch without a connection. With `reads=False` it takes one message only."""

    def __init__(self, reads: bool = True) -> None:
        self.received: list[RunStatus] = []
        self.code: grpc.StatusCode | None = None
        self._reads = asyncio.Event()
        if reads:
            self._reads.set()

    def peer(self) -> str:
        return "ipv4:127.0.0.1:4711"

    def auth_context(self) -> dict[str, list[bytes]]:
        return {"transport_security_type": [b"insecure"]}

    async def write(self, message: bytes) -> None:
        text = pb.WatchResponse.FromString(message).json
        self.received.append(RunStatus.from_json(json.loads(text)))
        await self._reads.wait()

    async def abort(self, code: grpc.StatusCode, details: str) -> None:
        self.code = code
        raise asyncio.CancelledError

    def call(self, service: WatchService) -> asyncio.Task[None]:
        return asyncio.create_task(service.watch(b"", cast(Any, self)))


async def run_other_tasks() -> None:
    for _ in range(5):
        await asyncio.sleep(0)


def test_sends_the_status_at_once_and_after_the_run() -> None:
    async def run() -> None:
        tracker = StatusTracker(experiment_of(2))
        service = WatchService(tracker, Peers())
        watcher = Watcher()
        call = watcher.call(service)
        await run_other_tasks()
        tracker.observe(round_event(0, 2))
        tracker.observe(RunFinished(directory="out"))
        await service.end()
        await call

        first, last = watcher.received
        assert (first.state, first.closed_rounds) == (RunState.WAITING, 0)
        assert (last.state, last.closed_rounds) == (RunState.FINISHED, 1)
        assert last == tracker.status()

    asyncio.run(run())


def test_sends_changes_at_an_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(services, "_INTERVAL_S", 0.001)

    async def run() -> None:
        tracker = StatusTracker(experiment_of(2))
        service = WatchService(tracker, Peers())
        watcher = Watcher()
        watcher.call(service)
        await run_other_tasks()
        for number in range(100):
            tracker.observe(round_event(number, 2))
        while len(watcher.received) < 2:
            await asyncio.sleep(0.001)
        await service.end()

        assert [state.closed_rounds for state in watcher.received][:2] == [0, 100]

    asyncio.run(run())


def test_does_not_wait_for_a_watcher_that_does_not_read(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(services, "_FINISH_S", 0.01)

    async def run() -> None:
        tracker = StatusTracker(experiment_of(2))
        service = WatchService(tracker, Peers())
        stuck = Watcher(reads=False)
        other = Watcher()
        calls = [stuck.call(service), other.call(service)]
        await run_other_tasks()
        for number in range(100):
            tracker.observe(round_event(number, 2))
        await service.end()
        await asyncio.wait(calls)

        assert len(stuck.received) == 1
        assert other.received[-1].closed_rounds == 100

    asyncio.run(run())


def test_rejects_a_seventeenth_watcher() -> None:
    async def run() -> None:
        service = WatchService(StatusTracker(experiment_of(2)), Peers())
        watchers = [Watcher() for _ in range(17)]
        calls = [watcher.call(service) for watcher in watchers]
        await run_other_tasks()

        assert [watcher.code for watcher in watchers[:16]] == [None] * 16
        assert watchers[16].code is grpc.StatusCode.RESOURCE_EXHAUSTED

        calls[0].cancel()
        await run_other_tasks()
        late = Watcher()
        late.call(service)
        await run_other_tasks()

        assert late.received
        await service.end()

    asyncio.run(run())


def test_a_watcher_does_not_wait_behind_the_calls_of_devices() -> None:
    accepted = 0
    watched = asyncio.Event()

    class Service(WatchService):
        async def watch(self, _: bytes, context: Any) -> None:
            watched.set()

    async def run() -> None:
        async def train(*_: object) -> None:
            nonlocal accepted
            if not watched.is_set() and accepted < 20:
                accepted += 1
                # One of gRPC's threads handles the watcher's connection. If that thread has lost
                # its core, the loop waits for it, so that the count does not depend on the load.
                watcher.wait_until_read()

        server = grpc.aio.server()
        methods: dict[str, Any] = {"Train": grpc.stream_stream_rpc_method_handler(train)}
        handler = grpc.method_handlers_generic_handler("comlad.v1.TrainingService", methods)
        server.add_generic_rpc_handlers((handler,))
        Service(StatusTracker(experiment_of(2)), Peers()).add_to(server)
        address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        await server.start()
        with Connection(address) as devices, Connection(address) as watcher:
            # The event loop stands still meanwhile, so that all calls wait.
            for _ in range(200):
                devices.call("/comlad.v1.TrainingService/Train")
            devices.wait_until_read()
            watcher.write(watcher.call("/comlad.v1.WatchService/Watch"), framed(b""))
            watcher.wait_until_read()
            async with asyncio.timeout(60):
                await watched.wait()
        await server.stop(None)

    asyncio.run(run())

    assert accepted < 20
