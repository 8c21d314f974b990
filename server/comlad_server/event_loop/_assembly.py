"""Create the round loop and its helpers, and give each its dependencies."""

from collections.abc import Sequence
from dataclasses import dataclass

from comlad_server.connections.assembly import Connections
from comlad_server.event_loop._ending import RunEnding
from comlad_server.event_loop._record_queue import RecordQueue
from comlad_server.event_loop._sample_counts import SampleCounts
from comlad_server.event_loop._waiting import Waiter
from comlad_server.event_loop._work import HookWorker
from comlad_server.event_loop.emulated_speed import EmulatedSpeed
from comlad_server.event_loop.round_loop import RoundLoop
from comlad_server.events import Observer
from comlad_server.rounds import RoundHook
from comlad_server.session import Session
from comlad_server.storage.result_files import ResultFiles


@dataclass(frozen=True, slots=True)
class LoopParts:
    """The result of `create_loop`. Only `TrainingRun` keeps it."""

    rounds: RoundLoop
    waiter: Waiter
    worker: HookWorker
    record_queue: RecordQueue
    ending: RunEnding


def create_loop(
    session: Session,
    connections: Connections,
    *,
    hooks: Sequence[RoundHook],
    results: ResultFiles,
    sample_counts: SampleCounts,
    speed: EmulatedSpeed,
    observe: Observer,
) -> LoopParts:
    """Create the objects that drive a session. The `hooks` do their work in the given order."""
    worker = HookWorker(
        session,
        hooks,
        dispatcher=connections.dispatcher,
        speed=speed,
        observe=observe,
    )
    record_queue = RecordQueue(
        session,
        results,
        worker=worker,
        feedback=connections.feedback,
        claims=connections.claims,
        traffic=connections.traffic,
        wake=connections.dispatcher.wake,
        observe=observe,
    )
    waiter = Waiter(
        coordinator=connections.coordinator,
        dispatcher=connections.dispatcher,
        streams=connections.streams,
        record_queue=record_queue,
        worker=worker,
        observe=observe,
    )
    rounds = RoundLoop(
        session,
        dispatcher=connections.dispatcher,
        claims=connections.claims,
        feedback=connections.feedback,
        waiter=waiter,
        worker=worker,
        record_queue=record_queue,
        sample_counts=sample_counts,
        speed=speed,
    )
    ending = RunEnding(
        session,
        final=connections.final,
        unnotified=connections.unnotified,
        streams=connections.streams,
        dispatcher=connections.dispatcher,
        claims=connections.claims,
        waiter=waiter,
        observe=observe,
    )
    return LoopParts(rounds, waiter, worker, record_queue, ending)
