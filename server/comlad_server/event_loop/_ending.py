"""End a run on the devices: hand over the final model, and then end their streams."""

from comlad.errors import MessageError, Status
from comlad.rounds.stages import TrainedModel
from comlad.wire import encode_finished
from comlad_server.connections.device_claims import Claims
from comlad_server.connections.dispatch import Dispatcher
from comlad_server.connections.ending import FinalModelSender, UnnotifiedDevices
from comlad_server.connections.streams import StreamTable
from comlad_server.coordinator import events
from comlad_server.event_loop._waiting import Waiter
from comlad_server.events import Observer
from comlad_server.events.shutdown import FinalModelUndelivered
from comlad_server.session import Session
from comlad_server.setup import PreparedRun


class RunEnding:
    """The last messages of a run. A resumable run is interrupted, and any other run finishes."""

    def __init__(
        self,
        session: Session,
        *,
        final: FinalModelSender,
        unnotified: UnnotifiedDevices,
        streams: StreamTable,
        dispatcher: Dispatcher,
        claims: Claims,
        waiter: Waiter,
        observe: Observer,
    ) -> None:
        self._session = session
        self._final = final
        self._unnotified = unnotified
        self._streams = streams
        self._dispatcher = dispatcher
        self._claims = claims
        self._waiter = waiter
        self._observe = observe

    def publish_final_model(self, prepared: PreparedRun) -> bool:
        """Publish the model of a successful run; return True if any device has asked for it."""
        session = self._session
        if session.progress.failure is not None:
            return False
        recorded = session.progress.last.state
        final = TrainedModel(session.state.round, recorded.model, recorded.buffers)
        self._final.publish(
            prepared,
            final,
            session.progress.best,
            recorded.last_accepted,
            round_bytes=self._dispatcher.round_bytes,
        )
        return bool(session.coordinator.final_missing)

    async def deliver_final_model(self, *, needs_reports: bool) -> None:
        """Send the final model, and collect the devices' metrics of it.

        With `needs_reports`, the metrics are the result of the run, so a stop raises RoundError.
        """
        coordinator = self._session.coordinator
        if coordinator.final_missing and (sizes := self._final.download_sizes()):
            self._observe(sizes)

        for stream in self._streams.ready:
            self._final.offer(stream)
        self._dispatcher.handle(events.Published(needs_reports))
        await self._waiter.wait_for_final_model()
        if needs_reports:
            self._dispatcher.raise_if_stopped()

        if missing := sorted(coordinator.final_missing):
            self._observe(FinalModelUndelivered(devices=missing))
        self._session.add_final_lost_states(self._final.lost_states)
        self._session.progress.add_final_reports(
            self._final.reports,
            missing=missing + coordinator.absent(),
            with_local_tensors=self._claims.with_local_tensors,
        )

    async def finish(self, rounds: int, best_rounds: int | None = None) -> None:
        """Send Finished and end all streams, except those that still need the final model."""
        later_devices = self._session.coordinator.absent()
        streams_to_notify = []
        for stream in self._streams.joined:
            if self._final.is_due(stream):
                later_devices.extend(stream.devices)
            else:
                streams_to_notify.append(stream)
        self._unnotified.expect(later_devices, encode_finished(rounds, best_rounds))
        await self._unnotified.notify_and_wait(streams_to_notify)

    def interrupt(self) -> None:
        """End all streams of a resumable run, so that the devices try to reconnect."""
        reason = "the run was stopped and may be resumed"
        for stream in self._streams.joined:
            stream.abort(MessageError(reason, Status.UNAVAILABLE, code="stopped"))
