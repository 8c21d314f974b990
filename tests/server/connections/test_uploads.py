"""The limits on the private states that devices upload for audits."""

from typing import Any

import pytest
from support.expected_errors import raises
from support.samples import small

from comlad.errors import MessageError
from comlad.rounds import StateRequest
from comlad.v1 import training_pb2 as pb
from comlad.wire import estimator_state_bound
from comlad_server.connections._outbox import Outbox
from comlad_server.connections._stream import Stream
from comlad_server.connections.uploads import StateUploads
from comlad_server.ledger.traffic_counter import TrafficCounter

PREPARED = small(estimator={"kind": "momentum"})
DIGEST = bytes(32)
MAX_BYTES = estimator_state_bound(PREPARED.method.width, PREPARED.method.state.vector_count)


async def write(_: bytes) -> None: ...


class Devices:
    """Three connected devices, of which 0 and 1 were asked for a state that fits in one chunk."""

    def __init__(self) -> None:
        self.streams = {device: Stream((device,), write) for device in range(3)}
        self.uploads = StateUploads(
            PREPARED.method,
            self.streams.get,
            TrafficCounter(5),
            wake=lambda: None,
        )
        self.uploads.request([StateRequest(0, DIGEST), StateRequest(1, DIGEST)])

    def send(self, sender: int = 0, **fields: Any) -> None:
        """Send a chunk of the state of device 0."""
        chunk = pb.StateChunk(device_id=0, sha256=DIGEST, **fields)
        data = pb.TrainRequest(state_chunk=chunk).SerializeToString()
        self.uploads.receive(self.streams[sender], data)

    def reconnect(self) -> None:
        self.streams[0] = Stream((0,), write)
        self.uploads.send_requests()


@pytest.fixture
def devices(monkeypatch: pytest.MonkeyPatch) -> Devices:
    monkeypatch.setattr(Outbox, "send", lambda *_: None)  # it needs an event loop
    return Devices()


def test_accepts_only_the_requested_number_of_chunks(devices: Devices) -> None:
    devices.send(data=b"a")

    for sender in (0, 2):
        with raises("unexpected", error=MessageError):
            devices.send(sender, data=b"b")


@pytest.mark.parametrize(("sender", "is_spoiled"), [(0, True), (1, False)])
def test_only_its_owner_can_spoil_an_upload(
    devices: Devices, sender: int, is_spoiled: bool
) -> None:
    devices.send(sender, data=b"\xff", last=True)

    assert ("invalid" in devices.uploads.describe_failure(StateRequest(0, DIGEST))) == is_spoiled


def test_the_size_limit_outlasts_a_reconnect(devices: Devices) -> None:
    devices.send(data=bytes(MAX_BYTES))
    devices.reconnect()
    devices.send(start=0, data=bytes(MAX_BYTES))  # replaces the first attempt
    devices.reconnect()

    with raises("wrong-size", error=MessageError):
        devices.send(start=MAX_BYTES, data=b"a")


@pytest.mark.parametrize("start", [2, 4])
def test_an_upload_continues_only_at_its_end(devices: Devices, start: int) -> None:
    devices.send(data=b"abc")
    devices.reconnect()

    with raises("unexpected", "start", error=MessageError):
        devices.send(start=start, data=b"d")
