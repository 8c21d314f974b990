"""The gRPC service for devices. Each call starts here, and is either admitted or refused."""

from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any

import grpc
import grpc.aio

from comlad.errors import MessageError
from comlad.v1 import training_pb2 as pb
from comlad_server.network.connections.downloads import Fetches
from comlad_server.network.connections.handshake import Handshake
from comlad_server.network.connections.refusals import (
    IGNORE_LOST_PEER,
    Context,
    Refusals,
    call_bytes,
)
from comlad_server.network.connections.train_call import TrainCall
from comlad_server.network.security.admission import Peers, abort
from comlad_server.network.security.limits import CallLimit
from comlad_server.network.socket_counters.traffic_counter import TrafficCounter

# With its metadata, an honest report of retransmissions has about 100 bytes.
_MAX_REPORT_BYTES = 512


@dataclass(frozen=True, kw_only=True)
class TrainingService:
    """Implements the calls in proto/comlad/v1/training.proto."""

    peers: Peers
    refusals: Refusals
    call_limit: CallLimit
    traffic: TrafficCounter
    handshake: Handshake
    train_call: TrainCall
    fetches: Fetches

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

    async def train(self, _: AsyncIterator[bytes], context: Context) -> None:
        """Serve the stream of one device process, from its Join until either side ends it."""
        peer = context.peer()
        self.traffic.add_call(peer)
        try:
            with self.peers.admitted(context, "device") as call:
                await self.train_call.serve(context, call)
        except MessageError as error:
            self.refusals.count_stranger(f"{peer}: {error}")
            await abort(context, error)

    async def fetch_dataset(self, request: pb.FetchDatasetRequest, context: Context) -> None:
        """Send a stream's dataset, its index or the final model, depending on the digest."""
        try:
            with self.peers.admitted(context, "device") as call, IGNORE_LOST_PEER:
                await self.fetches.send_dataset(request, context, call)
        except MessageError as error:
            if error.code != "stopped":  # a download that timed out came from a known device
                self.refusals.count_stranger(f"{context.peer()}: FetchDataset: {error}")
            await self.refusals.refuse(request, context, error)

    async def fetch_estimator_state(
        self, request: pb.FetchEstimatorStateRequest, context: Context
    ) -> None:
        """Send the server's copy of an estimator state to a device that has lost its own."""
        try:
            with self.peers.admitted(context, "device") as call, IGNORE_LOST_PEER:
                await self.fetches.send_state(request, context, call)
        except MessageError as error:
            await self.refusals.refuse(request, context, error)

    async def report_retransmissions(
        self, request: pb.ReportRetransmissionsRequest, context: Context
    ) -> bytes:
        """Count lost uplink bytes. Reports from connections that have not joined are ignored."""
        peer = context.peer()
        try:
            self.call_limit.count(peer, "ReportRetransmissions")
        except MessageError as error:
            await self.refusals.refuse(request, context, error)

        lost = self.traffic.count_retransmissions(peer, request)
        if not lost or call_bytes(request, context) > _MAX_REPORT_BYTES:
            self.refusals.count_unrequested(request, context)
        return b""

    async def report_failure(self, request: pb.ReportFailureRequest, context: Context) -> bytes:
        """Record that the training script of a process has ended."""
        try:
            self.call_limit.count(context.peer(), "ReportFailure")
            with self.peers.admitted(context, "device") as call:
                self.handshake.accept_failure(request, call)
        except MessageError as error:
            self.refusals.count_stranger(f"{context.peer()}: ReportFailure: {error}")
            await self.refusals.refuse(request, context, error)
        self.refusals.count_unrequested(request, context)
        return b""
