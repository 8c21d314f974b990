"""The monitoring services of a run: live status, health checks, metrics and the dashboard."""

import asyncio
import json
from collections.abc import AsyncIterator, Iterable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Any

import grpc
import grpc.aio
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_health.v1.health_pb2 import HealthCheckRequest
from grpc_health.v1.health_pb2 import HealthCheckResponse as Health
from grpc_reflection.v1alpha import reflection

from comlad.errors import MessageError, Status
from comlad.v1 import training_pb2
from comlad.v1 import watch_pb2 as pb
from comlad_server.monitoring.console.log import log_table
from comlad_server.monitoring.dashboard.process import Dashboard
from comlad_server.monitoring.prometheus import serve_metrics
from comlad_server.monitoring.tracker import StatusTracker
from comlad_server.network.security.admission import Call, Peers, abort
from comlad_server.options import ServerOptions
from comlad_server.records.events.base import Event, Observer, fan_out
from comlad_server.records.events.shutdown import RunFinished, RunStopped, StopRequested
from comlad_server.records.events.startup import DashboardServed, MetricsServed, ServerListening
from comlad_server.records.status import RunState

_MAX_WATCHERS = 16
# The minimum interval between two messages to a watcher (a client that monitors the run).
_INTERVAL_S = 0.5
# Above this size (about 1,000 devices), the interval grows in proportion to the status, because
# encoding a status blocks the event loop. With 10,000 devices, that takes 0.2 s.
_LARGE_STATUS_BYTES = 400_000
# Time that watchers get to read the last message.
_FINISH_S = 1.0

_Context = grpc.aio.ServicerContext[Any, Any]
_WATCH = pb.DESCRIPTOR.services_by_name["WatchService"].full_name
_TRAINING = training_pb2.DESCRIPTOR.services_by_name["TrainingService"].full_name
_HEALTH = health_pb2.DESCRIPTOR.services_by_name["Health"].full_name
_HEALTH_CHECK_NAMES = ("", _TRAINING, _WATCH)  # the names that a health check may ask for


class MonitoringServices:
    """Runs the monitoring services of one run.

    The server reports each event to `observe`, which passes it to the status tracker, to the
    `observers` and to the health check.
    """

    def __init__(
        self,
        options: ServerOptions,
        tracker: StatusTracker,
        peers: Peers,
        dashboard: Dashboard | None,
        observers: Iterable[Observer],
    ) -> None:
        self._options = options
        self._tracker = tracker
        self._watch = WatchService(tracker, peers)
        self._health = HealthService()
        self._dashboard = dashboard
        self._is_healthy = False  # whether devices can connect
        self._metrics_address: str | None = None
        self._table_task: asyncio.Task[None] | None = None
        self.observe = fan_out([tracker.observe, *observers, self._observe_end])

    async def start(self, server: grpc.aio.Server, address: str) -> None:
        """Start the gRPC server, and announce its address."""
        await server.start()
        self._is_healthy = True
        self.observe(ServerListening(address=address))
        if self._metrics_address is not None:
            self.observe(MetricsServed(address=self._metrics_address))

    @asynccontextmanager
    async def serving(self, server: grpc.aio.Server) -> AsyncIterator[None]:
        """Run the services. The gRPC server must start inside the block and stop after it."""
        async with AsyncExitStack() as stack:
            if self._options.metrics is not None:
                served = serve_metrics(
                    self._options.metrics, self._tracker, is_healthy=lambda: self._is_healthy
                )
                self._metrics_address = stack.enter_context(served)

            self._watch.add_to(server)
            self._health.add_to(server)
            stack.callback(self._health.end)
            stack.push_async_callback(self.end)

            if self._options.table_s is not None:
                self._table_task = asyncio.create_task(self._log_tables(self._options.table_s))
            yield

    @asynccontextmanager
    async def serving_dashboard(self) -> AsyncIterator[None]:
        """Run the dashboard, if there is one, while the block runs."""
        dashboard = self._dashboard
        if dashboard is None:
            yield
            return

        dashboard.start(
            run=self._options.out,
            status=lambda: self._tracker.status().to_json(),
            is_healthy=lambda: self._is_healthy,
        )
        self.observe(DashboardServed(url=dashboard.url))
        try:
            yield
        finally:
            is_stopped = self._tracker.status().state is RunState.STOPPED
            await asyncio.to_thread(dashboard.end, at_once=is_stopped)

    async def end(self) -> None:
        """Tell watchers how the run ended, and stop logging tables; metrics remain available."""
        if self._table_task is not None:
            self._table_task.cancel()
            self._table_task = None
            log_table(self._tracker.status())
        await self._watch.end()

    async def _log_tables(self, interval_s: float) -> None:
        while True:
            await asyncio.sleep(interval_s)
            log_table(self._tracker.status())

    def _observe_end(self, event: Event) -> None:
        if isinstance(event, StopRequested | RunStopped | RunFinished):
            self._is_healthy = False
            self._health.end()
        if isinstance(event, StopRequested) and self._dashboard is not None:
            self._dashboard.hurry()


