"""The gRPC services for observers of a run: live status, health and reflection."""

import asyncio
import json
from contextlib import suppress
from typing import Any

import grpc
import grpc.aio
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_reflection.v1alpha import reflection

from comlad.errors import MessageError, Status
from comlad.v1 import training_pb2
from comlad.v1 import watch_pb2 as pb
from comlad_server._peers import Peers, abort
from comlad_server._tls import peer_identity
from comlad_server.operations._tracker import StatusTracker

_MAX_WATCHERS = 16
# The minimum interval between two messages to a watcher. It grows with a status above this size
# (about 1,000 devices), because encoding blocks the event loop: for 0.2 s with 10,000 devices.
_INTERVAL_S, _LARGE_STATUS_BYTES = 0.5, 400_000
# Time that watchers get to read the last message.
_FINISH_S = 1.0

_Context = grpc.aio.ServicerContext[bytes, bytes]
_HealthContext = grpc.aio.ServicerContext[HealthCheckRequest, HealthCheckResponse]

_WATCH = pb.DESCRIPTOR.services_by_name["WatchService"].full_name
_TRAINING = training_pb2.DESCRIPTOR.services_by_name["TrainingService"].full_name
_HEALTH = health_pb2.DESCRIPTOR.services_by_name["Health"].full_name
_CHECKED = ("", _TRAINING, _WATCH)  # the names that a health check may ask for


class WatchService:
    """WatchService of proto/comlad/v1/watch.proto.

    A status is serialised once for all watchers. A watcher gets the next status only after
    reading the previous one, so a slow watcher delays nobody and holds at most one message.
    """

    def __init__(self, tracker: StatusTracker, peers: Peers) -> None:
        self._tracker, self._peers = tracker, peers
        self._watchers: set[asyncio.Task[Any]] = set()
        self._run_is_over = asyncio.Event()
        self._encoded = -1, b""  # the change count, and the status at that count

    def add_to(self, server: grpc.aio.Server) -> None:
        """Register the service. Responses are already serialised."""
        methods: dict[str, Any] = {"Watch": grpc.unary_stream_rpc_method_handler(self.watch)}
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(_WATCH, methods),))
        # Since gRPC 1.84 a registered method has its own queue, so watchers do not wait behind the
        # calls of devices.
        server.add_registered_method_handlers(_WATCH, methods)

    async def watch(self, _: bytes, context: _Context) -> None:
        """Send the status now and after changes, until the run is over."""
        try:
            with self._peers.admitted(context, peer_identity(context, "watcher")):
                await self._serve(context)
        except MessageError as error:
            await abort(context, error)

    async def end(self) -> None:
        """Send the final status to all watchers, and end their streams."""
        self._run_is_over.set()
        if self._watchers:
            _, unfinished = await asyncio.wait(self._watchers, timeout=_FINISH_S)
            for task in unfinished:
                task.cancel()

    async def _serve(self, context: _Context) -> None:
        if len(self._watchers) >= _MAX_WATCHERS:
            reason = f"too many watchers: the limit is {_MAX_WATCHERS}"
            raise MessageError(reason, Status.RESOURCE_EXHAUSTED, code="unavailable")
        task = asyncio.current_task()
        assert task is not None  # gRPC runs each call in one
        self._watchers.add(task)
        task.add_done_callback(self._watchers.discard)
        sent = -1
        while True:
            is_last = self._run_is_over.is_set()
            if is_last or self._tracker.changes != sent:
                sent, status = self._encode()
                await context.write(status)
            if is_last:
                return
            intervals = max(len(self._encoded[1]) / _LARGE_STATUS_BYTES, 1)
            with suppress(TimeoutError):
                async with asyncio.timeout(intervals * _INTERVAL_S):
                    await self._run_is_over.wait()

    def _encode(self) -> tuple[int, bytes]:
        if self._encoded[0] != (changes := self._tracker.changes):
            text = json.dumps(self._tracker.status().to_json())
            self._encoded = changes, pb.WatchResponse(json=text).SerializeToString()
        return self._encoded


class HealthService(health_pb2_grpc.HealthServicer):
    """The standard health service (grpc.health.v1), with reflection of all services.

    The status is SERVING while devices can connect. Unlike grpcio's servicer, this one ends its
    Watch streams when the run is over, because open streams would delay the shutdown.
    """

    def __init__(self) -> None:
        self._run_is_over = asyncio.Event()

    def add_to(self, server: grpc.aio.Server) -> None:
        health_pb2_grpc.add_HealthServicer_to_server(self, server)
        names = (_TRAINING, _WATCH, _HEALTH, reflection.SERVICE_NAME)
        reflection.enable_server_reflection(names, server)

    def end(self) -> None:
        """Answer NOT_SERVING from now on."""
        self._run_is_over.set()

    async def Check(
        self, request: HealthCheckRequest, context: _HealthContext
    ) -> HealthCheckResponse:
        if request.service not in _CHECKED:
            await context.abort(grpc.StatusCode.NOT_FOUND, f"unknown service {request.service!r}")
        if self._run_is_over.is_set():
            return HealthCheckResponse(status=HealthCheckResponse.NOT_SERVING)
        return HealthCheckResponse(status=HealthCheckResponse.SERVING)

    async def Watch(self, request: HealthCheckRequest, context: _HealthContext) -> None:
        """Send the status of a service now, and NOT_SERVING when the run is over."""
        if request.service not in _CHECKED:
            await context.write(HealthCheckResponse(status=HealthCheckResponse.SERVICE_UNKNOWN))
        elif not self._run_is_over.is_set():
            await context.write(HealthCheckResponse(status=HealthCheckResponse.SERVING))
        await self._run_is_over.wait()
        if request.service in _CHECKED:
            await context.write(HealthCheckResponse(status=HealthCheckResponse.NOT_SERVING))
