"""An external device whose updates are valid zeros, but which wastes traffic before each reply.

Usage: wasteful_device.py ADDRESS DEVICE TACTIC...
"""

import sys
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from queue import SimpleQueue
from typing import Any

import grpc

from comlad.v1 import training_pb2 as pb
from comlad.v1.training_pb2_grpc import TrainingServiceStub

PADDING_BYTES = 3000
TACTICS = ("rejoin", "second_stream", "pad", "refetch", "claim_losses", "impersonate")


class WastefulDevice(ExitStack):
    """Each name in `TACTICS` is a method. Leaving the block closes all connections."""

    def __init__(self, address: str, device: int) -> None:
        super().__init__()
        self._address = address
        self._device = device
        self.stub = self._connect()
        self._join()

    def run(self, tactics: Sequence[str], wasteful_rounds: int) -> None:
        """Reply until the run ends, and apply the tactics in its first rounds."""
        while self.read_round():
            if self.round.round < wasteful_rounds:
                for tactic in tactics:
                    getattr(self, tactic)()
            self.reply()

    def read_round(self) -> bool:
        for response in self._responses:
            if response.HasField("round"):
                self.round: pb.Round = response.round
                return True
        return False

    def reply(self) -> None:
        part = pb.DevicePart(values=bytes(8 * self.welcome.dimension))
        reply = pb.Reply(round=self.round.round, plan_id=self.round.plan_id, parts=[part])
        self._requests.put(pb.TrainRequest(reply=reply))

    def rejoin(self) -> None:
        self.stub = self._connect()
        self.second_stream()

    def second_stream(self) -> None:
        self._join()
        self.read_round()

    def pad(self) -> None:
        # HTTP/2's Huffman code has eight bits for an X, and its table cannot hold two such values.
        for name in ("first", "second"):
            metadata = [(name, "X" * PADDING_BYTES)]
            self.stub.ReportRetransmissions(pb.ReportRetransmissionsRequest(), metadata=metadata)

    def refetch(self) -> None:
        """Download the dataset twice, over a separate connection."""
        stub = self._connect()
        request = pb.FetchDatasetRequest(
            sha256=self.welcome.dataset_sha256, token=self.welcome.token
        )
        for _ in range(2):
            list(stub.FetchDataset(request))

    def claim_losses(self) -> None:
        claim = pb.ReportRetransmissionsRequest(bytes=10**9 * (self.round.round + 1))
        self.stub.ReportRetransmissions(claim)

    def impersonate(self) -> None:
        """Try to join as device 0, which is connected."""
        join = pb.TrainRequest(join=pb.Join(device_ids=[0], protocol=6))
        with suppress(grpc.RpcError):
            list(self._connect().Train(iter([join]), metadata=[("note", "X" * PADDING_BYTES)]))

    def _connect(self) -> Any:
        channel = grpc.insecure_channel(self._address, [("grpc.use_local_subchannel_pool", 1)])
        return TrainingServiceStub(self.enter_context(channel))

    def _join(self) -> None:
        requests: SimpleQueue[pb.TrainRequest | None] = SimpleQueue()
        self.callback(requests.put, None)
        join = pb.Join(device_ids=[self._device], protocol=6, process_key=bytes(range(16)))
        requests.put(pb.TrainRequest(join=join))
        responses = self.stub.Train(iter(requests.get, None), wait_for_ready=True)
        self.welcome: pb.Welcome = next(responses).welcome

        requests.put(pb.TrainRequest(ready=pb.Ready()))
        self._requests = requests
        self._responses = responses


if __name__ == "__main__":
    address, device_id, *chosen = sys.argv[1:]
    with WastefulDevice(address, int(device_id)) as wasteful:
        wasteful.run(chosen, wasteful_rounds=3)
