"""Send datasets, estimator states and the final model, for as long as the transfers make progress.

`Fetches` checks each request, and selects the bytes. `Downloads` sends them, and ends a transfer
that stalls.

A stream's downloads and the wait for its Ready share one `ProgressTimer`. A timeout is always
reported as UNAVAILABLE, so that an honest device reconnects and continues from its offset.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from weakref import WeakKeyDictionary, WeakValueDictionary

from comlad.algorithms.estimators import StateVectors
from comlad.errors import MessageError, Notice, Status
from comlad.v1 import training_pb2 as pb
from comlad.wire.arrays import encode_estimator_state
from comlad_server.coordinator import inputs
from comlad_server.ledger.accounts import Direction, Purpose
from comlad_server.ledger.byte_count import MessagePart, OutgoingMessage
from comlad_server.network.connections.clock import RunningClock
from comlad_server.network.connections.datasets import DatasetCache
from comlad_server.network.connections.dispatch import Dispatcher
from comlad_server.network.connections.ending import FinalModelSender
from comlad_server.network.connections.refusals import Context, call_bytes, protocol_error
from comlad_server.network.connections.streams import Stream, StreamTable
from comlad_server.network.security.admission import Call
from comlad_server.network.security.limits import ExponentialBackoff, ProgressTimer
from comlad_server.network.socket_counters.traffic_counter import TrafficCounter
from comlad_server.records.events.base import Observer
from comlad_server.records.events.devices import StateLost, StateRestored
from comlad_server.records.events.startup import DatasetDownloading
from comlad_server.records.events.text import format_devices
from comlad_server.records.events.training import WarningIssued

# The time that a device may take without progress, for example to load its model. It doubles after
# each timeout, so that a slow host succeeds eventually.
_SILENCE_S = 600.0
_MAX_DOUBLINGS = 4
# A slower download would occupy its call slot for too long.
_MIN_BYTES_PER_S = 1000
# A device must pause between fetches once it has been sent more than `_FREE_COPIES` copies of its
# largest download plus `_SPARE_BYTES`.
_FREE_COPIES = 4
_SPARE_BYTES = 2**25
# Every fetch is charged this much in addition, because the server may encode the dataset for it.
_MIN_FETCH_BYTES = 2**20
_FIRST_PAUSE_S = 1.0
_LONGEST_PAUSE_S = 60.0
# The delay of the first `DatasetDownloading` event, and the interval between later ones.
_FIRST_REPORT_S = 2.0
_REPORT_INTERVAL_S = 10.0


class Fetches:
    """Serves FetchDataset and FetchEstimatorState, which need the token of an open stream."""

    def __init__(
        self,
        *,
        streams: StreamTable,
        datasets: DatasetCache,
        final: FinalModelSender,
        dispatcher: Dispatcher,
        downloads: Downloads,
        traffic: TrafficCounter,
        observe: Observer,
    ) -> None:
        self._streams = streams
        self._datasets = datasets
        self._final = final
        self._dispatcher = dispatcher
        self._downloads = downloads
        self._traffic = traffic
        self._observe = observe
        # The furthest position that each stream was sent of each download, by its digest.
        self._fetched = WeakKeyDictionary[Stream, Counter[bytes]]()
        # The devices that have fetched their state on each stream.
        self._recovered = WeakKeyDictionary[Stream, set[int]]()

    async def send_dataset(
        self, request: pb.FetchDatasetRequest, context: Context, call: Call
    ) -> None:
        """Send the download with the requested digest, or raise MessageError."""
        stream = self._streams.stream_for_token(request.token, call.identity)
        self._traffic.add_call(context.peer(), stream)

        final_model = self._final.begin_download(stream, request.sha256)
        if final_model is None:
            offer = await self._datasets.offer(stream.devices)
            digest = offer.find(request.sha256)
        else:
            digest = final_model.digest

        offset = request.offset
        if digest is None or digest.sha256 != request.sha256:
            reason = f"this stream has no dataset with digest {request.sha256.hex()[:64]}"
            raise MessageError(reason, Status.NOT_FOUND, key="sha256", code="mismatch")
        if offset > digest.size:
            reason = f"the offset {offset} exceeds the dataset's size of {digest.size} bytes"
            raise MessageError(reason, key="offset", code="wrong-size")

        peer = context.peer()
        position = offset
        fetched = self._fetched.setdefault(stream, Counter())
        first_purpose = stream.join_purpose if final_model is None else Purpose.SETUP

        async def write(chunk: bytes, size: int) -> None:
            nonlocal position
            furthest = fetched[digest.sha256]
            purpose = Purpose.UNREQUESTED if position < furthest else first_purpose
            position += size
            fetched[digest.sha256] = max(furthest, position)

            self._traffic.note(peer, Direction.DOWN, purpose, len(chunk))
            await context.write(chunk)
            stream.transfer.count_sent(len(chunk))

        async def chunks() -> Iterator[tuple[bytes, int]]:
            if final_model is None:
                dataset = await self._datasets.download(stream.devices, digest)
            else:
                dataset = final_model.dataset
            return dataset.chunks(offset, stream.transfer.chunk_sizer.next_size)

        await self._downloads.send(stream, chunks, write, dataset=range(offset, digest.size))

    async def send_state(
        self, request: pb.FetchEstimatorStateRequest, context: Context, call: Call
    ) -> None:
        """Send the estimator state of the requested device, or raise MessageError."""
        stream = self._streams.stream_for_token(request.token, call.identity)
        state = self.recover_state(stream, request.device_id, request.plan_id)

        traffic = self._traffic
        peer = context.peer()
        slot = stream.devices.index(request.device_id)
        traffic.add_call(peer, stream)
        traffic.note(peer, Direction.UP, Purpose.RECOVERY, call_bytes(request, context))

        async def write(chunk: bytes, payload: int) -> None:
            part = MessagePart(slot, payload_bytes=payload, bytes=len(chunk))
            message = OutgoingMessage(stream.devices, len(chunk), 0, [part], Purpose.RECOVERY)
            traffic.count_when_sent(peer, message)
            await context.write(chunk)

        async def chunks() -> Iterator[tuple[bytes, int]]:
            return encode_estimator_state(state)

        await self._downloads.send(stream, chunks, write)

    def recover_state(self, stream: Stream, device: int, plan_id: int) -> StateVectors:
        """Record a lost state and return the server's copy of it, or raise MessageError."""
        if self._streams.by_device.get(device) is not stream:
            reason = f"device {device} is not on the stream with this token"
            raise protocol_error(reason, Status.PERMISSION_DENIED, "device_id")
        if self._final.is_due(stream) and not plan_id:
            if (round := self._final.note_lost_state(device)) is not None:
                self._observe(StateLost(round=round, device=device))
            return {}

        opened = self._dispatcher.opened
        if opened is None or opened.replies.plan.plan_id != plan_id:
            raise protocol_error(
                f"plan {plan_id} is not open", Status.FAILED_PRECONDITION, "plan_id"
            )
        recovered = self._recovered.setdefault(stream, set())
        if device in recovered:
            reason = f"this stream has already fetched the state of device {device}"
            raise protocol_error(reason, Status.ALREADY_EXISTS, "device_id")

        recovered.add(device)
        self._dispatcher.handle(inputs.Recovered(device))
        is_recoverable = opened.replies.method.state.is_recoverable
        event_class = StateRestored if is_recoverable else StateLost
        self._observe(event_class(round=opened.plan.round, device=device))
        state = opened.estimator_states.get(device, {})
        self._dispatcher.download_limit.add([device], copies=1 if state else 0)
        return state


