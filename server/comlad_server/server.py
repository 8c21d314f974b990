"""The gRPC server of one run: its address, certificates, services and signals."""

import asyncio
import logging
import signal
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial

import grpc

from comlad.config.arguments import split_address
from comlad.errors import ConfigError, Notice
from comlad.system.signals import exit_in_time, handle_signals
from comlad.system.tcp import AcceptedConnections, CongestionControl
from comlad_server.monitoring.advice.after import after_run
from comlad_server.monitoring.advice.devices import with_device_advice
from comlad_server.monitoring.advice.during import RunAdvisor
from comlad_server.monitoring.console.log import EventLog
from comlad_server.monitoring.dashboard.process import Dashboard
from comlad_server.monitoring.services import MonitoringServices
from comlad_server.monitoring.tracker import StatusTracker
from comlad_server.network.connections.ending import UnnotifiedDevices
from comlad_server.network.finished_run import FinishedRunResponder
from comlad_server.network.security.admission import Peers
from comlad_server.network.security.listener import (
    choose_transport,
    connection_limit,
    listen,
    server_credentials,
)
from comlad_server.network.security.slots import ConnectionSlots
from comlad_server.network.socket_counters.interfaces import LinkCounter
from comlad_server.network.training_run import TrainingRun
from comlad_server.options import ServerOptions
from comlad_server.records.events.base import Observer, fan_out
from comlad_server.records.events.shutdown import RunFinished
from comlad_server.records.events.training import WarningIssued
from comlad_server.records.notices import RunNotices
from comlad_server.records.reader import RunReader
from comlad_server.records.summary import Summary
from comlad_server.setup.prepared import PreparedRun
from comlad_server.storage.output_directory import find_earlier_run
from comlad_server.storage.result_files import ResultFiles, restore_models
from comlad_server.storage.run_file import new_secret_key

logger = logging.getLogger(__name__)

# Time that open calls get to finish when the server stops.
_GRACE_S = 5.0


async def run_program(
    prepared: PreparedRun,
    options: ServerOptions,
    observer: Observer,
    start_notices: Sequence[Notice],
) -> None:
    """Run `serve`, and stop the run on a signal."""
    loop = asyncio.get_running_loop()
    stop: asyncio.Future[str] = asyncio.Future()

    def on_signal(number: signal.Signals) -> None:
        loop.call_soon_threadsafe(stop.set_result, f"stopped by {number.name}")

    with exit_in_time(1, logger.error, on_signal), handle_signals():
        try:
            summary = await serve(prepared, options, observer, stop, start_notices)
            if error := summary.error():
                raise error
        finally:
            await _wait_for_calls()


async def serve(
    prepared: PreparedRun,
    options: ServerOptions,
    observer: Observer,
    stop: asyncio.Future[str],
    start_notices: Sequence[Notice],
) -> Summary:
    """Train with the devices that connect, and return the contents of summary.json.

    Args:
        prepared: The experiment, with its data and its method.
        options: The server's command-line options.
        observer: Called with each event of the run.
        stop: Setting its result to a reason stops the run.
        start_notices: The warnings of `before_run`, for run.json.

    Raises:
        ConfigError: The options, the certificates or the output directory cannot be used.
        RoundError: The run ended early.
    """
    transport = choose_transport(options.listen, options.keys, options.insecure)
    # Wrong certificates or a wrong --dashboard must fail before a large checkpoint is read.
    credentials = None if options.keys is None else server_credentials(options.keys)
    peers = Peers(options.keys)
    dashboard = None
    if options.dashboard:
        dashboard = Dashboard(options.dashboard, options.keys, is_public=options.dashboard_public)
    congestion = CongestionControl(options.congestion)
    links = LinkCounter() if options.count_link else None

    checkpoint, earlier_summary = find_earlier_run(
        options.out, prepared, resume=options.resume, resume_from=options.resume_from
    )

    experiment = prepared.experiment
    tracker = StatusTracker(experiment, checkpoint, annotate=with_device_advice)
    log = EventLog(experiment.devices.member_count)
    # `observe` passes each event to `monitoring`, which forwards it to the log and to `observer`.
    # The advisor sees the event last, and its warnings go to `monitoring` as new events.
    monitoring = MonitoringServices(
        options, tracker, peers, dashboard, observers=[log.observe, observer]
    )
    notices = RunNotices(lambda notice: monitoring.observe(WarningIssued(notice)))
    advisor = RunAdvisor(experiment, notices)
    observe = fan_out([monitoring.observe, advisor.observe])
    endpoint = _Endpoint(prepared, options, credentials, peers, monitoring)

    async with endpoint.serving(), AsyncExitStack() as stack:
        if earlier_summary is not None:
            restored = restore_models(options.out, prepared, earlier_summary)
            responder = FinishedRunResponder(prepared, options.out, earlier_summary, observe, peers)
            with suppress(ConfigError):  # rounds.jsonl is needed only for the status
                tracker.restore(RunReader(options.out).read(), earlier_summary)
            await endpoint.start(responder, stop)
            responder.announce(restored)
            await endpoint.stay_for(responder.connections.unnotified)
            return earlier_summary

        results = ResultFiles(
            options.out,
            prepared,
            checkpoint,
            resume=options.resume,
            overwrite=options.overwrite,
            secret_key=None if options.has_local_devices else new_secret_key(experiment),
            checkpoint_every=options.checkpoint_every,
        )
        del checkpoint  # the session frees its models
        with results:  # unlocks the directory before --stay
            run = TrainingRun(
                prepared,
                results,
                observe,
                peers,
                start_notices=start_notices,
                notices=notices,
                after_run=partial(after_run, advisor=advisor),
                congestion=congestion,
                links=links,
            )
            stack.callback(run.connections.unnotified.close)
            stack.push_async_callback(endpoint.stay_for, run.connections.unnotified)

            await endpoint.start(run, stop)
            async with monitoring.serving_dashboard():
                summary = await run.run(transport, endpoint.max_connections)
                observe(RunFinished(directory=str(options.out)))
    return summary


