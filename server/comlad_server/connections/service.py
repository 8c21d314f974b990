"""The gRPC service for devices."""

from dataclasses import dataclass
from typing import Any

import grpc
import grpc.aio

from comlad.v1 import training_pb2 as pb
from comlad_server.connections._fetches import FetchCalls
from comlad_server.connections._handshake import Handshake
from comlad_server.connections._reports import ReportCalls
from comlad_server.connections._train_call import TrainCall


@dataclass(frozen=True, slots=True)
class TrainingService:
    """The implementations of the calls in proto/comlad/v1/training.proto."""

    train_call: TrainCall
    handshake: Handshake  # the start of each Train call
    fetch_calls: FetchCalls
    report_calls: ReportCalls

    def add_to(self, server: grpc.aio.Server) -> None:
        """Register the service. Train requests stay encoded until their size is checked."""
        methods: dict[str, grpc.RpcMethodHandler[Any, Any]] = {
            "Train": grpc.stream_stream_rpc_method_handler(self.train_call.train),
            "FetchDataset": grpc.unary_stream_rpc_method_handler(
                self.fetch_calls.fetch_dataset, pb.FetchDatasetRequest.FromString
            ),
            "FetchEstimatorState": grpc.unary_stream_rpc_method_handler(
                self.fetch_calls.fetch_estimator_state, pb.FetchEstimatorStateRequest.FromString
            ),
            "ReportRetransmissions": grpc.unary_unary_rpc_method_handler(
                self.report_calls.report_retransmissions, pb.ReportRetransmissionsRequest.FromString
            ),
            "ReportFailure": grpc.unary_unary_rpc_method_handler(
                self.report_calls.report_failure, pb.ReportFailureRequest.FromString
            ),
        }
        name = pb.DESCRIPTOR.services_by_name["TrainingService"].full_name
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(name, methods),))
