import select
import socket
from contextlib import ExitStack
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest
from support.expected_errors import raises
from support.run_events import CLAIMED, experiment_of, round_event, scraped

from comlad_server.ledger.accounts import Layer, Purpose
from comlad_server.ledger.byte_count import ByteCount
from comlad_server.monitoring.http_server import MAX_CONNECTIONS, BoundedServer
from comlad_server.monitoring.prometheus import serve_metrics
from comlad_server.monitoring.tracker import StatusTracker
from comlad_server.records.events.devices import DevicesReady
from comlad_server.records.events.training import CheckpointWritten, TrafficCounted

pytestmark = pytest.mark.central


def samples_of(tracker: StatusTracker) -> dict[tuple[str, ...], float]:
    with serve_metrics("127.0.0.1:0", tracker, lambda: True) as address:
        return scraped(address)


@pytest.mark.long
def test_have_what_devices_claim() -> None:
    tracker = StatusTracker(experiment_of(3))
    before = samples_of(tracker)
    tracker.observe(round_event(0, 3, claimed=CLAIMED, sites={"loss": 0.25}))

    samples = samples_of(tracker)

    assert {name: value for name, value in samples.items() if "claimed" in name[0]} == {
        ("comlad_claimed_samples", "1"): 1e12,
        ("comlad_claimed_samples", "2"): 80,
        ("comlad_claimed_metric", "2", "loss"): 0.25,  # the accuracy was not combined
    }
    assert not any("claimed" in name for name, *_ in before)


def test_have_the_reason_of_a_failure_but_not_its_text() -> None:
    tracker = StatusTracker(experiment_of(2))
    failures = {"1": {"reason": "exception", "text": "patient 17"}}
    tracker.observe(round_event(0, 2, missing=[1], failures=failures))

    samples = samples_of(tracker)

    assert ("comlad_latest_failure", "1", "exception") in samples
    assert "patient" not in str(samples)


def test_have_the_bytes_outside_of_rounds() -> None:
    tracker = StatusTracker(experiment_of(2))
    tracker.observe(round_event(0, 2, {"payload": 100, "message": 120, "tcp": 150}))
    joins = ByteCount(2)
    for device in range(2):  # each event has the total so far
        joins.add_measured(Layer.TCP, (device,), up=700, down=0, purpose=Purpose.SETUP)
        tracker.observe(TrafficCounted(unrecorded=joins.accounts()))

    samples = samples_of(tracker)

    assert samples["comlad_purpose_bytes_total", "up", "tcp", "setup"] == 2 * 700
    assert samples["comlad_bytes_total", "up", "tcp"] == 2 * (700 + 150)
    assert samples["comlad_round_bytes", "up", "tcp"] == 150


def test_have_the_numbers_of_the_run() -> None:
    tracker = StatusTracker(experiment_of(2))
    tracker.observe(DevicesReady(devices=[0], peer="ipv4:127.0.0.1:1"))
    tracker.observe(round_event(0, 2))
    tracker.observe(round_event(1, 2, missing=[1], accuracy=0.25))
    tracker.observe(CheckpointWritten(round=2, file="f", seconds=0.1))

    samples = samples_of(tracker)

    assert samples == {
        ("comlad_rounds_total",): 2,
        ("comlad_round",): 2,
        ("comlad_loss",): 0.5,
        ("comlad_accuracy",): 0.25,
        ("comlad_metric", "loss"): 0.5,
        ("comlad_metric", "accuracy"): 0.25,
        ("comlad_checkpoint_round",): 2,
        ("comlad_round_seconds_total", "replies"): 0.16,
        ("comlad_round_seconds_total", "close"): 0.04,
        ("comlad_round_seconds_total", "record"): 0.02,
        ("comlad_round_bytes", "up", "payload"): 100,
        ("comlad_round_bytes", "up", "message"): 120,
        ("comlad_round_bytes", "down", "payload"): 1000,
        ("comlad_round_bytes", "down", "message"): 1200,
        ("comlad_purpose_bytes_total", "up", "payload", "rounds"): 400,
        ("comlad_purpose_bytes_total", "up", "message", "rounds"): 480,
        ("comlad_purpose_bytes_total", "down", "payload", "rounds"): 4000,
        ("comlad_purpose_bytes_total", "down", "message", "rounds"): 4800,
        ("comlad_bytes_total", "up", "payload"): 400,
        ("comlad_bytes_total", "up", "message"): 480,
        ("comlad_bytes_total", "down", "payload"): 4000,
        ("comlad_bytes_total", "down", "message"): 4800,
        ("comlad_device_bytes_total", "0", "up"): 240,
        ("comlad_device_bytes_total", "0", "down"): 2400,
        ("comlad_device_bytes_total", "1", "up"): 240,
        ("comlad_device_bytes_total", "1", "down"): 2400,
        ("comlad_faults_total", "missing"): 1,
        ("comlad_faults_total", "rejected"): 0,
        ("comlad_faults_total", "stray"): 0,
        ("comlad_faults_total", "stranger"): 0,
        ("comlad_faults_total", "cut_off"): 0,
        ("comlad_faults_total", "repeated"): 0,
        ("comlad_devices", "expected"): 2,
        ("comlad_devices", "connected"): 1,
        ("comlad_devices", "late"): 0,
        ("comlad_latest_failure", "1", "late"): 1,
        ("comlad_participation_total", "0"): 2,
        ("comlad_participation_total", "1"): 1,
    }


def test_leave_out_unknown_numbers() -> None:
    names = {name for name, *_ in samples_of(StatusTracker(experiment_of(1)))}

    assert "comlad_rounds_total" in names
    assert not names & {"comlad_loss", "comlad_accuracy", "comlad_checkpoint_round"}


def test_a_port_in_use_is_an_error() -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        address = f"127.0.0.1:{taken.getsockname()[1]}"

        with raises("unavailable", "--metrics"):
            with serve_metrics(address, StatusTracker(experiment_of(1)), lambda: True):
                pass


@pytest.mark.parametrize("address", ["", "9090", "localhost:x", "localhost:99999"])
def test_an_invalid_address_is_an_error(address: str) -> None:
    with raises("invalid-value", "--metrics"):
        with serve_metrics(address, StatusTracker(experiment_of(1)), lambda: True):
            pass


def test_a_hundred_connections_can_wait() -> None:
    with BoundedServer("127.0.0.1", 0) as server, ExitStack() as stack:  # it does not accept
        address = ("127.0.0.1", server.server_port)

        for _ in range(100):  # one too many would time out
            stack.enter_context(socket.create_connection(address, timeout=5))


def test_closes_idle_connections_to_answer_a_scrape() -> None:
    tracker = StatusTracker(experiment_of(1))
    with serve_metrics("127.0.0.1:0", tracker, lambda: True) as address, ExitStack() as stack:
        host, _, port = address.rpartition(":")
        idle = [
            stack.enter_context(socket.create_connection((host, int(port)), timeout=60))
            for _ in range(3 * MAX_CONNECTIONS)
        ]

        assert scraped(address)

        closed, _, _ = select.select(idle, [], [], 0)
        assert len(idle) - len(closed) < MAX_CONNECTIONS


def test_are_beside_a_health_check() -> None:
    is_healthy = True
    with serve_metrics("127.0.0.1:0", StatusTracker(experiment_of(1)), lambda: is_healthy) as at:
        with urlopen(f"http://{at}/health") as response:
            assert response.status == 200
        is_healthy = False

        with pytest.raises(HTTPError, match="503") as caught:
            urlopen(f"http://{at}/health")
        caught.value.close()