@dataclass(slots=True)
class _Progress:
    """The progress of one stream, and the timeouts of all the blocks that depend on it."""

    timer: ProgressTimer
    timeouts: set[asyncio.Timeout] = field(default_factory=set)
    # The furthest position that was sent, by the download's size. A dataset may follow its index.
    offsets: Counter[int] = field(default_factory=Counter)
    dataset_bytes: int = 0  # the size of the latest download


class Downloads:
    """Sends the downloads of all streams, and ends those that stall.

    Args:
        observe: Receives the `DatasetDownloading` and `WarningIssued` events.
        clock: The clock of the timeouts.
    """

    def __init__(self, observe: Observer, clock: RunningClock) -> None:
        self._observe = observe
        self._clock = clock
        self._streams: dict[Stream, _Progress] = {}  # only while they download or are not ready
        self._active_transfers = 0  # the number of transfers in progress
        # A fetch allocates memory for an untrusted peer, so each peer gets one at a time.
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._timeout_counts: Counter[int] = Counter()  # by device id
        self._fetched_bytes: Counter[int] = Counter()  # by device id
        self._largest_bytes: dict[int, int] = {}  # by the first device id of a stream
        self._backoff = ExponentialBackoff[Hashable](_FIRST_PAUSE_S, _LONGEST_PAUSE_S)
        self._next_report: asyncio.TimerHandle | None = None

    @asynccontextmanager
    async def while_progressing(self, stream: Stream) -> AsyncIterator[_Progress]:
        """Run the block; raises MessageError if the stream stops making progress or is closed.

        Warns:
            download-too-slow: The server has ended a download that stalled or was too slow. The
                device may reconnect and continue.
                Fix: Check the device's link.
        """
        doublings = min(self._timeout_counts[stream.devices[0]], _MAX_DOUBLINGS)
        timer = ProgressTimer(self._clock(), _SILENCE_S * 2**doublings, _MIN_BYTES_PER_S)
        progress = self._streams.setdefault(stream, _Progress(timer))

        try:
            async with self._clock.timeout(progress.timer.expires_at - self._clock()) as timeout:
                progress.timeouts.add(timeout)
                try:
                    yield progress
                finally:
                    progress.timeouts.discard(timeout)
        except TimeoutError as error:
            reason = (
                "the device was silent for too long, or downloaded more slowly than "
                f"{_MIN_BYTES_PER_S:,} bytes per second; it may reconnect and continue"
            )
            # Only the first of a stream's blocks reports the timeout, and none does after `close`.
            if self._streams.pop(stream, None):
                self._timeout_counts.update(stream.devices)
                devices = format_devices(stream.devices)
                notice = Notice("download-too-slow", f"{devices}: {reason}", tuple(stream.devices))
                self._observe(WarningIssued(notice))
            raise MessageError(reason, Status.UNAVAILABLE, code="stopped") from error
        finally:
            if not progress.timeouts and self._streams.get(stream) is progress:
                del self._streams[stream]

    def close(self, stream: Stream) -> None:
        """End the downloads of a stream that has ended, so that they free their call slots."""
        if progress := self._streams.pop(stream, None):
            self._expire_at(progress, self._clock())

    async def send(
        self,
        stream: Stream,
        chunks: Callable[[], Awaitable[Iterator[tuple[bytes, int]]]],
        write: Callable[[bytes, int], Awaitable[None]],
        dataset: range | None = None,
    ) -> None:
        """Send a download, once the peer's previous one has ended.

        Args:
            chunks: Encodes the download as pairs of a message and its payload size.
            write: Sends one such pair.
            dataset: The byte offsets that are sent, if this is the dataset. Bytes that were sent
                before do not count as progress.

        Raises:
            MessageError: The transfer is too slow, or the dataset was fetched too often.
        """
        lock = self._locks.setdefault(stream.peer, asyncio.Lock())
        async with self.while_progressing(stream) as progress, lock:
            if dataset is not None:
                self._throttle(stream, dataset.stop)
                progress.dataset_bytes = dataset.stop
                self._schedule_report(_FIRST_REPORT_S)

            self._active_transfers += 1
            sent = 0
            try:
                for chunk, size in await chunks():
                    await write(chunk, size)
                    if dataset is not None:
                        sent += size
                        if dataset.start + sent <= progress.offsets[dataset.stop]:
                            continue
                        progress.offsets[dataset.stop] = dataset.start + sent
                    # The server's own link may be the bottleneck, so the minimum rate is divided
                    # among the concurrent transfers.
                    progress.timer.advance(size * self._active_transfers, self._clock())
                    if stream in self._streams:
                        self._expire_at(progress, progress.timer.expires_at)
            finally:
                self._active_transfers -= 1
                self._fetched_bytes.update(dict.fromkeys(stream.devices, sent))

    def _expire_at(self, progress: _Progress, deadline: float) -> None:
        for timeout in progress.timeouts:
            self._clock.reschedule(timeout, deadline)

    def _throttle(self, stream: Stream, size: int) -> None:
        """Refuse a fetch during a pause, and start a pause if the device fetches too much."""
        seconds = self._backoff.remaining(stream.devices, self._clock())
        if seconds > 0:
            reason = f"the device fetched its dataset too often; try again in {seconds:.0f} s"
            raise MessageError(reason, Status.UNAVAILABLE, code="unavailable")

        self._fetched_bytes.update(dict.fromkeys(stream.devices, _MIN_FETCH_BYTES))
        fetched = max(self._fetched_bytes[device] for device in stream.devices)
        largest = max(size, self._largest_bytes.get(stream.devices[0], 0))
        self._largest_bytes[stream.devices[0]] = largest
        if fetched > _FREE_COPIES * largest + _SPARE_BYTES:
            self._backoff.suspend(stream.devices, self._clock())

    def _schedule_report(self, seconds: float) -> None:
        if self._next_report is None:
            self._next_report = asyncio.get_running_loop().call_later(seconds, self._report)

    def _report(self) -> None:
        self._next_report = None
        devices: list[int] = []
        sent = 0
        total = 0
        for stream, progress in self._streams.items():
            if progress.dataset_bytes:
                devices += stream.devices
                sent += progress.offsets[progress.dataset_bytes]
                total += progress.dataset_bytes
        if not total:
            return

        self._observe(DatasetDownloading(devices=sorted(devices), mb=sent / 1e6, of_mb=total / 1e6))
        self._schedule_report(_REPORT_INTERVAL_S)
