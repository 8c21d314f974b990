"""The gRPC server of one run: its address, certificates, services and signals."""

import asyncio
import logging
import signal
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import NamedTuple

import numpy as np

from comlad.arrays.memory import load_mapped
from comlad.config import split_address
from comlad.errors import ConfigError, Notice
from comlad.problems import NO_BUFFERS
from comlad.problems.model_files import BEST
from comlad.rounds.stages import TrainedModel
from comlad.system.signals import exit_in_time, handle_signals
from comlad.system.tcp import AcceptedConnections, CongestionControl
from comlad.wire import encode_finished
from comlad_server._options import ServerOptions
from comlad_server.advice import before_run
from comlad_server.connections.connections import Connections
from comlad_server.connections.ending import UnnotifiedDevices
from comlad_server.connections.service import TrainingService
from comlad_server.coordinator import events
from comlad_server.dashboard import Dashboard
from comlad_server.event_log import EventLog
from comlad_server.event_loop.round_loop import TrainingRun
from comlad_server.events import Observer
from comlad_server.events.shutdown import RunFinished, VerdictReached
from comlad_server.events.startup import RunAlreadyFinished
from comlad_server.ledger.interfaces import LinkCounter
from comlad_server.monitoring import Operations, StatusTracker
from comlad_server.records import RunReader, Summary, standing_bans
from comlad_server.security.admission import Peers
from comlad_server.security.listener import (
    choose_transport,
    connection_limit,
    listen,
    server_credentials,
)
from comlad_server.security.slots import ConnectionSlots
from comlad_server.session import Session
from comlad_server.setup import PreparedRun, with_earlier_scales
from comlad_server.storage.audit_files import read_findings
from comlad_server.storage.checkpoint_files import last_accepted_in
from comlad_server.storage.checkpoints import (
    Checkpoint,
    Checkpoints,
    ServerTotals,
    find_checkpoint,
    with_checkpoint_scales,
)
from comlad_server.storage.output_directory import finished_summary
from comlad_server.storage.result_files import Results
from comlad_server.storage.run_file import RunInfo
from comlad_server.storage.unused_changes import check_changes_are_used

logger = logging.getLogger(__name__)

# Time that open calls get to finish when the server stops.
_GRACE_S = 5.0


class _EarlierRun(NamedTuple):
    """The run that --resume continues."""

    prepared: PreparedRun  # the experiment, with the feature scales of that run
    checkpoint: Checkpoint | None = None  # set if the run is unfinished
    summary: Summary | None = None  # set if the run is finished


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

    scaled, resumed, earlier_summary = _find_earlier_run(prepared, options)
    if scaled is not prepared and earlier_summary is None:
        start_notices = before_run(scaled)  # some warnings depend on the feature scales
    prepared = scaled
    experiment = prepared.experiment
    max_connections = connection_limit(prepared)
    server, address = listen(prepared, options, credentials, max_connections)
    tracker = StatusTracker(experiment, resumed)
    log = EventLog(experiment.devices.member_count)
    operations = Operations(options, tracker, peers, dashboard, observers=[log.observe, observer])
    _, port = split_address(address)
    slots = ConnectionSlots(
        AcceptedConnections(port=port),
        limit=max_connections,
        devices=experiment.devices.count,
        protected=peers.protected,
        observe=operations.observe,
    )

    async with AsyncExitStack() as stack:
        stack.push_async_callback(server.stop, _GRACE_S)
        await stack.enter_async_context(operations.serving(server))
        slot_monitor = asyncio.create_task(slots.monitor())
        stack.callback(slot_monitor.cancel)

        if earlier_summary is not None:
            connections = _connections_for_finished_run(
                prepared, options.out, earlier_summary, operations.observe
            )
            finished_run = RunInfo.of_summary(earlier_summary)
            TrainingService(prepared, connections, peers, finished_run.id).add_to(server)
            stop.add_done_callback(lambda _: connections.stop(stop.result()))
            with suppress(ConfigError):  # rounds.jsonl is needed only for the status
                tracker.restore(RunReader(options.out).read(), earlier_summary)
            await operations.start(server, address)
            _announce_finished_run(connections, earlier_summary, options.out)
            await _stay_for_absent_devices(connections.unnotified, options.stay_s, operations)
            return earlier_summary

        results = Results(
            options.out, experiment, resumed, resume=options.resume, overwrite=options.overwrite
        )
        del resumed  # the session frees its models
        with results:  # unlocks the directory before --stay
            checkpoints = Checkpoints(
                options.out, prepared, every=options.checkpoint_every, start=results.rounds
            )
            run = TrainingRun(
                prepared,
                results,
                checkpoints,
                operations.observe,
                peers,
                start_notices=start_notices,
                congestion=congestion,
                links=links,
            )
            unnotified = run.connections.unnotified
            run.service.add_to(server)
            stop.add_done_callback(lambda _: run.stop(stop.result()))
            stack.callback(unnotified.close)
            stack.push_async_callback(
                _stay_for_absent_devices, unnotified, options.stay_s, operations
            )

            await operations.start(server, address)
            async with operations.serving_dashboard():
                summary = await run.run(transport, max_connections)
                run.connections.observe(RunFinished(directory=str(options.out)))
    return summary


