"""The life cycle of a stream: it joins, becomes ready, and then leaves or is removed."""

from comlad.errors import MessageError, Status
from comlad.v1 import training_pb2 as pb
from comlad_server.connections._join_gate import JoinGate
from comlad_server.connections._stream import Stream
from comlad_server.connections.control import RunControl
from comlad_server.connections.device_feedback import CheckpointList, UnusedUpdates
from comlad_server.connections.dispatch import Dispatcher
from comlad_server.connections.ending import FinalModelSender
from comlad_server.connections.round_channel import RoundChannel
from comlad_server.connections.stream_table import StreamTable
from comlad_server.coordinator import events
from comlad_server.events import Observer
from comlad_server.events.defense import CertificateRevoked, DevicesCutOff
from comlad_server.events.devices import (
    ConnectionReplaced,
    DevicesDisconnected,
    DevicesReady,
    SetupAbandoned,
)
from comlad_server.ledger.traffic_counter import TrafficCounter


class StreamLifecycle:
    """Adds and removes streams, and reports each change to the coordinator and the byte counts.

    `checkpoints`, `unused`, `uploads` and `final` may have messages for a newly ready stream.
    """

    def __init__(
        self,
        *,
        streams: StreamTable,
        gate: JoinGate,
        dispatcher: Dispatcher,
        channel: RoundChannel,
        traffic: TrafficCounter,
        control: RunControl,
        checkpoints: CheckpointList,
        unused: UnusedUpdates,
        final: FinalModelSender,
        observe: Observer,
    ) -> None:
        self._streams = streams
        self._gate = gate
        self._dispatcher = dispatcher
        self._channel = channel
        self._traffic = traffic
        self._control = control
        self._checkpoints = checkpoints
        self._unused = unused
        self._final = final
        self._observe = observe

    def join(self, stream: Stream, *, replace: bool = False) -> pb.Resume | None:
        """Register a new stream and return the offer to continue its round, or raise MessageError.

        The stream takes over from older streams of the same process. With `replace`, which requires
        a certificate, it also takes over from those of other processes, unless they are newer.
        """
        older_streams = self._streams.overlapping(stream)
        self._gate.check(stream, older_streams, may_replace=replace)
        for older in older_streams:
            self._replace(older, by=stream)

        self._streams.add(stream)
        self._gate.record(stream)
        stream.start_counting(self._traffic)
        return self._dispatcher.joined(stream)

    def set_ready(self, stream: Stream, resume: pb.Resume | None = None) -> None:
        """Start sending rounds to a stream, beginning with its unfinished or the open round."""
        self._gate.record_ready(stream)
        self._streams.mark_ready(stream)
        self._traffic.mark_ready(stream)
        self._observe(DevicesReady(devices=list(stream.devices), peer=stream.peer))
        self._checkpoints.send_to(stream)
        self._dispatcher.ready(stream, resume)
        self._unused.send(stream.devices)
        self._final.offer(stream)
        self._control.wake()

    def leave(self, stream: Stream) -> None:
        """Remove a stream that has ended; the open round waits only briefly for its return."""
        if stream in self._streams:  # otherwise the server has already removed it
            self._dispatcher.handle(events.Left(stream.devices))
            self._remove(stream)
        stream.outbox.discard_unsent()

    def cut_off(self, stream: Stream, reason: str) -> None:
        """Remove a stream that has violated the protocol, and delay its next join."""
        self._gate.suspend(stream)
        self._observe(DevicesCutOff(devices=list(stream.devices), reason=reason))
        self._channel.add_stray(stream, reason)
        self._dismiss(stream)  # immediately, so that it receives no further round

    def revoke(self, stream: Stream, reason: MessageError) -> None:
        """End a stream whose certificate was revoked; the open round does not wait for it."""
        self._observe(CertificateRevoked(devices=list(stream.devices), reason=str(reason)))
        self._dismiss(stream)
        stream.abort(reason)

    def exclude_revoked(self, device: int, reason: str) -> None:
        """Exclude a device whose certificate was revoked, whether or not it is connected."""
        self._dispatcher.handle(events.Revoked(device, reason))

    def drop_if_banned(self, device: int) -> None:
        """End the stream of a device if all devices on it have a final ban."""
        stream = self._streams.by_device.get(device)
        if stream is None:
            return
        refusal = self._gate.ban_error(stream)
        if refusal is not None:
            self._dismiss(stream)
            stream.abort(refusal)

    def _replace(self, older: Stream, by: Stream) -> None:
        """End a stream because a newer one has some or all of its devices."""
        self._observe(
            ConnectionReplaced(
                devices=list(older.devices), address=by.address, previous=older.address
            )
        )
        self._remove(older)
        left_out = set(older.devices).difference(by.devices)
        self._dispatcher.handle(events.Dismissed(left_out))
        reason = f"replaced by a newer connection of the same devices from {by.address}"
        older.abort(MessageError(reason, Status.ABORTED, code="stopped"))

    def _dismiss(self, stream: Stream) -> None:
        """Remove a stream that the server ends; the open round does not wait for it."""
        if stream in self._streams:  # otherwise a newer stream may have its devices
            self._dispatcher.handle(events.Dismissed(stream.devices))
            self._remove(stream)

    def _remove(self, stream: Stream) -> None:
        was_ready = stream in self._streams.ready
        self._streams.remove(stream)
        self._traffic.remove(stream)
        if was_ready and not self._control.are_rounds_over:
            self._observe(DevicesDisconnected(devices=list(stream.devices)))
        elif not self._control.are_rounds_over:
            self._observe(SetupAbandoned(devices=list(stream.devices), peer=stream.peer))
        stream.outbox.discard_unsent()
        self._control.wake()
