"""The gRPC server of one run: its address, keys, services and signals."""

import asyncio
import logging
import math
import signal
from collections.abc import Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc.aio

from comlad.config import check_address, require
from comlad.errors import ConfigError
from comlad.experiment import Prepared
from comlad.process.grpc_settings import KEEPALIVE_S, check_keepalive
from comlad.process.signals import exit_in_time, handle_signals
from comlad.runs import check_steps
from comlad_server._events import Observer, event_printer
from comlad_server._late_devices import LateDevices
from comlad_server._link import LinkCounter
from comlad_server._peers import Peers
from comlad_server._service import TrainingService
from comlad_server._tls import choose_transport, server_credentials
from comlad_server._training import TrainingRun
from comlad_server._transport import connection_limit, transport_options
from comlad_server.checkpoints import Checkpoints, find_checkpoint, with_checkpoint_scales
from comlad_server.dashboard import Dashboard
from comlad_server.operations import Operations
from comlad_server.result_files import Results

logger = logging.getLogger(__name__)

# How long open calls may take when the server stops.
_GRACE_S = 5.0


@dataclass(frozen=True, slots=True)
class ServerOptions:
    """The options of comlad-server besides the experiment.

    Args:
        listen: HOST:PORT for devices and watchers.
        out: The directory for results; untouched if the address cannot be listened on.
        as_json: Whether events are printed on stdout as JSON lines, not as text.
        count_link: Whether the network interfaces carry this run only, and are counted.
        checkpoint_every: Rounds between two checkpoints; 0: none are written.
        resume: Whether to continue the run in `out`, if it has a checkpoint.
        resume_from: The checkpoint to continue from (default: the newest).
        keys: The directory of the server's keys; None: no TLS.
        insecure: Whether other hosts may connect without TLS.
        metrics: HOST:PORT for Prometheus; None: no metrics.
        page: HOST:PORT for browsers; None: no page.
        page_public: Whether the page needs no token, and has no TLS.
        table_s: Seconds between two tables of the devices in the log; None: no tables.
        keepalive_s: Seconds between pings on an idle connection.
        stay_s: The longest wait after the run for devices that have missed its end; None: the
            server stays until it is stopped.
        json_log: Whether the log is JSON. No text is printed then: containers merge the two.
    """

    listen: str
    out: Path
    as_json: bool = False
    count_link: bool = False
    checkpoint_every: int = 0
    resume: bool = False
    resume_from: Path | None = None
    keys: Path | None = None
    insecure: bool = False
    metrics: str | None = None
    page: str | None = None
    page_public: bool = False
    table_s: float | None = None
    keepalive_s: float = KEEPALIVE_S
    stay_s: float | None = 0.0
    json_log: bool = False

    def __post_init__(self) -> None:
        check_address("--listen", self.listen)
        check_keepalive(self.keepalive_s)
        every, table_s = self.checkpoint_every, self.table_s
        require(every >= 0, "--checkpoint-every", every, "must be at least 1, or 0 for none")
        if self.stay_s is not None:
            require(0 <= self.stay_s < math.inf, "--stay", self.stay_s, "must be seconds from 0")
        if self.page_public and self.page is None:
            raise ConfigError("--page-public: must be with --page")
        if table_s is not None:
            require(0 < table_s < math.inf, "--table", table_s, "must be seconds above 0")


async def run_program(prepared: Prepared, options: ServerOptions) -> None:
    """Serve in an event loop of its own; events are printed on stdout, and signals stop the run."""
    loop, reason = asyncio.get_running_loop(), asyncio.Future[str]()

    def on_signal(number: signal.Signals) -> None:
        loop.call_soon_threadsafe(reason.set_result, f"stopped by {number.name}")

    def accept_stop(stop: Callable[[str], None]) -> None:
        reason.add_done_callback(lambda _: stop(reason.result()))

    is_silent = options.json_log and not options.as_json
    printer: Observer = (lambda _: None) if is_silent else event_printer(options.as_json)
    with exit_in_time(1, logger.error, on_signal), handle_signals():
        try:
            check_steps(await serve(prepared, options, printer, accept_stop))
        finally:
            await _wait_for_calls()


