"""The gRPC service for device processes: passes messages on, and errors back as status codes."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager, nullcontext, suppress
from functools import lru_cache, partial
from typing import Any

import grpc
import grpc.aio

from comlad.config import PeerIdentity
from comlad.datasets import open_columns, weights_by_samples
from comlad.errors import MessageError, Status
from comlad.experiment import Prepared
from comlad.runs import Direction
from comlad.v1 import training_pb2 as pb
from comlad.wire import (
    MAX_JOIN_BYTES,
    DatasetDigest,
    EncodedDataset,
    encode_dataset,
    encode_estimator_state,
    encode_scaled_problem,
    encode_welcome,
    is_report,
    parse_join,
    parse_ready,
    parse_report,
    parse_request,
)
from comlad_server._connections import Connections
from comlad_server._fingerprints import Fingerprints
from comlad_server._limits import CallLimit, PerPeerLock
from comlad_server._peers import Call, Peers, abort
from comlad_server._stream import Stream
from comlad_server._tcp import find_connection
from comlad_server._tls import device_identity

_Context = grpc.aio.ServicerContext[bytes, bytes]
# How long a stream may take to join, and then to fetch the dataset and be ready.
_JOIN_S, _READY_S = 20.0, 600.0
# How many digests of datasets are kept, each with the ids of its subsets.
_MAX_DIGESTS = 2**12
_END: object = grpc.aio.EOF


class TrainingService:
    """TrainingService of proto/comlad/v1/training.proto.

    Args:
        prepared: The experiment, whose training data devices can fetch.
        connections: The streams of the run.
        peers: Admits calls.
    """

    def __init__(
        self,
        prepared: Prepared,
        connections: Connections,
        peers: Peers,
    ) -> None:
        self._prepared = prepared
        self._connections = connections
        self._peers = peers
        peers.on_revoked = connections.roster.revoke
        self._weights_by_samples = weights_by_samples(prepared.experiment.problem)
        self._open_columns = len(open_columns(prepared.experiment.problem))
        encode_dataset(prepared.data.train)  # raises an error if it cannot be sent
        # By subsets. With a hash for each join, one process could slow down the server.
        self._digest = lru_cache(_MAX_DIGESTS)(self._compute_digest)
        self._streams: Counter[str] = Counter()  # by address of the peer
        self._calls = CallLimit()
        self._fingerprints = Fingerprints(prepared)
        # Both need memory for a peer before it is known to be honest.
        self._join_lock, self._fetch_lock = PerPeerLock(), PerPeerLock()

    def add_to(self, server: grpc.aio.Server) -> None:
        """Register the service. Requests of Train stay bytes: their size is checked first."""
        methods: dict[str, grpc.RpcMethodHandler[Any, Any]] = {
            "Train": grpc.stream_stream_rpc_method_handler(self.train),
            "FetchDataset": grpc.unary_stream_rpc_method_handler(
                self.fetch_dataset, pb.FetchDatasetRequest.FromString
            ),
            "FetchEstimatorState": grpc.unary_stream_rpc_method_handler(
                self.fetch_estimator_state, pb.FetchEstimatorStateRequest.FromString
            ),
        }
        name = pb.DESCRIPTOR.services_by_name["TrainingService"].full_name
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(name, methods),))

    def announce_scales(self, prepared: Prepared) -> None:
        """Send the scales to all devices that have joined; later ones find them in Welcome."""
        self._prepared = prepared
        self._connections.send_to_all(encode_scaled_problem(prepared.experiment.problem))

    async def train(self, _: AsyncIterator[bytes], context: _Context) -> None:
        """Serve the stream of one device process from Join to its end."""
        peer = context.peer()
        self._streams[peer] += 1
        try:
            with self._admitted(context) as call:
                await self._serve(context, call)
        except MessageError as error:
            self._connections.reject_stranger(f"{peer}: {error}")
            await abort(context, error)
        finally:
            self._streams -= Counter([peer])  # drops peers without streams

    async def fetch_dataset(self, request: pb.FetchDatasetRequest, context: _Context) -> None:
        """Send the dataset of a stream in chunks."""
        try:
            with self._admitted(context) as call:
                stream = self._connections.of_token(request.token, call.identity)
                await self._send(stream, self._announced(stream, request.sha256).chunks, context)
        except MessageError as error:
            self._connections.reject_stranger(f"{context.peer()}: FetchDataset: {error}")
            await abort(context, error)

    async def fetch_estimator_state(
        self, request: pb.FetchEstimatorStateRequest, context: _Context
    ) -> None:
        """Send the server's part of a device's estimator state in chunks."""
        connections, device = self._connections, request.device_id
        try:
            with self._admitted(context) as call:
                stream = connections.of_token(request.token, call.identity)
                state = connections.recover_state(stream, device, request.plan_id)
                connections.charge(stream, device, Direction.UP, request.ByteSize())

                def charge(chunk: bytes, payload: int) -> None:
                    connections.charge(stream, device, Direction.DOWN, len(chunk), payload)

                await self._send(stream, lambda: encode_estimator_state(state), context, charge)
        except MessageError as error:
            await abort(context, error)

    @contextmanager
    def _admitted(self, context: _Context) -> Iterator[Call]:
        """Admit a call of a device while the block runs."""
        identity = device_identity(context)
        with self._peers.admitted(context, identity) as call, self._calls.count(identity):
            yield call

    async def _serve(self, context: _Context, call: Call) -> None:
        devices, late = await self._read_join(context, call.identity), self._connections.late
        if late.finished is not None:
            with suppress(grpc.aio.BaseError):  # the peer is gone
                await context.write(late.finished)
                late.told(devices)
            return
        stream = self._accept(context, devices, call.identity)
        self._peers.note_join(stream.devices, call)
        for hook in self._connections.hooks:
            hook.joined(stream.devices, call)
        call.end = partial(self._connections.revoke, stream)
        reader = asyncio.create_task(self._read(stream, context))
        stream.on_end = reader.cancel
        try:
            await asyncio.wait({reader})
        finally:
            reader.cancel()
            self._connections.leave(stream)
        if reader.cancelled():  # the server ended the stream
            if stream.end_reason is not None:
                await abort(context, stream.end_reason)
            return
        match reader.exception():
            case MessageError() as error:
                await abort(context, error)
            case Exception() as unexpected:
                raise unexpected

    async def _read_join(self, context: _Context, identity: PeerIdentity | None) -> tuple[int, ...]:
        """Read Join; returns the ids of its devices."""
        data = await _read_within(_JOIN_S, context, self._join_lock.of(context.peer()))
        if not isinstance(data, bytes):
            raise MessageError("a stream that ended before it joined")
        request = parse_request(data, MAX_JOIN_BYTES)
        return parse_join(request, self._prepared.experiment.devices.count, identity)

    def _accept(
        self, context: _Context, devices: tuple[int, ...], identity: PeerIdentity | None
    ) -> Stream:
        """Register the stream of these devices and send Welcome."""
        peer = context.peer()
        stream = Stream(devices, context.write, peer)
        if identity is not None:  # a key that is cut off must not return as its other devices
            stream.backoff_keys = (*devices, identity)
        # The owner of the key may have lost a connection that still seems open here.
        self._connections.join(stream, replace=identity is not None)
        # The bytes of several streams on one connection cannot be told apart.
        is_alone = self._streams[peer] == 1
        stream.tcp = find_connection(peer) if is_alone else None
        digest = self._digest(self._prepared.subsets_for(devices))
        stream.send(encode_welcome(self._prepared, devices, digest, stream.token))
        return stream

    def _announced(self, stream: Stream, sha256: bytes) -> EncodedDataset:
        """The dataset that was announced to a stream, which must have this digest."""
        subsets = self._prepared.subsets_for(stream.devices)
        if self._digest(subsets).sha256 != sha256:
            reason = f"no dataset with digest {sha256.hex()[:64]} for the devices of this stream"
            raise MessageError(reason, Status.NOT_FOUND)
        return encode_dataset(self._prepared.training_data(subsets))

    def _compute_digest(self, subsets: tuple[int, ...]) -> DatasetDigest:
        return encode_dataset(self._prepared.training_data(subsets)).digest()

    async def _read(self, stream: Stream, context: _Context) -> None:
        """Pass messages on until the stream ends; one that breaks the rules is cut off."""
        receive = self._connections.receive
        try:
            if isinstance(data := await _read_within(_READY_S, context), bytes):
                needs_samples = self._weights_by_samples
                claims = parse_ready(
                    data,
                    len(stream.devices),
                    needs_samples=needs_samples,
                    columns=self._open_columns,
                )
                if event := await self._fingerprints.compare(stream.devices, claims.arithmetic):
                    self._connections.note_arithmetic(event)
                is_same = event is not None and event["event"] == "arithmetic_match"
                for hook in self._connections.hooks:
                    hook.admit(claims, has_same_arithmetic=is_same)
                self._connections.claims.set_counts(stream.devices, claims)
                stream.set_model(claims.model_id)
                self._connections.set_ready(stream)
                if claims.held_out:
                    receive = self._receive_with_reports
            while (data := await context.read()) is not _END:
                if not any(hook.receive(stream, data) for hook in self._connections.hooks):
                    receive(stream, data)
                del data  # so that it is freed before the next one arrives
        except MessageError as error:
            self._connections.cut_off(stream, str(error))
            raise

    def _receive_with_reports(self, stream: Stream, data: bytes) -> None:
        if not is_report(data):
            self._connections.receive(stream, data)
            return
        every = self._prepared.experiment.evaluation.every
        assert every is not None  # resolved
        metrics = parse_report(data, stream.devices, every)
        self._connections.receive_report(stream, len(data), metrics)

    async def _send(
        self,
        stream: Stream,
        chunks: Callable[[], Iterator[tuple[bytes, int]]],
        context: _Context,
        on_sent: Callable[[bytes, int], object] = lambda *_: None,
    ) -> None:
        """Send messages with their payload bytes; they are made when the stream's lock is free."""
        try:
            async with asyncio.timeout(_READY_S), self._fetch_lock.of(stream.peer):
                for chunk, payload in chunks():
                    await context.write(chunk)
                    on_sent(chunk, payload)
        except TimeoutError as error:
            reason = f"data that were not read within {_READY_S:.0f} seconds"
            raise MessageError(reason, Status.RESOURCE_EXHAUSTED) from error
        except grpc.aio.BaseError:
            pass  # the peer is gone


async def _read_within(
    seconds: float, context: _Context, lock: AbstractAsyncContextManager[None] | None = None
) -> object:
    """Read the next message of a stream, while holding the lock."""
    try:
        async with asyncio.timeout(seconds), lock or nullcontext():
            return await context.read()
    except TimeoutError as error:
        raise MessageError(
            f"nothing for {seconds:.0f} seconds: must join, fetch the dataset and be ready",
            Status.FAILED_PRECONDITION,
        ) from error