def _find_earlier_run(prepared: PreparedRun, options: ServerOptions) -> _EarlierRun:
    """Find the run that --resume continues. Without one, only `prepared` is set."""
    if not options.resume:
        return _EarlierRun(prepared)

    if options.resume_from is None:
        summary = finished_summary(options.out, prepared)
        if summary is not None:
            prepared = with_earlier_scales(prepared, summary.experiment["problem"])
            return _EarlierRun(prepared, summary=summary)

    prepared = with_checkpoint_scales(options.out, prepared, options.resume_from)
    checkpoint = find_checkpoint(options.out, prepared, options.resume_from)
    check_changes_are_used(checkpoint, prepared.experiment)
    return _EarlierRun(prepared, checkpoint=checkpoint)


def _connections_for_finished_run(
    prepared: PreparedRun, out: Path, summary: Summary, observe: Observer
) -> Connections:
    """Connections that only send the final model and Finished, for a run that is already over."""
    devices = prepared.experiment.devices
    connections = Connections(Session(prepared).coordinator, ServerTotals(), observe)
    for ban in standing_bans(read_findings(out)):
        connections.coordinator.handle(events.Banned(ban.device, ban.description, ban.round))
    rounds = summary.rounds
    best_rounds = None if summary.best is None else summary.best.rounds
    connections.unnotified.expect(devices.members, encode_finished(rounds, best_rounds))
    connections.run_is_over = True
    connections.traffic.close()  # the summary is final

    final = _saved_model(out, rounds) if summary.stopped is None else None
    best = None if best_rounds is None else _saved_model(out / BEST, best_rounds)
    if final is not None:  # otherwise, devices are only told that the run is over
        connections.final.publish(prepared, final, best, last_accepted_in(out, rounds))
    return connections


def _announce_finished_run(connections: Connections, summary: Summary, out: Path) -> None:
    connections.observe(RunAlreadyFinished(directory=str(out)))
    if summary.verdict is not None:
        connections.observe(VerdictReached.of(summary))
    connections.observe(RunFinished(directory=str(out)))


def _saved_model(directory: Path, rounds: int) -> TrainedModel | None:
    """The model in a directory of results; None if it cannot be read."""
    try:
        model = load_mapped(directory / "model.npy")
        path = directory / "buffers.npy"
        buffers = np.load(path) if path.exists() else NO_BUFFERS
    except (OSError, ValueError):
        return None
    return TrainedModel(rounds, model, buffers)


async def _stay_for_absent_devices(
    unnotified: UnnotifiedDevices, seconds: float | None, operations: Operations
) -> None:
    """Keep answering reconnecting devices after the final results are written."""
    if unnotified.finished is not None and seconds != 0:
        await operations.end()
        await unnotified.wait(seconds)


async def _wait_for_calls() -> None:
    """Wait for the remaining call tasks; gRPC prints a traceback if the loop cancels them."""
    if calls := asyncio.all_tasks() - {asyncio.current_task()}:
        await asyncio.wait(calls, timeout=_GRACE_S)