async def serve(
    prepared: Prepared,
    options: ServerOptions,
    observer: Observer,
    accept_stop: Callable[[Callable[[str], None]], None],
) -> dict[str, Any]:
    """Listen, train with the devices that connect, and stop; returns the contents of summary.json.

    Args:
        prepared: The experiment.
        options: The options of comlad-server.
        observer: Called with the events of the run.
        accept_stop: Called with the function that ends the run early, for a reason.

    Raises:
        ConfigError: An option cannot be used: an address, the keys, `out`, or `count_link`.
        RoundError: The run ended before its last round.
    """
    transport = choose_transport(options.listen, options.keys, options.insecure)
    credentials = None if options.keys is None else server_credentials(options.keys)
    peers = Peers(options.keys)
    page = None
    if options.page is not None:
        page = Dashboard(options.page, options.keys, options.page_public)
    links = LinkCounter() if options.count_link else None
    resumed = None
    if options.resume:
        prepared = with_checkpoint_scales(options.out, prepared, options.resume_from)
        resumed = find_checkpoint(options.out, prepared, options.resume_from)
    max_connections = connection_limit(prepared)
    server = grpc.aio.server(
        options=transport_options(prepared, max_connections, options.keepalive_s)
    )
    address = _listen(server, options.listen, credentials)
    operations = Operations(prepared.experiment, observer, peers, resumed)
    try:
        async with (
            operations.offered_by(server, options.metrics, options.table_s) as metrics,
            AsyncExitStack() as afterwards,
        ):
            with Results(options.out, prepared.experiment, resumed, options.resume) as results:
                checkpoints = Checkpoints(options.out, prepared, options.checkpoint_every)
                run = TrainingRun(
                    prepared,
                    results,
                    operations.observe,
                    links,
                    transport=transport,
                    checkpoints=checkpoints,
                    resumed=resumed,
                    max_connections=max_connections,
                    peers=peers,
                )
                service = TrainingService(prepared, run.connections, peers, run.audits)
                service.add_to(server)
                run.on_scaled += [checkpoints.set_scales, service.announce_scales]
                accept_stop(run.stop)
                late = run.connections.late
                afterwards.push_async_callback(_stay, late, options.stay_s, operations, peers)
                await server.start()
                operations.observe({"event": "listening", "address": address})
                if metrics is not None:
                    operations.observe({"event": "metrics", "address": metrics})
                async with operations.shown_on(page, options.out):
                    async with peers.followed(operations.observe):
                        summary = await run.run()
                    operations.observe({"event": "finished", "directory": str(options.out)})
    finally:
        await server.stop(_GRACE_S)
    return summary


async def _stay(
    late: LateDevices, seconds: float | None, operations: Operations, peers: Peers
) -> None:
    """Answer late devices after a run that cannot go on. Its results are complete by now."""
    if late.finished is not None and seconds != 0:
        await operations.end()
        async with peers.followed(operations.observe):
            await late.wait(seconds)


def _listen(
    server: grpc.aio.Server, address: str, credentials: grpc.ServerCredentials | None
) -> str:
    """Bind the server to HOST:PORT; returns the address with the port that port 0 became."""
    try:
        if credentials is None:
            port = server.add_insecure_port(address)
        else:
            port = server.add_secure_port(address, credentials)
    except RuntimeError as error:
        raise ConfigError(
            f"--listen {address}: the port is in use, or the address is not this machine's"
        ) from error
    return f"{address.rpartition(':')[0]}:{port}"


async def _wait_for_calls() -> None:
    """Wait for the tasks of calls, which end some steps after the server.

    If the event loop closed before, it would cancel them, and gRPC would print a traceback.
    """
    if calls := asyncio.all_tasks() - {asyncio.current_task()}:
        await asyncio.wait(calls, timeout=_GRACE_S)
