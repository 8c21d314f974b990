"""The gRPC service for devices: forwards their messages, and turns errors into status codes."""

import asyncio
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any
from urllib.parse import unquote
from weakref import WeakValueDictionary

import grpc
import grpc.aio
from google.protobuf.message import Message

from comlad.algorithms.estimators import StateVectors
from comlad.config import format_ids
from comlad.errors import MessageError, Status
from comlad.problems.datasets import columns_without_scales, states_samples_at_join
from comlad.system.tcp import CongestionControl
from comlad.system.tcp_backoff import keep_backoff_limited
from comlad.system.tls import PeerIdentity
from comlad.v1 import training_pb2 as pb
from comlad.wire import (
    MAX_JOIN_BYTES,
    ReadyClaims,
    encode_estimator_state,
    parse_failure,
    parse_join,
    parse_program_claim,
    parse_ready,
    parse_request,
    starts_with_event,
)
from comlad_server.connections._datasets import DatasetCache, DatasetOffer
from comlad_server.connections._device_claims import Fingerprints, check_data_digests
from comlad_server.connections._downloads import Downloads
from comlad_server.connections._stream import Stream
from comlad_server.connections.connections import Connections
from comlad_server.events.devices import ArithmeticMatched
from comlad_server.ledger import Direction, MessagePart, OutgoingMessage, Purpose
from comlad_server.messages import encode_scaled_problem, encode_welcome, shared_welcome
from comlad_server.security.admission import Call, Peers, abort
from comlad_server.setup import PreparedRun, data_digests_for

_Context = grpc.aio.ServicerContext[bytes, bytes]
# The time limit for sending Join.
_JOIN_TIMEOUT_S = 20.0
# With its metadata, an honest report of retransmissions has about 100 bytes.
_MAX_REPORT_BYTES = 512
_IGNORE_LOST_PEER = suppress(grpc.aio.BaseError)  # a write fails if the peer is gone


