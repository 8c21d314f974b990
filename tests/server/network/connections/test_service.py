"""The strangers and bytes that each RPC adds to a run's totals, tested without sockets."""

import asyncio
from typing import Any
from unittest.mock import AsyncMock, Mock

import numpy as np
import pytest
from support.connection_parts import parts_of
from support.samples import small

from comlad.errors import MessageError
from comlad.system.tcp import CongestionControl, ConnectionIndex, TcpCounter, TcpInfo
from comlad.v1 import training_pb2 as pb
from comlad.wire.control import encode_join
from comlad_server.ledger.accounts import Purpose, total_of
from comlad_server.network.connections.downloads import Fetches
from comlad_server.network.connections.streams import Stream
from comlad_server.network.security.admission import Peers
from comlad_server.storage.checkpoints import ServerTotals
from comlad_server.training.session import Session

PREPARED = small()
PEER = "ipv4:192.0.2.1:1234"
NO_TRAFFIC = TcpInfo(*[0] * len(TcpInfo._fields))._replace(state=1)  # an open connection


class Server:
    """A service that the process with devices 1 and 3 has joined from `PEER`."""

    def __init__(self) -> None:
        self.totals = ServerTotals()
        self.connections = parts_of(Session(PREPARED))
        self.service = self.connections.create_service(
            PREPARED,
            run_id="",
            peers=Peers(),
            hooks=(),
            congestion=CongestionControl(),
            totals=self.totals,
            notices=Mock(),
        )
        self.stream = Stream((1, 3), AsyncMock(), PEER)
        self.connections.streams.add(self.stream)


def call_from(peer: str = PEER) -> Mock:
    """The context of a call without TLS."""
    context = Mock(read=AsyncMock(), write=AsyncMock(), abort=AsyncMock())
    context.peer.return_value = peer
    context.invocation_metadata.return_value = ()
    context.auth_context.return_value = {"transport_security_type": [b"insecure"]}
    return context


@pytest.mark.parametrize(
    ("method", "message"),
    [
        ("train", None),
        ("fetch_dataset", pb.FetchDatasetRequest(token=b"unknown")),
        ("report_failure", pb.ReportFailureRequest()),
    ],
)
def test_counts_a_refused_caller_as_one_stranger(method: str, message: Any) -> None:
    async def run() -> None:
        server = Server()
        context = call_from()
        context.read.return_value = encode_join([99])

        await getattr(server.service, method)(message, context)

        context.abort.assert_awaited_once()
        assert server.totals.strangers == 1

    asyncio.run(run())


def test_a_device_whose_download_times_out_is_not_a_stranger(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    timeout = MessageError("the download is too slow", code="stopped")
    monkeypatch.setattr(Fetches, "send_dataset", AsyncMock(side_effect=timeout))

    async def run() -> None:
        server = Server()
        context = call_from()
        request = pb.FetchDatasetRequest(token=server.stream.token)

        await server.service.fetch_dataset(request, context)

        context.abort.assert_awaited_once()
        assert server.totals.strangers == 0

    asyncio.run(run())


def test_charges_a_state_download_to_its_device(monkeypatch: pytest.MonkeyPatch) -> None:
    vector = np.ones(10_000)
    monkeypatch.setattr(Fetches, "recover_state", lambda *_: {"momentum": vector})

    async def run() -> None:
        server = Server()
        context = call_from()
        request = pb.FetchEstimatorStateRequest(token=server.stream.token, device_id=3)

        await server.service.fetch_estimator_state(request, context)

        sizes = [len(call.args[0]) for call in context.write.await_args_list]
        counts = server.connections.traffic.unrecorded()[Purpose.RECOVERY].devices
        assert len(sizes) > 1
        assert counts["up"]["message"] == [0] * 5  # a request has only TCP bytes
        assert counts["down"]["message"] == [0, 0, 0, sum(sizes), 0]
        assert counts["down"]["payload"] == [0, 0, 0, vector.nbytes, 0]

    asyncio.run(run())


@pytest.mark.parametrize(("peer", "counted"), [(PEER, 30), ("ipv4:192.0.2.1:4321", 0)])
def test_counts_the_retransmissions_only_of_a_joined_connection(
    monkeypatch: pytest.MonkeyPatch, peer: str, counted: int
) -> None:
    tcp = Mock(TcpCounter, is_remote=False)
    tcp.read.return_value = NO_TRAFFIC._replace(received=100)
    monkeypatch.setattr(ConnectionIndex, "find", lambda *_: tcp)

    async def run() -> None:
        server = Server()
        report = pb.ReportRetransmissionsRequest(bytes=30)
        traffic = server.connections.traffic
        traffic.add(server.stream)

        await server.service.report_retransmissions(report, call_from(peer))
        traffic.close()

        total = total_of(traffic.unrecorded(), devices=5)
        connections = len({PEER, peer})  # each has received 100 bytes
        assert total.bytes["up"]["tcp"] == 100 * connections + counted

    asyncio.run(run())
