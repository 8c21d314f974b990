"""The end of a run: deliver the final model, and tell the devices that the run is over.

A device that misses the end, because it is disconnected or far behind, would wait forever.

The coordinator limits the wait for the final model. Every later wait has a fixed limit, so that no
device can keep the server from exiting.
"""

import asyncio
from collections.abc import Callable, Collection, Mapping
from contextlib import closing, suppress
from functools import cache, partial
from weakref import WeakSet

from comlad.rounds.evaluation import MetricReport
from comlad.rounds.plan import LastAccepted
from comlad.rounds.stages.scripts import TrainedModel
from comlad.system.tcp import ConnectionIndex, TcpCounter
from comlad.v1 import training_pb2 as pb
from comlad.wire.arrays import (
    ModelDownload,
    encode_final_model,
    encode_final_offer,
    with_last_accepted,
)
from comlad_server.coordinator import Coordinator, inputs
from comlad_server.network.connections.clock import RunningClock
from comlad_server.network.connections.dispatch import Dispatcher
from comlad_server.network.connections.refusals import IGNORE_LOST_PEER, Context
from comlad_server.network.connections.streams import Stream
from comlad_server.records.events.base import Observer
from comlad_server.records.events.shutdown import DevicesNotified, ServerStaying
from comlad_server.records.summary import FinalModelDelivery
from comlad_server.setup.prepared import PreparedRun
from comlad_server.storage.model_description import describe_model

# The time that connected devices get to receive Finished, and its increase per stream.
_FINISH_S = 5.0
_FINISH_PER_STREAM_S = 0.003
# The interval between checks for an acknowledgement.
_POLL_S = 0.05


def _encode_downloads(prepared: PreparedRun, models: list[TrainedModel]) -> list[ModelDownload]:
    return [
        encode_final_model(rounds, model, buffers, describe_model(prepared, model))
        for rounds, model, buffers in models
    ]


class FinalModelSender:
    """The final model and the best earlier one, for the device processes that ask for it.

    Such a process gets `Finished` only after it has confirmed the model.
    """

    def __init__(
        self, coordinator: Coordinator, dispatcher: Dispatcher, unnotified: UnnotifiedDevices
    ) -> None:
        self.reports: dict[int, MetricReport] = {}  # the devices' metrics of the model, by id
        self.lost_states: set[int] = set()  # the scripts that evaluate it without their state
        self._coordinator = coordinator
        self._dispatcher = dispatcher
        self._unnotified = unnotified
        self._last_accepted: Mapping[int, LastAccepted] | None = None
        self._rounds: int | None = None  # the number of rounds that produced the model
        self._fetching: set[int] = set()  # the devices that have begun a download
        # Returns the downloads, with the final model first, or none if they are turned off. It is
        # None until `publish`.
        self._encode: Callable[[], list[ModelDownload]] | None = None
        self._confirmed = WeakSet[Stream]()

    def publish(
        self,
        prepared: PreparedRun,
        final: TrainedModel,
        best: TrainedModel | None,
        last_accepted: Mapping[int, LastAccepted] | None,
    ) -> None:
        """Make the models available. They are encoded only if a process asks for them.

        `last_accepted` tells scripts which of their states belongs to `final`; None if unknown.
        """
        self._last_accepted = last_accepted if prepared.experiment.uses_scripts else None
        self._rounds = final.rounds
        models = [final]
        if best is not None and best.rounds != final.rounds:
            models.append(best)
        if not prepared.experiment.devices.final_model:
            models = []
        self._encode = cache(partial(_encode_downloads, prepared, models))

    def begin_download(self, stream: Stream, sha256: bytes) -> ModelDownload | None:
        """The model with this digest; None if there is none, or the stream does not want it."""
        if not self._wants_model(stream) or self._encode is None:
            return None
        for download in self._encode():
            if download.digest.sha256 == sha256:
                self._fetching.update(stream.devices)
                return download
        return None

    def is_due(self, stream: Stream) -> bool:
        """Return True if the model is published, and this stream has yet to confirm it."""
        return self._wants_model(stream) and self._encode is not None

    def _wants_model(self, stream: Stream) -> bool:
        return stream.wants_model and stream not in self._confirmed

    def offer(self, stream: Stream) -> None:
        """Announce the model, in place of any unsent round, if the stream wants it."""
        if not self._wants_model(stream) or self._encode is None:
            return
        stream.outbox.drop_round()
        offers = [download.offer for download in self._encode()]
        if not offers:  # the download is turned off
            assert self._rounds is not None
            offers = [pb.FinalModel(rounds=self._rounds)]
        announcement = encode_final_offer(*offers)
        if self._last_accepted is not None:
            replies = [self._last_accepted.get(device, LastAccepted()) for device in stream.devices]
            announcement = with_last_accepted(announcement, replies)
        with suppress(ConnectionError):  # it does not read its messages
            stream.outbox.send(announcement)

    def note_lost_state(self, device: int) -> int | None:
        """Record that a script lacks its state; return the model's round, or None if repeated."""
        if device in self.lost_states or self._last_accepted is None:
            return None
        self.lost_states.add(device)
        return self._rounds

    def confirm(self, stream: Stream, round: int, reports: Mapping[int, MetricReport]) -> bool:
        """Receive a Report, and return True if it confirms the model."""
        if not self.is_due(stream) or round != self._rounds:
            return False

        self._confirmed.add(stream)
        self.reports = {**reports, **self.reports}  # a device's first report counts
        self._dispatcher.handle(inputs.Confirmed(stream.devices))
        if self._unnotified.finished is not None:
            self._unnotified.notify_in_background(stream)
        return True

    async def answer_late_join(
        self, stream: Stream, context: Context, seen_rounds: int | None
    ) -> bool:
        """Send Finished and return True, unless the run continues or the process needs the model.

        `seen_rounds` is from the last `Finished` that the process has received in this run, if any.
        """
        finished = self._unnotified.finished
        if finished is None:
            return False
        has_seen_end = seen_rounds == pb.TrainResponse.FromString(finished).finished.rounds
        if self.is_due(stream) and not has_seen_end:
            return False

        with IGNORE_LOST_PEER:
            await context.write(finished)
            self._unnotified.mark_notified(stream.devices)
        return True

    def summary(self) -> FinalModelDelivery | None:
        """The key `final_model` of summary.json; None if no device asked for the model."""
        received = self._coordinator.final_received
        missing = self._coordinator.final_missing
        if self._encode is None or not (received or missing):
            return None
        downloads = self._encode()
        size = downloads[0].digest.size if downloads else 0
        return FinalModelDelivery(
            bytes=size,
            received=sorted(received),
            missing=sorted(missing),
            cut_off=sorted(self._fetching & missing),
        )


