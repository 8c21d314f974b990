"""Create the objects that serve the devices of a run, and give each its dependencies."""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from comlad.system.tcp import CongestionControl
from comlad_server.connections._datasets import DatasetCache
from comlad_server.connections._downloads import Downloads
from comlad_server.connections._fetches import FetchCalls, StateRecovery
from comlad_server.connections._handshake import Handshake
from comlad_server.connections._join_gate import JoinGate
from comlad_server.connections._refusals import Refusals
from comlad_server.connections._reports import ReportCalls, ReportReceiver
from comlad_server.connections._train_call import TrainCall
from comlad_server.connections.control import RunControl
from comlad_server.connections.device_claims import Claims
from comlad_server.connections.device_feedback import CheckpointList, ScriptReports, UnusedUpdates
from comlad_server.connections.dispatch import Dispatcher
from comlad_server.connections.ending import FinalModelSender, UnnotifiedDevices
from comlad_server.connections.hooks import ServerHook
from comlad_server.connections.join_log import JoinLog
from comlad_server.connections.lifecycle import StreamLifecycle
from comlad_server.connections.round_channel import RoundChannel
from comlad_server.connections.service import TrainingService
from comlad_server.connections.stream_table import StreamTable
from comlad_server.coordinator import Coordinator
from comlad_server.events import Observer
from comlad_server.ledger.traffic_counter import TrafficCounter
from comlad_server.records.notices import RunNotices
from comlad_server.security.admission import Peers
from comlad_server.security.limits import CallLimit
from comlad_server.session import Session
from comlad_server.setup import PreparedRun
from comlad_server.storage.checkpoints import ServerTotals


@dataclass(frozen=True, slots=True)
class ConnectionParts:
    """The result of `create_parts`. The run keeps it, and passes on only individual parts."""

    coordinator: Coordinator
    control: RunControl
    streams: StreamTable
    lifecycle: StreamLifecycle
    dispatcher: Dispatcher
    channel: RoundChannel
    traffic: TrafficCounter
    call_limit: CallLimit
    claims: Claims
    scripts: ScriptReports
    checkpoints: CheckpointList
    unused: UnusedUpdates
    final: FinalModelSender
    unnotified: UnnotifiedDevices


def create_parts(
    session: Session,
    *,
    traffic: TrafficCounter,
    join_log: JoinLog | None,
    observe: Observer,
    attackers: frozenset[int] = frozenset(),
    limit_clock: Callable[[], float] | None = None,
) -> ConnectionParts:
    """Create the objects that the round loop and the gRPC service share.

    Args:
        session: The session of the run. No part keeps it or its model alive.
        traffic: Counts the bytes.
        join_log: Records who takes part; None if the results of the run are already final.
        observe: Receives the events.
        attackers: The devices that the experiment makes Byzantine. They only affect warnings.
        limit_clock: The clock of the limits on joins and calls (default: `time.monotonic`).
    """
    limit_clock = limit_clock or time.monotonic
    coordinator = session.coordinator
    devices = coordinator.devices
    control = RunControl()
    streams = StreamTable(coordinator)
    dispatcher = Dispatcher(
        coordinator, streams.by_device, traffic, session.downloads, wake=control.wake
    )

    call_limit = CallLimit(limit_clock)
    scripts = ScriptReports(session.device_notes, devices, observe, attackers)
    final = FinalModelSender(coordinator)
    channel = RoundChannel(
        streams=streams,
        dispatcher=dispatcher,
        traffic=traffic,
        call_limit=call_limit,
        control=control,
        scripts=scripts,
        final=final,
        observe=observe,
    )

    gate = JoinGate(
        coordinator=coordinator,
        download_limit=dispatcher.download_limit,
        join_log=join_log,
        clock=limit_clock,
    )
    checkpoints = CheckpointList(streams, dispatcher)
    unused = UnusedUpdates(streams.stream_of)
    lifecycle = StreamLifecycle(
        streams=streams,
        gate=gate,
        dispatcher=dispatcher,
        channel=channel,
        traffic=traffic,
        control=control,
        checkpoints=checkpoints,
        unused=unused,
        final=final,
        observe=observe,
    )

    return ConnectionParts(
        coordinator=coordinator,
        control=control,
        streams=streams,
        lifecycle=lifecycle,
        dispatcher=dispatcher,
        channel=channel,
        traffic=traffic,
        call_limit=call_limit,
        claims=Claims(),
        scripts=scripts,
        checkpoints=checkpoints,
        unused=unused,
        final=final,
        unnotified=UnnotifiedDevices(observe),
    )


def create_service(
    prepared: PreparedRun,
    parts: ConnectionParts,
    *,
    run_id: str,
    peers: Peers,
    hooks: Sequence[ServerHook],
    congestion: CongestionControl,
    totals: ServerTotals,
    notices: RunNotices,
    observe: Observer,
) -> TrainingService:
    """Create the gRPC service; raises ConfigError if the training data cannot be sent."""
    datasets = DatasetCache(prepared)
    downloads = Downloads(observe)
    refusals = Refusals(parts.traffic, totals, observe)

    handshake = Handshake(
        prepared,
        run_id,
        hooks=hooks,
        streams=parts.streams,
        dispatcher=parts.dispatcher,
        claims=parts.claims,
        scripts=parts.scripts,
        observe=observe,
    )
    reports = ReportReceiver(
        claims=parts.claims,
        final=parts.final,
        unnotified=parts.unnotified,
        dispatcher=parts.dispatcher,
        traffic=parts.traffic,
        call_limit=parts.call_limit,
        control=parts.control,
    )
    train_call = TrainCall(
        peers=peers,
        handshake=handshake,
        lifecycle=parts.lifecycle,
        channel=parts.channel,
        reports=reports,
        datasets=datasets,
        downloads=downloads,
        final=parts.final,
        unnotified=parts.unnotified,
        traffic=parts.traffic,
        refusals=refusals,
        congestion=congestion,
        notices=notices,
    )

    recovery = StateRecovery(
        streams=parts.streams, dispatcher=parts.dispatcher, final=parts.final, observe=observe
    )
    fetch_calls = FetchCalls(
        peers=peers,
        streams=parts.streams,
        datasets=datasets,
        final=parts.final,
        recovery=recovery,
        downloads=downloads,
        traffic=parts.traffic,
        refusals=refusals,
    )

    report_calls = ReportCalls(
        prepared.experiment,
        peers=peers,
        coordinator=parts.coordinator,
        streams=parts.streams,
        scripts=parts.scripts,
        traffic=parts.traffic,
        call_limit=parts.call_limit,
        control=parts.control,
        refusals=refusals,
    )
    return TrainingService(train_call, handshake, fetch_calls, report_calls)
