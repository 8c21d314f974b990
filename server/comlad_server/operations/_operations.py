"""Connect the events of a run to its monitoring services, none of which affects the run."""

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import grpc.aio

from comlad.experiment import Experiment
from comlad.runs import RoundRecord, RunState
from comlad_server._events import Event, Observer, fan_out
from comlad_server._options import ServerOptions
from comlad_server._peers import Peers
from comlad_server.checkpoints import Checkpoint
from comlad_server.dashboard import Dashboard
from comlad_server.operations._log import EventLog, log_table
from comlad_server.operations._prometheus import serve_metrics
from comlad_server.operations._services import HealthService, WatchService
from comlad_server.operations._tracker import StatusTracker


class Operations:
    """The monitoring services of a run; `observe` passes an event to them and to `observer`."""

    def __init__(
        self, experiment: Experiment, observer: Observer, peers: Peers, resumed: Checkpoint | None
    ) -> None:
        self._tracker = StatusTracker(experiment, resumed)
        self._watch = WatchService(self._tracker, peers)
        self._health, self._peers = HealthService(), peers
        log = EventLog(experiment.devices.count)
        self._is_healthy = False  # whether devices can connect
        self._metrics: str | None = None  # the address
        self._dashboard: Dashboard | None = None
        self._tables: asyncio.Task[None] | None = None
        self.observe = fan_out([self._tracker.observe, log.observe, observer, self._observe_end])

    def restore(self, records: Iterable[RoundRecord], unfinished: dict[str, Any] | None) -> None:
        """Add the rounds of a finished run to the status, without logging them."""
        for record in records:
            self._tracker.observe({"event": "round", "record": record})
        if unfinished:  # the records of a finished run have no bytes by device either
            self._tracker.observe({"event": "unfinished", "traffic": unfinished | {"devices": {}}})

    async def start(self, server: grpc.aio.Server, address: str) -> None:
        """Start the gRPC server, and announce the addresses."""
        await server.start()
        self._is_healthy = True
        self.observe({"event": "listening", "address": address})
        if self._metrics is not None:
            self.observe({"event": "metrics", "address": self._metrics})

    @asynccontextmanager
    async def serving(self, server: grpc.aio.Server, options: ServerOptions) -> AsyncIterator[None]:
        """Run the services. The gRPC server must start inside the block and stop after it."""
        async with AsyncExitStack() as stack:
            if options.metrics is not None:
                served = serve_metrics(options.metrics, self._tracker, lambda: self._is_healthy)
                self._metrics = stack.enter_context(served)
            self._watch.add_to(server)
            self._health.add_to(server)
            stack.callback(self._health.end)
            stack.push_async_callback(self.end)
            if options.table_s is not None:
                self._tables = asyncio.create_task(self._log_tables(options.table_s))
            async with self._peers.monitoring(self.observe):
                yield

    @asynccontextmanager
    async def serving_dashboard(
        self, dashboard: Dashboard | None, directory: Path
    ) -> AsyncIterator[None]:
        """Serve the dashboard, if any, while the block runs."""
        if dashboard is None:
            yield
            return
        self._dashboard = dashboard
        status = self._tracker.status
        dashboard.start(directory, None, lambda: status().to_json(), lambda: self._is_healthy)
        self.observe({"event": "page", "url": dashboard.url})
        try:
            yield
        finally:
            await asyncio.to_thread(dashboard.end, at_once=status().state is RunState.STOPPED)

    async def end(self) -> None:
        """Tell watchers how the run ended, and stop logging tables; metrics remain available."""
        if self._tables is not None:
            self._tables.cancel()
            self._tables = None
            log_table(self._tracker.status())
        await self._watch.end()

    async def _log_tables(self, interval_s: float) -> None:
        while True:
            await asyncio.sleep(interval_s)
            log_table(self._tracker.status())

    def _observe_end(self, event: Event) -> None:
        if event["event"] in ("stopping", "stopped", "finished"):
            self._is_healthy = False
            self._health.end()
        if event["event"] == "stopping" and self._dashboard is not None:
            self._dashboard.hurry()