class UnnotifiedDevices:
    """The devices that do not know yet that the run is over."""

    def __init__(self, observe: Observer, clock: RunningClock) -> None:
        self.finished: bytes | None = None  # the encoded `Finished`; None during the run
        self._observe = observe
        self._clock = clock
        self._devices: set[int] = set()
        self._tasks: list[asyncio.Task[None]] = []
        self._changed = asyncio.Event()
        self._is_stopped = False

    def expect(self, devices: Collection[int], finished: bytes) -> None:
        """Answer every later Join with `finished`, and expect these devices to reconnect."""
        self.finished = finished
        self._devices = set(devices)

    async def notify_and_wait(self, streams: Collection[Stream]) -> None:
        """Send `Finished`, and wait a few seconds. Slower deliveries continue until `close`."""
        sockets = ConnectionIndex()
        for stream in streams:
            self._devices.update(stream.devices)
            self._tasks.append(asyncio.create_task(self._deliver_finished(stream, sockets)))
        if streams:
            with suppress(TimeoutError):
                async with self._clock.timeout(_FINISH_S + _FINISH_PER_STREAM_S * len(streams)):
                    await asyncio.wait(self._tasks)

    def notify_in_background(self, stream: Stream) -> None:
        """Send Finished to a stream that was still receiving the final model."""
        self._tasks.append(asyncio.create_task(self._deliver_finished(stream, ConnectionIndex())))

    async def _deliver_finished(self, stream: Stream, sockets: ConnectionIndex) -> None:
        """Send Finished, and wait until it has arrived or the connection breaks."""
        assert self.finished is not None
        # gRPC considers a message sent once the kernel has it, even during an outage.
        tcp = None
        if stream.transfer.tcp and stream.transfer.tcp.is_remote:
            tcp = sockets.find(stream.peer)

        if tcp is None:
            await stream.flush_and_end(self.finished)
        else:
            with closing(tcp):
                await stream.flush_and_end(self.finished)
                is_delivered = await _wait_until_acknowledged(tcp)
            if not is_delivered:
                return

        self._devices.difference_update(stream.devices)
        self._changed.set()

    def mark_notified(self, devices: Collection[int]) -> None:
        """Record that these devices have received Finished in answer to a Join."""
        if unnotified := sorted(self._devices.intersection(devices)):
            self._observe(DevicesNotified(devices=unnotified))
            self._devices.difference_update(unnotified)
        self._changed.set()

    def stop(self) -> None:
        self._is_stopped = True
        self._changed.set()

    async def wait(self, seconds: float | None) -> None:
        """Wait until all devices are notified, `seconds` have passed, or `stop` is called.

        If `seconds` is None, only `stop` ends the wait.
        """
        unnotified = sorted(self._devices)
        if seconds and unnotified:
            self._observe(ServerStaying(devices=unnotified, seconds=seconds))

        with suppress(TimeoutError):
            async with self._clock.timeout(seconds):
                while (self._devices or seconds is None) and not self._is_stopped:
                    self._changed.clear()
                    await self._changed.wait()

    def close(self) -> None:
        for task in self._tasks:
            task.cancel()


async def _wait_until_acknowledged(tcp: TcpCounter) -> bool:
    """Wait until the peer has all bytes written so far; return False if the connection breaks."""
    info = tcp.read()
    end = info.sent_once + info.unsent
    while True:
        info = tcp.read()
        if info.acknowledged >= end:
            return True
        if not info.is_open:
            return False
        await asyncio.sleep(_POLL_S)