class _Endpoint:
    """The gRPC server at the address of --listen, and the tasks that guard its connections.

    Attributes:
        max_connections: The number of connections that the limit on open files allows.
    """

    def __init__(
        self,
        prepared: PreparedRun,
        options: ServerOptions,
        credentials: grpc.ServerCredentials | None,
        peers: Peers,
        monitoring: MonitoringServices,
    ) -> None:
        self._peers = peers
        self._monitoring = monitoring
        self._stay_s = options.stay_s
        self._monitors: list[asyncio.Task[None]] = []

        self.max_connections = connection_limit(prepared)
        self._server, self._address = listen(prepared, options, credentials, self.max_connections)
        _, port = split_address(self._address)
        self._slots = ConnectionSlots(
            AcceptedConnections(port=port),
            limit=self.max_connections,
            devices=prepared.experiment.devices.count,
            protected=peers.protected,
            observe=monitoring.observe,
        )

    @asynccontextmanager
    async def serving(self) -> AsyncIterator[None]:
        """Run the monitoring services during the block, and stop the server after it."""
        async with AsyncExitStack() as stack:
            stack.push_async_callback(self._server.stop, _GRACE_S)
            await stack.enter_async_context(self._monitoring.serving(self._server))
            stack.callback(self._cancel_monitors)
            yield

    async def start(
        self, run: TrainingRun | FinishedRunResponder, stop: asyncio.Future[str]
    ) -> None:
        """Accept connections, and pass calls, revocations and the stop signal to a run."""
        run.service.add_to(self._server)
        certificate_monitor = self._peers.monitor(
            self._monitoring.observe, on_revoked=run.connections.lifecycle.exclude_revoked
        )
        self._monitors.append(asyncio.create_task(certificate_monitor))
        self._monitors.append(asyncio.create_task(self._slots.monitor()))
        self._monitors.append(asyncio.create_task(run.connections.clock.monitor()))
        stop.add_done_callback(lambda _: run.stop(stop.result()))
        await self._monitoring.start(self._server, self._address)

    async def stay_for(self, unnotified: UnnotifiedDevices) -> None:
        """Keep answering reconnecting devices after the final results are written."""
        if unnotified.finished is not None and self._stay_s != 0:
            await self._monitoring.end()
            await unnotified.wait(self._stay_s)

    def _cancel_monitors(self) -> None:
        for monitor in reversed(self._monitors):
            monitor.cancel()


async def _wait_for_calls() -> None:
    """Wait for the remaining call tasks; gRPC prints a traceback if the loop cancels them."""
    if calls := asyncio.all_tasks() - {asyncio.current_task()}:
        await asyncio.wait(calls, timeout=_GRACE_S)