class WatchService:
    """WatchService of proto/comlad/v1/watch.proto.

    A status is serialized once for all watchers. A watcher gets the next status only after
    reading the previous one, so a slow watcher delays nobody and holds at most one message.
    """

    def __init__(self, tracker: StatusTracker, peers: Peers) -> None:
        self._tracker = tracker
        self._peers = peers
        self._watchers: set[asyncio.Task[Any]] = set()
        self._run_is_over = asyncio.Event()
        self._encoded = b""  # the latest serialized status
        self._encoded_changes = -1  # the tracker's change count for that status

    def add_to(self, server: grpc.aio.Server) -> None:
        """Register the service. Responses are already serialized."""
        methods: dict[str, Any] = {"Watch": grpc.unary_stream_rpc_method_handler(self.watch)}
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(_WATCH, methods),))
        # Since gRPC 1.84 a registered method has its own queue, so watchers do not wait behind the
        # calls of devices.
        server.add_registered_method_handlers(_WATCH, methods)

    async def watch(self, _: bytes, context: _Context) -> None:
        try:
            with self._peers.admitted(context, "watcher") as call:
                await self._serve(context, call)
        except MessageError as error:
            await abort(context, error)

    async def end(self) -> None:
        """Send the final status to all watchers, and end their streams."""
        self._run_is_over.set()
        if self._watchers:
            _, unfinished = await asyncio.wait(self._watchers, timeout=_FINISH_S)
            for task in unfinished:
                task.cancel()

    async def _serve(self, context: _Context, call: Call) -> None:
        if len(self._watchers) >= _MAX_WATCHERS:
            reason = f"too many watchers: the limit is {_MAX_WATCHERS}"
            raise MessageError(reason, Status.RESOURCE_EXHAUSTED, code="unavailable")

        task = asyncio.current_task()
        assert task is not None  # gRPC runs each call in one
        self._watchers.add(task)
        task.add_done_callback(self._watchers.discard)
        self._peers.add_watcher(call, task)

        sent_changes = -1
        while True:
            is_last = self._run_is_over.is_set()
            if is_last or self._tracker.changes != sent_changes:
                self._update_encoded()
                sent_changes = self._encoded_changes
                await context.write(self._encoded)
            if is_last:
                return

            size_factor = max(len(self._encoded) / _LARGE_STATUS_BYTES, 1)
            with suppress(TimeoutError):
                async with asyncio.timeout(size_factor * _INTERVAL_S):
                    await self._run_is_over.wait()

    def _update_encoded(self) -> None:
        changes = self._tracker.changes
        if changes != self._encoded_changes:
            text = json.dumps(self._tracker.status().to_json())
            self._encoded = pb.WatchResponse(json=text).SerializeToString()
            self._encoded_changes = changes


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
        self._run_is_over.set()

    async def Check(self, request: HealthCheckRequest, context: _Context) -> Health:
        if request.service not in _HEALTH_CHECK_NAMES:
            await context.abort(grpc.StatusCode.NOT_FOUND, f"unknown service {request.service!r}")
        return Health(status=Health.NOT_SERVING if self._run_is_over.is_set() else Health.SERVING)

    async def Watch(self, request: HealthCheckRequest, context: _Context) -> None:
        if request.service not in _HEALTH_CHECK_NAMES:
            await context.write(Health(status=Health.SERVICE_UNKNOWN))
        elif not self._run_is_over.is_set():
            await context.write(Health(status=Health.SERVING))
        await self._run_is_over.wait()
        if request.service in _HEALTH_CHECK_NAMES:
            await context.write(Health(status=Health.NOT_SERVING))
