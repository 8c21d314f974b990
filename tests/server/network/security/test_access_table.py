"""Each kind of certificate against each RPC of a real server with mutual TLS."""

import shutil
from collections.abc import Iterator
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from pathlib import Path
from queue import SimpleQueue
from typing import Any, NamedTuple

import grpc
import numpy as np
import pytest
from grpc_health.v1 import health_pb2
from safetensors.numpy import save_file
from support.cluster import PATIENCE_S
from support.loopback import loopback_server
from support.scripts.stranger import open_channel

from comlad.system.tls import SERVER_NAME
from comlad.v1 import training_pb2 as pb
from comlad.v1 import watch_pb2
from comlad.wire.control import PROCESS_KEY_BYTES, PROTOCOL
from comlad_deploy.keys.authority import make_keys, revoke_keys
from comlad_deploy.keys.certificates import load_certificate

OK = grpc.StatusCode.OK
DENIED = grpc.StatusCode.PERMISSION_DENIED
NO_HANDSHAKE = grpc.StatusCode.UNAVAILABLE

PATHS = {
    method.name: f"/{service.full_name}/{method.name}"
    for file in (pb.DESCRIPTOR, watch_pb2.DESCRIPTOR)
    for service in file.services_by_name.values()
    for method in service.methods
}
PATHS["Check"] = "/grpc.health.v1.Health/Check"

# Every request is about the process with devices 0 and 1, and has its token and its process key.
PROCESS_KEY = b"k" * PROCESS_KEY_BYTES
OWNERS = {"devices-0-1", "devices-0-2"}
WITH_HANDSHAKE = OWNERS | {
    "device-0",
    "device-1",
    "device-2",
    "watcher",
    "revoked-owner",
    "banned-owner",
    "revoked-watcher",
}
WITHOUT_HANDSHAKE = {
    "server",  # its certificate is not valid for a client
    "expired-owner",
    "future-owner",
    "foreign-owner",
    "no-certificate",
    "no-tls",
}
ALLOWED = {
    "Train": OWNERS,
    "FetchDataset": OWNERS,
    "FetchEstimatorState": OWNERS,
    "ReportFailure": OWNERS | {"device-1"},  # a report is about one device, here device 1
    "ReportRetransmissions": WITH_HANDSHAKE,  # it affects only the caller's own connection
    "Watch": {"watcher"},
    "Check": WITH_HANDSHAKE,
}


class Federation(NamedTuple):
    channels: dict[str, grpc.Channel]  # by the holder of the certificate
    welcome: pb.Welcome  # of the process with devices 0 and 1


