"""Create the objects that serve the devices of a run, and give each its dependencies."""

import time
from collections.abc import Callable, Sequence

from comlad.system.tcp import CongestionControl
from comlad_server.network.connections.clock import RunningClock
from comlad_server.network.connections.datasets import DatasetCache
from comlad_server.network.connections.device_claims import ClaimStore
from comlad_server.network.connections.device_feedback import DeviceFeedback
from comlad_server.network.connections.dispatch import Dispatcher
from comlad_server.network.connections.downloads import Downloads, Fetches
from comlad_server.network.connections.ending import FinalModelSender, UnnotifiedDevices
from comlad_server.network.connections.handshake import Handshake, ServerHook
from comlad_server.network.connections.join_log import JoinLog
from comlad_server.network.connections.lifecycle import JoinGate, StreamLifecycle
from comlad_server.network.connections.refusals import Refusals
from comlad_server.network.connections.service import TrainingService
from comlad_server.network.connections.streams import StreamTable
from comlad_server.network.connections.train_call import Receiver, TrainCall
from comlad_server.network.security.admission import Peers
from comlad_server.network.security.limits import CallLimit
from comlad_server.network.socket_counters.traffic_counter import TrafficCounter
from comlad_server.records.events.base import Observer
from comlad_server.records.events.shutdown import StopRequested
from comlad_server.records.notices import RunNotices
from comlad_server.setup.prepared import PreparedRun
from comlad_server.storage.checkpoints import ServerTotals
from comlad_server.training.session import Session


class Connections:
    """The objects that the round loop and the gRPC service share.

    Args:
        session: The session of the run. No part keeps it or its model alive.
        traffic: Counts the bytes.
        join_log: Records who takes part; None if the results of the run are already final.
        observe: Receives the events.
        attackers: The devices that the experiment makes Byzantine. They only affect warnings.
        limit_clock: The clock of the limits on joins and calls (default: `time.monotonic`).
    """

    def __init__(
        self,
        session: Session,
        *,
        traffic: TrafficCounter,
        join_log: JoinLog | None,
        observe: Observer,
        attackers: frozenset[int] = frozenset(),
        limit_clock: Callable[[], float] | None = None,
    ) -> None:
        limit_clock = limit_clock or time.monotonic
        coordinator = session.coordinator
        self._observe = observe
        self._call_limit = CallLimit(limit_clock)

        self.clock = RunningClock(time.monotonic)
        self.coordinator = coordinator
        self.traffic = traffic
        self.streams = StreamTable(coordinator)
        self.dispatcher = Dispatcher(
            coordinator,
            self.streams,
            traffic,
            session.downloads,
            call_limit=self._call_limit,
            clock=self.clock,
        )
        self.claims = ClaimStore(coordinator, session.device_notes, observe, attackers)
        self.feedback = DeviceFeedback(self.streams, self.dispatcher)
        self.unnotified = UnnotifiedDevices(observe, self.clock)
        self.final = FinalModelSender(coordinator, self.dispatcher, self.unnotified)
        self.receiver = Receiver(
            dispatcher=self.dispatcher,
            traffic=traffic,
            call_limit=self._call_limit,
            claims=self.claims,
            final=self.final,
            observe=observe,
        )

        gate = JoinGate(
            coordinator=coordinator,
            download_limit=self.dispatcher.download_limit,
            join_log=join_log,
            clock=limit_clock,
        )
        self.lifecycle = StreamLifecycle(
            streams=self.streams,
            gate=gate,
            dispatcher=self.dispatcher,
            traffic=traffic,
            feedback=self.feedback,
            final=self.final,
            observe=observe,
        )

    def stop(self, reason: str) -> None:
        """End all waits for devices."""
        self.dispatcher.stop(reason)
        self.unnotified.stop()
        self._observe(StopRequested(reason=reason))

    def create_service(
        self,
        prepared: PreparedRun,
        *,
        run_id: str,
        peers: Peers,
        hooks: Sequence[ServerHook],
        congestion: CongestionControl,
        totals: ServerTotals,
        notices: RunNotices,
    ) -> TrainingService:
        """Create the gRPC service; raises ConfigError if the training data cannot be sent."""
        datasets = DatasetCache(prepared)
        downloads = Downloads(self._observe, self.clock)
        handshake = Handshake(
            prepared,
            run_id,
            hooks=hooks,
            clock=self.clock,
            streams=self.streams,
            dispatcher=self.dispatcher,
            claims=self.claims,
            datasets=datasets,
            final=self.final,
        )
        train_call = TrainCall(
            peers=peers,
            handshake=handshake,
            lifecycle=self.lifecycle,
            receiver=self.receiver,
            downloads=downloads,
            congestion=congestion,
            notices=notices,
        )
        fetches = Fetches(
            streams=self.streams,
            datasets=datasets,
            final=self.final,
            dispatcher=self.dispatcher,
            downloads=downloads,
            traffic=self.traffic,
            observe=self._observe,
        )
        return TrainingService(
            peers=peers,
            refusals=Refusals(self.traffic, totals, self._observe),
            call_limit=self._call_limit,
            traffic=self.traffic,
            handshake=handshake,
            train_call=train_call,
            fetches=fetches,
        )
