"""The calls with which a device downloads its dataset, the final model, or a lost state."""

from collections import Counter
from collections.abc import Iterator
from weakref import WeakKeyDictionary

from comlad.algorithms.estimators import StateVectors
from comlad.errors import MessageError, Status
from comlad.v1 import training_pb2 as pb
from comlad.wire import encode_estimator_state
from comlad_server.connections._datasets import DatasetCache
from comlad_server.connections._downloads import Downloads
from comlad_server.connections._refusals import (
    Context,
    call_bytes,
    protocol_error,
)
from comlad_server.connections.dispatch import Dispatcher
from comlad_server.connections.ending import FinalModelSender
from comlad_server.connections.streams import Stream, StreamTable
from comlad_server.coordinator import inputs
from comlad_server.events import Observer
from comlad_server.events.devices import StateLost, StateRestored
from comlad_server.ledger import Direction, MessagePart, OutgoingMessage, Purpose
from comlad_server.ledger.traffic_counter import TrafficCounter
from comlad_server.security.admission import Call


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
