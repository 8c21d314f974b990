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
from comlad_server._tls import watcher_identity
from comlad_server.operations._tracker import StatusTracker

_MAX_WATCHERS = 16
# The shortest time between two messages to a watcher.
_INTERVAL_S = 0.5
# How long watchers may take to read the last message.
_FINISH_S = 1.0

_Context = grpc.aio.ServicerContext[bytes, bytes]
_HealthContext = grpc.aio.ServicerContext[HealthCheckRequest, HealthCheckResponse]

_WATCH = pb.DESCRIPTOR.services_by_name["WatchService"].full_name
_TRAINING = training_pb2.DESCRIPTOR.services_by_name["TrainingService"].full_name
_HEALTH = health_pb2.DESCRIPTOR.services_by_name["Health"].full_name


class WatchService:
    """WatchService of proto/comlad/v1/watch.proto.

    A status is serialised once for all watchers. A watcher gets the next one when it has read the
    last, so that a slow one delays nobody and needs the memory of one message.

    Args:
        tracker: Has the status.
        peers: Admits calls.
    """

    def __init__(self, tracker: StatusTracker, peers: Peers) -> None:
        self._tracker = tracker
        self._peers = peers
        self._watchers: set[asyncio.Task[Any]] = set()
        self._run_is_over = asyncio.Event()
        self._encoded = -1, b""  # a status, and the number of changes before it

    def add_to(self, server: grpc.aio.Server) -> None:
        """Register the service. Responses are bytes already."""
        methods: dict[str, grpc.RpcMethodHandler[Any, Any]] = {
            "Watch": grpc.unary_stream_rpc_method_handler(self.watch)
        }
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(_WATCH, methods),))
        # gRPC accepts the calls of a queue one by one. From 1.84 on registered methods have their
        # own queues: `comlad watch --once`, a health check, does not wait for devices' calls.
        server.add_registered_method_handlers(_WATCH, methods)

    async def watch(self, _: bytes, context: _Context) -> None:
        """Send the status now and after changes, until the run is over."""
        try:
            with self._peers.admitted(context, watcher_identity(context)):
                await self._serve(context)
        except MessageError as error:
            await abort(context, error)

    async def end(self) -> None:
        """Send the status after the run to all watchers, and end their streams."""
        self._run_is_over.set()
        if self._watchers:
            _, unfinished = await asyncio.wait(self._watchers, timeout=_FINISH_S)
            for task in unfinished:
                task.cancel()

    async def _serve(self, context: _Context) -> None:
        if (count := len(self._watchers)) >= _MAX_WATCHERS:
            reason = f"{count} watchers are connected: must be at most {_MAX_WATCHERS}"
            raise MessageError(reason, Status.RESOURCE_EXHAUSTED)
        task = asyncio.current_task()
        assert task is not None  # gRPC runs each call in one
        self._watchers.add(task)
        try:
            await self._send_changes(context)
        finally:
            self._watchers.discard(task)

    async def _send_changes(self, context: _Context) -> None:
        sent = -1
        while True:
            is_last = self._run_is_over.is_set()
            if is_last or self._tracker.changes != sent:
                sent, status = self._encode()
                await context.write(status)
            if is_last:
                return
            with suppress(TimeoutError):
                async with asyncio.timeout(_INTERVAL_S):
                    await self._run_is_over.wait()

    def _encode(self) -> tuple[int, bytes]:
        if self._encoded[0] != (changes := self._tracker.changes):
            text = json.dumps(self._tracker.status().to_json())
            self._encoded = changes, pb.WatchResponse(json=text).SerializeToString()
        return self._encoded


class HealthService(health_pb2_grpc.HealthServicer):
    """The standard health service (grpc.health.v1), with reflection of all services.

    The server as a whole ("") and its services are SERVING while devices can connect, and
    NOT_SERVING when the run is over or about to stop. Then the streams of Watch end, unlike with
    grpcio's own servicer: a server waits for open streams before it stops.
    """

    def __init__(self) -> None:
        self._run_is_over = asyncio.Event()

    def add_to(self, server: grpc.aio.Server) -> None:
        """Register the health and the reflection service."""
        health_pb2_grpc.add_HealthServicer_to_server(self, server)
        names = (_TRAINING, _WATCH, _HEALTH, reflection.SERVICE_NAME)
        reflection.enable_server_reflection(names, server)

    def end(self) -> None:
        """Answer NOT_SERVING from now on."""
        self._run_is_over.set()

    async def Check(
        self, request: HealthCheckRequest, context: _HealthContext
    ) -> HealthCheckResponse:
        """The status of a service; NOT_FOUND if there is none of this name."""
        if not _is_served(request.service):
            await context.abort(grpc.StatusCode.NOT_FOUND, f"no service {request.service!r} here")
        if self._run_is_over.is_set():
            return HealthCheckResponse(status=HealthCheckResponse.NOT_SERVING)
        return HealthCheckResponse(status=HealthCheckResponse.SERVING)

    async def Watch(self, request: HealthCheckRequest, context: _HealthContext) -> None:
        """Send the status of a service now, and NOT_SERVING when the run is over."""
        if not _is_served(request.service):
            await context.write(HealthCheckResponse(status=HealthCheckResponse.SERVICE_UNKNOWN))
        elif not self._run_is_over.is_set():
            await context.write(HealthCheckResponse(status=HealthCheckResponse.SERVING))
        await self._run_is_over.wait()
        if _is_served(request.service):
            await context.write(HealthCheckResponse(status=HealthCheckResponse.NOT_SERVING))


def _is_served(service: str) -> bool:
    return service in ("", _TRAINING, _WATCH)