@pytest.fixture(scope="module")
def holders(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with the keys of each holder."""
    keys = tmp_path_factory.mktemp("keys")
    owner = keys / "devices-0-1"

    make_keys(keys, 2, ["0-1"])
    revoke_keys(keys, "0,watcher")
    owner.rename(keys / "revoked-owner")
    (keys / "watcher").rename(keys / "revoked-watcher")

    make_keys(keys, 4)
    make_keys(keys, 3, ["0-2"])
    for name, start_day in {"expired-owner": -2, "future-owner": 1, "banned-owner": 0}.items():
        make_keys(keys, 2, ["0-1"], days=1, now=datetime.now(UTC) + timedelta(days=start_day))
        owner.rename(keys / name)
    make_keys(keys, 2, ["0-1"])

    banned = load_certificate(keys / "banned-owner/cert.pem")
    (keys / "server/caught").mkdir()
    (keys / f"server/caught/{banned.serial_number:x}.txt").write_text("it failed an audit")

    make_keys(keys / "foreign", 2, ["0-1"])
    (keys / "foreign/devices-0-1").rename(keys / "foreign-owner")
    shutil.copy(keys / "ca.pem", keys / "foreign-owner")  # so that the client accepts the server
    return keys


def connect(address: str, holders: Path, holder: str) -> grpc.Channel:
    if holder == "no-tls":
        return open_channel(address)
    if holder == "no-certificate":
        credentials = grpc.ssl_channel_credentials((holders / "ca.pem").read_bytes())
        name = ("grpc.ssl_target_name_override", SERVER_NAME)
        return grpc.secure_channel(address, credentials, [name])
    return open_channel(address, holders / holder)


@pytest.fixture
def federation(holders: Path, tmp_path: Path) -> Iterator[Federation]:
    """A run of scripts that devices 0 and 1 have joined. Device 3 is retired."""
    save_file({"weight": np.zeros(2, np.float32)}, tmp_path / "initial.safetensors")
    experiment = {
        "preset": "fedavg",
        "rounds": 1,
        "devices": {"count": 4, "retired": [3]},
        "problem": {"kind": "script", "initial": str(tmp_path / "initial.safetensors")},
    }
    with loopback_server(experiment, tmp_path, keys=holders) as server, ExitStack() as stack:
        channels = {
            holder: stack.enter_context(connect(server.address, holders, holder))
            for holder in (*WITH_HANDSHAKE, *WITHOUT_HANDSHAKE, "device-3")
        }
        outgoing: SimpleQueue[bytes | None] = SimpleQueue()
        stack.callback(outgoing.put, None)
        outgoing.put(pb.TrainRequest(join=join(0, 1)).SerializeToString())
        train: Any = channels["devices-0-1"].stream_stream(PATHS["Train"])
        call = train(iter(outgoing.get, None))
        yield Federation(channels, pb.TrainResponse.FromString(next(call)).welcome)


def join(*devices: int, process_key: bytes = PROCESS_KEY) -> pb.Join:
    return pb.Join(device_ids=devices, protocol=PROTOCOL, process_key=process_key)


def failure_report(sender: pb.Join) -> pb.ReportFailureRequest:
    return pb.ReportFailureRequest(join=sender, failure=pb.Failure(reason=pb.FAILURE_REASON_EXITED))


def request_for(rpc: str, welcome: pb.Welcome) -> Any:
    requests = {
        "Train": pb.TrainRequest(join=join(0, 1)),
        "FetchDataset": pb.FetchDatasetRequest(token=welcome.token, sha256=welcome.dataset_sha256),
        "FetchEstimatorState": pb.FetchEstimatorStateRequest(token=welcome.token, device_id=1),
        "ReportFailure": failure_report(join(1)),
        "ReportRetransmissions": pb.ReportRetransmissionsRequest(),
        "Watch": watch_pb2.WatchRequest(),
        "Check": health_pb2.HealthCheckRequest(),
    }
    return requests[rpc]


def status_of(channel: grpc.Channel, rpc: str, request: Any) -> grpc.StatusCode:
    """The error of a call, or OK once it has a response. On the wire, every RPC is a stream."""
    method: Any = channel.unary_stream(PATHS[rpc])
    call = method(request.SerializeToString(), timeout=PATIENCE_S)
    try:
        next(call, None)
    except grpc.RpcError as error:
        return error.code()
    call.cancel()
    return OK


def expected_statuses(rpc: str) -> dict[str, grpc.StatusCode]:
    # No round is open, which only a caller that may fetch the state gets to know.
    admitted = grpc.StatusCode.FAILED_PRECONDITION if rpc == "FetchEstimatorState" else OK
    expected = dict.fromkeys(WITHOUT_HANDSHAKE, NO_HANDSHAKE)
    expected |= dict.fromkeys(WITH_HANDSHAKE, DENIED)
    return expected | dict.fromkeys(ALLOWED[rpc], admitted)


def test_admits_only_the_allowed_certificates(federation: Federation) -> None:
    # A new stream invalidates the token that the other requests contain, so it comes last.
    for rpc in sorted(PATHS, key=lambda rpc: rpc == "Train"):
        expected = expected_statuses(rpc)
        request = request_for(rpc, federation.welcome)

        statuses = {
            holder: status_of(federation.channels[holder], rpc, request)
            for holder in sorted(expected)
        }

        assert statuses == expected, rpc


def test_a_retired_device_can_neither_join_nor_report(federation: Federation) -> None:
    channel = federation.channels["device-3"]

    assert status_of(channel, "Train", pb.TrainRequest(join=join(3))) == DENIED
    assert status_of(channel, "ReportFailure", failure_report(join(3))) == DENIED


def test_a_failure_report_must_come_from_the_connected_script(federation: Federation) -> None:
    def status(sender: pb.Join) -> grpc.StatusCode:
        channel = federation.channels["devices-0-1"]
        return status_of(channel, "ReportFailure", failure_report(sender))

    assert status(join(1, process_key=bytes(PROCESS_KEY_BYTES))) == grpc.StatusCode.ALREADY_EXISTS
    assert status(join(1, process_key=b"")) == grpc.StatusCode.ALREADY_EXISTS
    assert status(join(0, 1)) == grpc.StatusCode.FAILED_PRECONDITION  # a script has one device


def test_a_download_needs_the_token_the_digest_and_a_valid_offset(federation: Federation) -> None:
    welcome = federation.welcome

    def status(**changes: Any) -> grpc.StatusCode:
        request = request_for("FetchDataset", welcome)
        request.MergeFrom(pb.FetchDatasetRequest(**changes))
        return status_of(federation.channels["devices-0-1"], "FetchDataset", request)

    assert status(token=welcome.token[:-1]) == grpc.StatusCode.UNAVAILABLE
    assert status(sha256=bytes(32)) == grpc.StatusCode.NOT_FOUND
    assert status(offset=welcome.dataset_bytes) == OK
    assert status(offset=welcome.dataset_bytes + 1) == grpc.StatusCode.INVALID_ARGUMENT
