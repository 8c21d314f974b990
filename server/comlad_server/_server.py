"""The gRPC server of one run: its address, certificates, services and signals."""

import asyncio
import logging
import signal
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any

import grpc.aio
import numpy as np

from comlad.errors import ConfigError
from comlad.experiment import Prepared
from comlad.problems import NO_BUFFERS
from comlad.process.signals import exit_in_time, handle_signals
from comlad.process.tcp import CongestionControl
from comlad.runs import RunReader, Totals, check_steps
from comlad.session import Session
from comlad.wire import encode_finished
from comlad_server._connections import Connections
from comlad_server._ending import LateDevices
from comlad_server._events import Observer, event_printer
from comlad_server._options import ServerOptions
from comlad_server._peers import Peers
from comlad_server._service import TrainingService
from comlad_server._tls import choose_transport, server_credentials
from comlad_server._traffic import LinkCounter
from comlad_server._training import TrainingRun
from comlad_server._transport import cannot_listen, connection_limit, transport_options
from comlad_server.checkpoints import (
    Checkpoints,
    ServerTotals,
    find_checkpoint,
    with_checkpoint_scales,
)
from comlad_server.dashboard import Dashboard
from comlad_server.operations import Operations
from comlad_server.output_directory import finished_summary
from comlad_server.result_files import Results

logger = logging.getLogger(__name__)

# Time that open calls get to finish when the server stops.
_GRACE_S = 5.0


async def run_program(prepared: Prepared, options: ServerOptions) -> None:
    """Run `serve`, print its events on stdout, and stop the run on a signal."""
    loop, reason = asyncio.get_running_loop(), asyncio.Future[str]()

    def on_signal(number: signal.Signals) -> None:
        loop.call_soon_threadsafe(reason.set_result, f"stopped by {number.name}")

    def accept_stop(stop: Callable[[str], None]) -> None:
        reason.add_done_callback(lambda _: stop(reason.result()))

    printer = event_printer(options.as_json, options.json_log)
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
    """Train with the devices that connect, and return the contents of summary.json.

    `accept_stop` receives a function that stops the run for a given reason. A run that ends before
    its last round raises RoundError.
    """
    transport = choose_transport(options.listen, options.keys, options.insecure)
    credentials = None if options.keys is None else server_credentials(options.keys)
    peers = Peers(options.keys)
    dashboard = Dashboard(options.page, options.keys, options.page_public) if options.page else None
    congestion = CongestionControl(options.congestion)
    links = LinkCounter() if options.count_link else None
    out, resumed, finished = options.out, None, None
    if options.resume and options.resume_from is None:
        finished = finished_summary(out, prepared)
    if options.resume and finished is None:
        prepared = with_checkpoint_scales(out, prepared, options.resume_from)
        resumed = find_checkpoint(out, prepared, options.resume_from)
    max_connections = connection_limit(prepared)
    limits = transport_options(prepared, max_connections, options.keepalive_s, options.max_outage_s)
    server = grpc.aio.server(options=limits)
    address = _listen(server, options.listen, credentials)
    operations = Operations(prepared.experiment, observer, peers, resumed)
    observe = operations.observe
    try:
        async with operations.serving(server, options), AsyncExitStack() as afterwards:
            if finished is not None:
                connections = _finished_run(prepared, out, finished["rounds"], observe)
                TrainingService(prepared, connections, peers).add_to(server)
                accept_stop(connections.stop)
                with suppress(ConfigError):  # rounds.jsonl is needed only for the status
                    operations.restore(RunReader(out).read(), finished.get("unfinished"))
                await operations.start(server, address)
                for kind in ("already_finished", "finished"):
                    observe({"event": kind, "directory": str(out)})
                await _stay(connections.late, options.stay_s, operations)
                return finished
            with Results(
                out, prepared.experiment, resumed, options.resume, overwrite=options.overwrite
            ) as results:
                checkpoints = Checkpoints(out, prepared, options.checkpoint_every)
                run = TrainingRun(
                    prepared, results, checkpoints, observe, peers, transport=transport
                )
                traffic, late = run.connections.traffic, run.connections.late
                traffic.congestion, traffic.links = congestion, links
                run.service.add_to(server)
                accept_stop(run.stop)
                afterwards.callback(late.close)
                afterwards.push_async_callback(_stay, late, options.stay_s, operations)
                await operations.start(server, address)
                async with operations.serving_dashboard(dashboard, out):
                    summary = await run.run(max_connections)
                    observe({"event": "finished", "directory": str(out)})
    finally:
        await server.stop(_GRACE_S)
    return summary


def _finished_run(prepared: Prepared, out: Path, rounds: int, observe: Observer) -> Connections:
    """Connections that only send the final model and Finished, for a run that is already over."""
    count = prepared.experiment.devices.count
    connections = Connections(Session(prepared).roster, ServerTotals(count), observe)
    connections.late.expect(range(count), encode_finished(rounds))
    connections.run_is_over = True
    connections.traffic.close((), Totals(0))  # the summary is final
    with suppress(OSError, ValueError):  # devices are then only told that the run is over
        model, path = np.load(out / "model.npy", mmap_mode="r"), out / "buffers.npy"
        buffers = np.load(path) if path.exists() else NO_BUFFERS
        connections.final.publish(prepared, rounds, model, buffers)
    return connections


async def _stay(late: LateDevices, seconds: float | None, operations: Operations) -> None:
    """Keep answering late devices after the final results are written."""
    if late.finished is not None and seconds != 0:
        await operations.end()
        await late.wait(seconds)


def _listen(
    server: grpc.aio.Server, address: str, credentials: grpc.ServerCredentials | None
) -> str:
    """Bind the server to HOST:PORT, and return the address with the actual port."""
    try:
        if credentials is None:
            port = server.add_insecure_port(address)
        else:
            port = server.add_secure_port(address, credentials)
    except RuntimeError as error:
        raise cannot_listen("--listen", address) from error
    return f"{address.rpartition(':')[0]}:{port}"


async def _wait_for_calls() -> None:
    """Wait for the remaining call tasks; gRPC prints a traceback if the loop cancels them."""
    if calls := asyncio.all_tasks() - {asyncio.current_task()}:
        await asyncio.wait(calls, timeout=_GRACE_S)