class TrainingService:
    """Implements TrainingService from proto/comlad/v1/training.proto."""

    def __init__(
        self,
        prepared: PreparedRun,
        connections: Connections,
        peers: Peers,
        run_id: str,
        congestion: CongestionControl | None = None,
    ) -> None:
        self._congestion = congestion or CongestionControl()
        self._prepared = prepared
        self._run_id = run_id
        self._connections = connections
        self._peers = peers
        peers.on_revoked = connections.exclude_revoked

        problem = prepared.experiment.problem
        needs_samples = states_samples_at_join(problem)
        columns = len(columns_without_scales(problem))
        self._parse_ready = partial(
            parse_ready,
            needs_samples=needs_samples,
            columns=columns,
            is_script=prepared.experiment.uses_scripts,
        )

        self._datasets = DatasetCache(prepared)
        self._welcome = shared_welcome(prepared)
        self._fingerprints = Fingerprints(prepared)

        # A join allocates memory for an untrusted peer, so each peer gets one at a time.
        self._join_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._downloads = Downloads(
            connections.coordinator.devices.min_bytes_per_s, connections.observe
        )

    def add_to(self, server: grpc.aio.Server) -> None:
        """Register the service. Train requests stay encoded until their size is checked."""
        methods: dict[str, grpc.RpcMethodHandler[Any, Any]] = {
            "Train": grpc.stream_stream_rpc_method_handler(self.train),
            "FetchDataset": grpc.unary_stream_rpc_method_handler(
                self.fetch_dataset, pb.FetchDatasetRequest.FromString
            ),
            "FetchEstimatorState": grpc.unary_stream_rpc_method_handler(
                self.fetch_estimator_state, pb.FetchEstimatorStateRequest.FromString
            ),
            "ReportRetransmissions": grpc.unary_unary_rpc_method_handler(
                self.report_retransmissions, pb.ReportRetransmissionsRequest.FromString
            ),
            "ReportFailure": grpc.unary_unary_rpc_method_handler(
                self.report_failure, pb.ReportFailureRequest.FromString
            ),
        }
        name = pb.DESCRIPTOR.services_by_name["TrainingService"].full_name
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(name, methods),))

    def announce_scales(self, prepared: PreparedRun) -> None:
        """Send the feature scales to the connected devices; later ones get them in Welcome."""
        self._prepared = prepared
        self._welcome = shared_welcome(prepared)
        message = encode_scaled_problem(prepared.experiment.problem)
        for stream in self._connections.streams.values():
            stream.send(message)

    async def train(self, _: AsyncIterator[bytes], context: _Context) -> None:
        """Serve the stream of one device process, from its Join until either side ends it."""
        peer = context.peer()
        self._connections.traffic.add_call(peer)
        try:
            with self._peers.admitted(context, "device") as call:
                await self._serve(context, call)
        except MessageError as error:
            self._connections.reject_stranger(f"{peer}: {error}")
            await abort(context, error)

    async def fetch_dataset(self, request: pb.FetchDatasetRequest, context: _Context) -> None:
        """Send a stream's dataset, its index or the final model, depending on the digest."""
        try:
            with self._peers.admitted(context, "device") as call, _IGNORE_LOST_PEER:
                stream = self._connections.stream_for_token(request.token, call.identity)
                self._connections.traffic.add_call(context.peer(), stream)
                await self._send_dataset(stream, request, context)
        except MessageError as error:
            if error.code != "stopped":  # a download that timed out came from a known device
                self._connections.reject_stranger(f"{context.peer()}: FetchDataset: {error}")
            await self._refuse(request, context, error)

    async def fetch_estimator_state(
        self, request: pb.FetchEstimatorStateRequest, context: _Context
    ) -> None:
        """Send the server's copy of an estimator state to a device that has lost its own."""
        connections = self._connections
        try:
            with self._peers.admitted(context, "device") as call, _IGNORE_LOST_PEER:
                stream = connections.stream_for_token(request.token, call.identity)
                state = connections.recover_state(stream, request.device_id, request.plan_id)
                await self._send_state(stream, request, state, context)
        except MessageError as error:
            await self._refuse(request, context, error)

    async def report_retransmissions(
        self, request: pb.ReportRetransmissionsRequest, context: _Context
    ) -> bytes:
        """Count lost uplink bytes. Reports from connections that have not joined are ignored."""
        connections = self._connections
        peer = context.peer()
        try:
            connections.call_limit.count(peer, "ReportRetransmissions", time.monotonic())
        except MessageError as error:
            await self._refuse(request, context, error)

        lost = connections.traffic.count_retransmissions(peer, request)
        if not lost or _call_bytes(request, context) > _MAX_REPORT_BYTES:
            self._count_unrequested(request, context)
        return b""

    async def report_failure(self, request: pb.ReportFailureRequest, context: _Context) -> bytes:
        """Record that the training script of a process has ended."""
        experiment = self._prepared.experiment
        try:
            self._connections.call_limit.count(context.peer(), "ReportFailure", time.monotonic())
            with self._peers.admitted(context, "device") as call:
                join = pb.TrainRequest(join=request.join)
                devices = parse_join(join, experiment.devices.count, call.identity)
                _check_not_retired(devices, experiment.devices.retired)
                if not experiment.uses_scripts or len(devices) > 1:
                    reason = "only the training script of a single device can report a failure"
                    raise MessageError(reason, Status.FAILED_PRECONDITION, code="unexpected")
                failure = parse_failure(request.failure, ends_script=True)
                self._connections.receive_failure(devices, request.join.process_key, failure)
        except MessageError as error:
            self._connections.reject_stranger(f"{context.peer()}: ReportFailure: {error}")
            await self._refuse(request, context, error)
        self._count_unrequested(request, context)
        return b""

    async def _refuse(self, request: Message, context: _Context, error: MessageError) -> None:
        """End a call with an error, and count it as unrequested."""
        self._count_unrequested(request, context)
        traffic = self._connections.traffic
        traffic.note(context.peer(), Direction.DOWN, Purpose.UNREQUESTED, len(str(error)))
        await abort(context, error)

    def _count_unrequested(self, request: Message, context: _Context) -> None:
        traffic = self._connections.traffic
        peer = context.peer()
        traffic.add_call(peer)
        traffic.note(peer, Direction.UP, Purpose.UNREQUESTED, _call_bytes(request, context))

    async def _send_state(
        self,
        stream: Stream,
        request: pb.FetchEstimatorStateRequest,
        state: StateVectors,
        context: _Context,
    ) -> None:
        traffic = self._connections.traffic
        peer = context.peer()
        slot = stream.devices.index(request.device_id)
        traffic.add_call(peer, stream)
        traffic.note(peer, Direction.UP, Purpose.RECOVERY, _call_bytes(request, context))

        async def write(chunk: bytes, payload: int) -> None:
            part = MessagePart(slot, payload_bytes=payload, bytes=len(chunk))
            message = OutgoingMessage(stream.devices, len(chunk), 0, [part], Purpose.RECOVERY)
            traffic.count_when_sent(peer, message)
            await context.write(chunk)

        async def chunks() -> Iterator[tuple[bytes, int]]:
            return encode_estimator_state(state)

        await self._downloads.send(stream, chunks, write)

    async def _send_dataset(
        self, stream: Stream, request: pb.FetchDatasetRequest, context: _Context
    ) -> None:
        final_model = self._connections.final.begin_download(stream, request.sha256)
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
        first_purpose = stream.join_purpose if final_model is None else Purpose.SETUP

        async def write(chunk: bytes, size: int) -> None:
            nonlocal position
            furthest = stream.fetched[digest.sha256]
            purpose = Purpose.UNREQUESTED if position < furthest else first_purpose
            position += size
            stream.fetched[digest.sha256] = max(furthest, position)

            self._connections.traffic.note(peer, Direction.DOWN, purpose, len(chunk))
            await context.write(chunk)
            stream.count_sent(len(chunk))

        async def chunks() -> Iterator[tuple[bytes, int]]:
            if final_model is None:
                dataset = await self._datasets.download(stream.devices, digest)
            else:
                dataset = final_model.dataset
            return dataset.chunks(offset, stream.chunk_sizer.next_size)

        await self._downloads.send(stream, chunks, write, dataset=range(offset, digest.size))

    async def _serve(self, context: _Context, call: Call) -> None:
        devices, join = await self._read_join(context, call.identity)
        # Otherwise the Welcome would carry the headers. If the stream were cut off during that
        # write, gRPC would fail to send the status, and the device would wait for it forever.
        with _IGNORE_LOST_PEER:
            await context.send_initial_metadata(())
        # This may wait, so it comes first: nothing may happen between the join and its Welcome.
        offer = await self._datasets.offer(devices)
        stream = Stream(devices, context.write, peer=context.peer(), process_key=join.process_key)
        stream.wants_model = join.wants_model
        stream.claim = parse_program_claim(join)

        unnotified = self._connections.unnotified
        needs_model = self._connections.final.is_due(stream) and not self._has_seen_end(join)
        if unnotified.finished is not None and not needs_model:
            with _IGNORE_LOST_PEER:
                await context.write(unnotified.finished)
                unnotified.mark_notified(devices)
            return

        await self._serve_stream(stream, offer, context, call)

    def _has_seen_end(self, join: pb.Join) -> bool:
        """Return True if the run is over, and the process has already taken part in its end."""
        finished = self._connections.unnotified.finished
        if finished is None or join.last_run.run_id != self._run_id:
            return False
        return pb.TrainResponse.FromString(finished).finished.rounds == join.last_run.rounds

    async def _serve_stream(
        self, stream: Stream, offer: DatasetOffer, context: _Context, call: Call
    ) -> None:
        if call.identity is not None:  # a suspended certificate must not rejoin with other ids
            stream.backoff_keys = (*stream.devices, call.identity)
        # The certificate's owner may have lost a connection that still looks open here.
        resume = self._connections.join(stream, replace=call.identity is not None)

        devices = stream.devices
        stream.send(
            encode_welcome(
                self._prepared,
                devices,
                dataset=offer.dataset,
                index=offer.dataset_index,
                token=stream.token,
                resume=resume,
                run_id=self._run_id,
                shared=self._welcome,
            )
        )
        self._peers.joined |= dict.fromkeys(devices, call)
        for hook in self._connections.hooks:
            hook.joined(devices, call)

        call.end = partial(self._connections.revoke, stream)
        reader = asyncio.create_task(self._read_messages(stream, context))
        stream.on_end = reader.cancel
        try:
            with self._tuned(stream):
                await asyncio.wait({reader})
        finally:
            reader.cancel()
            self._downloads.close(stream)
            self._connections.leave(stream)

        # The reader is cancelled if the server ends the stream.
        error = stream.end_reason if reader.cancelled() else reader.exception()
        if isinstance(error, MessageError):
            await abort(context, error)
        elif error is not None:
            raise error

    @contextmanager
    def _tuned(self, stream: Stream) -> Iterator[None]:
        """Tune a stream's connection for a distant peer while the block runs."""
        _, _, address = unquote(stream.peer).partition(":")  # a peer looks like ipv4:HOST:PORT
        if warning := self._congestion.apply(stream.tcp, address):
            self._connections.notices.report_once([warning])

        limiter = None
        if stream.tcp is not None and stream.tcp.is_remote:
            limiter = asyncio.create_task(keep_backoff_limited(stream.tcp))
        try:
            yield
        finally:
            if limiter is not None:
                limiter.cancel()

    async def _read_join(
        self, context: _Context, identity: PeerIdentity | None
    ) -> tuple[tuple[int, ...], pb.Join]:
        lock = self._join_locks.setdefault(context.peer(), asyncio.Lock())
        try:
            async with asyncio.timeout(_JOIN_TIMEOUT_S), lock:
                data = await context.read()
        except TimeoutError as error:  # the link may be down, so the device should try again
            reason = f"no Join arrived within {_JOIN_TIMEOUT_S:.0f} s"
            raise MessageError(reason, Status.UNAVAILABLE, key="join", code="missing") from error
        if not isinstance(data, bytes):
            raise MessageError("the stream ended before sending Join", key="join", code="missing")

        request = parse_request(data, MAX_JOIN_BYTES)
        settings = self._prepared.experiment.devices
        devices = parse_join(request, settings.count, identity)
        _check_not_retired(devices, settings.retired)
        return devices, request.join

    async def _read_messages(self, stream: Stream, context: _Context) -> None:
        """Forward messages until the stream ends; cut it off if it violates the protocol."""
        connections = self._connections
        async with self._downloads.while_progressing(stream):
            data = await context.read()
        try:
            if not isinstance(data, bytes):
                return
            claims = self._parse_ready(data, len(stream.devices))
            await self._admit(stream, claims)

            while True:
                data = await context.read()
                if not isinstance(data, bytes):  # the end of the stream
                    return
                stream.message_bytes += len(data)
                if starts_with_event(data, "report"):
                    connections.receive_report(stream, data)
                elif starts_with_event(data, "state_chunk"):
                    connections.receive_state(stream, data)
                else:
                    connections.receive(stream, data)
                del data  # so that it is freed before the next message arrives
        except MessageError as error:
            connections.cut_off(stream, str(error))
            raise

    async def _admit(self, stream: Stream, claims: ReadyClaims) -> None:
        connections = self._connections
        devices = stream.devices
        # First, because different data would also look like different arithmetic.
        check_data_digests(data_digests_for(self._prepared, devices), claims.data_digests)
        event = await self._fingerprints.compare(devices, claims.arithmetic)
        is_match = isinstance(event, ArithmeticMatched)
        if event and connections.claims.set_build(devices, event.build, differs=not is_match):
            connections.observe(event)

        for hook in connections.hooks:
            hook.admit(devices, claims, is_match)

        connections.set_counts(devices, claims)
        if self._prepared.experiment.uses_scripts:
            connections.scripts.set_version(devices, claims.script_version)
        stream.wants_unused = claims.wants_unused
        stream.set_model(claims.model_id)
        connections.set_ready(stream, claims.resume)


def _call_bytes(request: Message, context: _Context) -> int:
    """The size of a request and its metadata, before HTTP/2 compresses the metadata."""
    metadata = context.invocation_metadata() or ()
    return request.ByteSize() + sum(len(key) + len(value) for key, value in metadata)


def _check_not_retired(devices: Sequence[int], retired: Sequence[int]) -> None:
    """Raise MessageError if a joining process has a retired device."""
    refused = set(retired).intersection(devices)
    if not refused:
        return
    others = set(devices) - refused
    fix = "stop this process, or ask the server's operator for a new id"
    if others:
        fix = f"restart this process with --device {format_ids(others)}"
    reason = f"device {min(refused)} has been retired from this federation; {fix}"
    raise MessageError(reason, Status.PERMISSION_DENIED, key="device_ids", code="unexpected")
