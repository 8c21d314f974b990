"""The end of a run: deliver the final model, and tell the devices that the run is over.

A device that misses the end, because it is disconnected or far behind, would wait forever.
"""

import asyncio
from collections.abc import Callable, Collection, Mapping
from contextlib import closing, nullcontext, suppress
from functools import cache, partial
from typing import Any

from comlad.estimators import Vector
from comlad.experiment import Prepared
from comlad.prediction import describe_model
from comlad.process.tcp import ConnectionIndex
from comlad.runs import SiteReport
from comlad.wire import DatasetDigest, EncodedDataset, encode_final_model
from comlad_server._events import Observer
from comlad_server._stream import Stream

# The time after which a connected device counts as late, and its increase per stream.
_FINISH_S = 5.0
_FINISH_PER_STREAM_S = 0.003
# The interval between checks for an acknowledgement.
_POLL_S = 0.05


class FinalModelSender:
    """The final model, for the device processes that ask for it."""

    def __init__(self) -> None:
        self.pending: set[int] = set()  # devices that have asked for it, but not confirmed it
        self.reports: dict[int, SiteReport] = {}  # the devices' metrics of the model, by id
        self._received: set[int] = set()
        self._rounds = -1
        self._encode: Callable[[], tuple[bytes, DatasetDigest, EncodedDataset]] | None = None

    def joined(self, stream: Stream) -> None:
        self.pending.difference_update(stream.devices)
        if stream.wants_model:
            self.pending.update(stream.devices)

    def publish(self, prepared: Prepared, rounds: int, model: Vector, buffers: Vector) -> None:
        """Make the model available. It is encoded only if a process asks for it."""
        self._rounds = rounds
        description = describe_model(prepared, model)
        self._encode = cache(partial(encode_final_model, rounds, model, buffers, description))

    def dataset(self, stream: Stream, sha256: bytes) -> tuple[DatasetDigest, EncodedDataset] | None:
        """The model as a dataset, if a stream that may fetch it has asked for its digest."""
        if stream.wants_model and self._encode and self._encode()[1].sha256 == sha256:
            return self._encode()[1:]
        return None

    def is_due(self, stream: Stream) -> bool:
        """Return True if the model is published, and this stream has yet to confirm it."""
        return stream.wants_model and self._encode is not None

    def offer(self, stream: Stream) -> None:
        if stream.wants_model and self._encode:
            stream.drop_round()
            with suppress(ConnectionError):  # it does not read its messages
                stream.send(self._encode()[0])

    def confirm(self, stream: Stream, round: int, reports: Mapping[int, SiteReport]) -> bool:
        """Receive a Report, and return True if it confirms the model."""
        if not self.is_due(stream) or round != self._rounds:
            return False
        stream.wants_model = False
        self.pending.difference_update(stream.devices)
        self._received.update(stream.devices)
        self.reports = {**reports, **self.reports}  # a device's first report counts
        return True

    def summary(self) -> dict[str, Any]:
        """The key `final_model` of summary.json; empty if no device asked for the model."""
        if self._encode is None or not (self._received or self.pending):
            return {}
        devices = {"received": sorted(self._received), "missing": sorted(self.pending)}
        return {"final_model": {"bytes": self._encode()[1].size, **devices}}


class UnnotifiedDevices:
    """The devices that do not know yet that the run is over."""

    def __init__(self, observe: Observer) -> None:
        self.finished: bytes | None = None  # the answer to a Join, once the run is over
        self._observe = observe
        self._devices: set[int] = set()
        self._tasks: list[asyncio.Task[None]] = []
        self._changed = asyncio.Event()
        self._is_stopped = False

    def expect(self, devices: Collection[int], finished: bytes) -> None:
        self.finished = finished
        self._devices = set(devices)

    async def tell(self, streams: Collection[Stream]) -> None:
        """Send Finished, and wait a few seconds. Unfinished streams continue until `close`."""
        self._devices.update(*(each.devices for each in streams))
        sockets = ConnectionIndex()
        self._tasks += [asyncio.create_task(self._finish(each, sockets)) for each in streams]
        if streams:
            await asyncio.wait(self._tasks, timeout=_FINISH_S + _FINISH_PER_STREAM_S * len(streams))

    def tell_later(self, stream: Stream) -> None:
        """Send Finished to a stream that was still receiving the final model."""
        self._tasks.append(asyncio.create_task(self._finish(stream, ConnectionIndex())))

    async def _finish(self, stream: Stream, sockets: ConnectionIndex) -> None:
        """Send Finished, and wait until it has arrived or the connection breaks."""
        assert self.finished is not None
        # gRPC considers a message sent once the kernel has it, even during an outage.
        tcp = sockets.find(stream.peer) if stream.tcp and stream.tcp.is_remote else None
        with closing(tcp) if tcp else nullcontext():
            await stream.finish(self.finished)
            end = (info := tcp.read()).sent_once + info.unsent if tcp else 0
            while tcp and (info := tcp.read()).acknowledged < end:
                if not info.is_open:
                    return
                await asyncio.sleep(_POLL_S)
        self._devices.difference_update(stream.devices)
        self._changed.set()

    def told(self, devices: Collection[int]) -> None:
        if unnotified := sorted(self._devices.intersection(devices)):
            self._observe({"event": "told", "devices": unnotified})
            self._devices.difference_update(unnotified)
        self._changed.set()

    def stop(self) -> None:
        self._is_stopped = True
        self._changed.set()

    async def wait(self, seconds: float | None) -> None:
        """Wait until all devices are notified or the time is up; if None, wait for `stop`."""
        if seconds and (unnotified := sorted(self._devices)):
            self._observe({"event": "staying", "devices": unnotified, "seconds": seconds})
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while (self._devices or seconds is None) and not self._is_stopped:
                    self._changed.clear()
                    await self._changed.wait()

    def close(self) -> None:
        for task in self._tasks:
            task.cancel()
