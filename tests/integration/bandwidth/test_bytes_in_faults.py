"""Byte counts of runs with unfinished rounds, disconnects, lost packets and false claims."""

import os
import re
import shutil
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from support import packet_capture
from support.cluster import (
    PATIENCE_S,
    read_rounds,
    running,
    summary_in,
    wait_until,
    write_experiment_file,
)
from support.emulation import emulate
from support.loopback import LoopbackServer, loopback_server
from support.retransmissions import pin_retransmissions
from support.scripts.stranger import Stranger, join, messages, request
from support.summaries import purpose_bytes, total_bytes

from comlad.errors import ConfigError
from comlad_deploy.namespaces import check_requirements
from comlad_server.ledger.byte_count import ByteCount
from comlad_server.records.reader import RunReader

pytestmark = [
    pytest.mark.central,
    pytest.mark.integration,
    pytest.mark.skipif(sys.platform != "linux", reason="TCP_INFO counts bytes on Linux only"),
]

MODEL_BYTES = 8 * 5_000
# A bound for the Welcome message and the HTTP/2 frames of one stream, which take about 700 bytes.
HANDSHAKE_BYTES = 1_500


def experiment(model_bytes: int = MODEL_BYTES, **changes: Any) -> dict[str, Any]:
    return {
        "name": "faults",
        "rounds": 3,
        "devices": {"count": 3, "deadline_s": PATIENCE_S},
        "problem": {"kind": "linear-regression", "dimension": model_bytes // 8},
        "compressor": {"kind": "identity", "dtype": "float64"},
        "step": {"learning_rate": 1e-9},
    } | changes


def assert_layers_grow(summary: dict[str, Any]) -> None:
    for account in summary["traffic"]["purposes"].values():
        for layers in account["bytes"].values():
            assert 0 <= layers["payload"] <= layers["message"] <= layers["tcp"]


@pytest.fixture
def losses(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Collect the lost bytes that the server counts. A summary itemizes only closed rounds."""
    counted: list[int] = []
    monkeypatch.setattr(ByteCount, "add_retransmitted", lambda _, count: counted.append(count))
    return counted


def stop_in_first_round(server: LoopbackServer) -> dict[str, Any]:
    with Stranger(server.address, [0, 1, 2]) as stranger:
        stranger.read_round()
        return server.stop()


@contextmanager
def stalling_proxy(address: str, limit: int) -> Iterator[tuple[str, threading.Event]]:
    """Forward one connection, and set the event when `limit` downlink bytes have stalled it."""
    stalled = threading.Event()

    def forward(source: socket.socket, target: socket.socket, left: int) -> None:
        with suppress(OSError):
            while left > 0 and (data := source.recv(min(left, 2**16))):
                target.sendall(data)
                left -= len(data)
            stalled.set()

    def serve() -> None:
        device = stack.enter_context(listener.accept()[0])
        stack.callback(device.shutdown, socket.SHUT_RDWR)
        threading.Thread(target=forward, args=(device, server, 2**40), daemon=True).start()
        forward(server, device, limit)

    with ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        server = stack.enter_context(socket.socket())
        server.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2**14)
        server.connect(("127.0.0.1", int(address.rpartition(":")[2])))
        threading.Thread(target=serve, daemon=True).start()
        yield f"127.0.0.1:{listener.getsockname()[1]}", stalled


def test_a_round_that_never_closes_is_counted(tmp_path: Path) -> None:
    with loopback_server(experiment(), tmp_path) as server:
        summary = stop_in_first_round(server)

    assert summary["rounds"] == 0
    assert summary["bytes"]["down"]["message"] == 0  # the sum of no records
    recovery = purpose_bytes(summary, "recovery")["down"]
    assert recovery["payload"] == pytest.approx(MODEL_BYTES, abs=16)
    assert recovery["message"] == total_bytes(summary)["down"]["message"]
    assert_layers_grow(summary)
    reader = RunReader(server.out)
    assert not list(reader.read())
    assert reader.status().bytes == total_bytes(summary)


def test_a_resumed_run_keeps_the_bytes_of_its_unfinished_round(tmp_path: Path) -> None:
    with loopback_server(experiment(), tmp_path) as server:
        stopped = stop_in_first_round(server)

    with loopback_server(experiment(), tmp_path, resume=True) as server, server.devices([0, 1, 2]):
        summary = server.finish()

    recorded = sum(line["bytes"]["down"]["tcp"] for line in read_rounds(server.out))
    before = purpose_bytes(stopped, "recovery")["down"]
    after = purpose_bytes(summary, "recovery")["down"]
    assert summary["bytes"]["down"]["tcp"] == recorded
    assert after["message"] == before["message"] > MODEL_BYTES
    assert after["tcp"] > before["tcp"]  # the devices have also joined again
    assert purpose_bytes(summary, "rounds")["down"]["tcp"] == recorded


@pytest.mark.long
def test_repeated_rounds_are_counted_twice(tmp_path: Path) -> None:
    with loopback_server(experiment(), tmp_path, checkpoint_every=0) as server:
        with server.devices([0, 1, 2]):
            once = server.finish()
    for name in ("summary.json", "model.npy"):  # as if the server had been killed
        (server.out / name).unlink()

    with loopback_server(experiment(), tmp_path, resume=True) as server, server.devices([0, 1, 2]):
        twice = server.finish()

    for way, layers in once["bytes"].items():
        for layer in ("payload", "message"):
            assert purpose_bytes(twice, "recovery")[way][layer] == layers[layer]
            assert total_bytes(twice)[way][layer] == 2 * layers[layer]
        assert purpose_bytes(twice, "recovery")[way]["tcp"] > layers["tcp"]  # plus the rejoin


@pytest.mark.parametrize("retransmitted", [0, 2**15])
@pytest.mark.parametrize("leaves", [False, True])
def test_the_dataset_of_a_stream_that_never_becomes_ready_is_counted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, leaves: bool, retransmitted: int
) -> None:
    pin_retransmissions(monkeypatch, retransmitted)
    with loopback_server(experiment(), tmp_path) as server, Stranger(server.address) as stranger:
        stranger.send(join([0, 1, 2]))
        stranger.welcome = welcome = stranger.read().welcome
        size = len(stranger.fetch_dataset(welcome.dataset_sha256))
        if leaves:
            stranger.close()
            wait_until(lambda: server.count("not_ready") == 1, "the disconnect")

        summary = server.stop()

    assert (
        size
        < purpose_bytes(summary, "setup")["down"]["tcp"] - retransmitted
        < size + HANDSHAKE_BYTES
    )


def test_a_second_stream_does_not_count_its_connection_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pin_retransmissions(monkeypatch)
    with loopback_server(experiment(), tmp_path) as server, Stranger(server.address) as stranger:
        stranger.send(join([0]))
        stranger.welcome = welcome = stranger.read().welcome
        size = len(stranger.fetch_dataset(welcome.dataset_sha256))
        stranger.call.cancel()
        wait_until(lambda: server.count("not_ready") == 1, "the end of the stream")
        train: Any = stranger.channel.stream_stream("/comlad.v1.TrainingService/Train")
        list(train(iter([join([0]).SerializeToString()]), timeout=PATIENCE_S))

        summary = server.stop()

    assert size < total_bytes(summary)["down"]["tcp"] < size + 2 * HANDSHAKE_BYTES


def test_messages_that_never_left_the_server_are_not_counted(tmp_path: Path) -> None:
    with loopback_server(experiment(2_000_000), tmp_path) as server:
        with stalling_proxy(server.address, 300_000) as (address, stalled):
            stranger = Stranger(address, [0, 1, 2])
            assert stalled.wait(PATIENCE_S)
        stranger.close()
        wait_until(lambda: server.count("gone") == 1, "the disconnect")

        summary = server.stop()

    assert 200_000 < total_bytes(summary)["down"]["payload"] < 400_000
    assert_layers_grow(summary)


def test_a_partial_upload_is_counted(tmp_path: Path) -> None:
    with loopback_server(experiment(), tmp_path) as server:
        with Stranger(server.address, [0, 1, 2]) as stranger:
            plan_id = stranger.read_round().plan_id
            chunk = {"plan_id": plan_id, "offset": 0, "data": bytes(2**16)}
            stranger.send(request(chunk=chunk))
            stranger.end()
            wait_until(lambda: server.count("gone") == 1, "the end of the stream")

        summary = server.stop()

    assert purpose_bytes(summary, "recovery")["up"]["message"] == 2**16
    assert_layers_grow(summary)


@pytest.mark.parametrize(("acknowledged", "is_counted"), [(1, True), (10**6, False)])
def test_data_in_flight_counts_once(
    tmp_path: Path, losses: list[int], acknowledged: int, is_counted: bool
) -> None:
    """The first connection carries a few hundred of the 700 bytes that the device claims."""
    fields = {"previous_sent": 700, "previous_acknowledged": acknowledged}
    claim = messages()["comlad.v1.ReportRetransmissionsRequest"](**fields)
    with loopback_server(experiment(), tmp_path) as server:
        with Stranger(server.address, [0, 1, 2]) as first:
            first.read_round()
        wait_until(lambda: server.count("gone") == 1, "the disconnect")
        with Stranger(server.address, [0, 1, 2]) as second:
            second.read_round()
            method = "/comlad.v1.TrainingService/ReportRetransmissions"
            report: Any = second.channel.unary_unary(method)
            for _ in range(5):
                report(claim.SerializeToString(), timeout=PATIENCE_S)

            server.stop()

    lost = sum(losses)
    assert 0 < lost < 600 if is_counted else lost == 0


@pytest.mark.parametrize("claimed", [50, 2**63])
def test_claimed_retransmissions_are_bounded(
    tmp_path: Path, losses: list[int], claimed: int
) -> None:
    claim = messages()["comlad.v1.ReportRetransmissionsRequest"](bytes=claimed)
    with loopback_server(experiment(), tmp_path) as server:
        with Stranger(server.address, [0, 1, 2]) as stranger:
            stranger.read_round()
            method = "/comlad.v1.TrainingService/ReportRetransmissions"
            report: Any = stranger.channel.unary_unary(method)
            report(claim.SerializeToString(), timeout=PATIENCE_S)

            summary = server.stop()

    accepted = sum(losses)
    received = total_bytes(summary)["up"]["tcp"] - accepted
    assert accepted == 50 if claimed == 50 else 50 < accepted <= received
    assert total_bytes(summary)["up"]["message"] == 0


@pytest.fixture
def namespaces() -> None:
    try:
        check_requirements()
    except ConfigError as error:
        pytest.skip(f"NOT TESTED HERE: {error}")


@pytest.mark.long
@pytest.mark.usefixtures("namespaces")
def test_a_lossy_link_without_bbr_has_retransmissions_and_a_warning(tmp_path: Path) -> None:
    file = write_experiment_file(tmp_path, experiment(rounds=10**6))
    out = tmp_path / "out"
    programs = Path(sys.executable).parent
    link = {"loss": 0.03, "rtt_ms": 4, "congestion": "cubic"}
    with emulate(link, [[0, 1, 2]], lock_congestion=True) as network, ExitStack() as stack:
        server = [f"{programs}/comlad-server", f"--experiment={file}", f"--out={tmp_path}/out"]
        device = [f"{programs}/comlad-device", f"--server={network.server_host(0)}:5757"]
        commands = (
            network.on_server(
                [*server, "--listen=0.0.0.0:5757", "--insecure", "--log-level=warning"]
            ),
            network.on_device(0, [*device, "--device=0-2", "--insecure", "--cache=none"]),
        )
        started = [stack.enter_context(running(each, stderr=subprocess.PIPE)) for each in commands]

        def is_reported() -> bool:
            text = "".join(each.read_text() for each in out.glob("rounds.jsonl"))
            return re.search(r'"retransmitted": ?[1-9]', text) is not None

        wait_until(is_reported, "a report of retransmissions")
        logs = []
        for process in started:
            process.terminate()
            logs.append(process.communicate(timeout=PATIENCE_S)[1])

    summary = summary_in(out)
    assert summary["overhead"]["up"]["retransmitted"] > 0
    assert [text.count("--congestion") for text in (*logs, str(summary["warnings"]))] == [1, 1, 1]


@pytest.mark.long
@pytest.mark.usefixtures("namespaces")
@pytest.mark.skipif(
    not shutil.which("ss") or not shutil.which("tcpdump") or os.geteuid() != 0,
    reason="NOT TESTED HERE: needs root, tcpdump and ss",
)
def test_the_counts_agree_with_a_packet_capture(tmp_path: Path) -> None:
    counts = packet_capture.compare(
        tmp_path, [("disconnect", "down", 2.5e6), ("stop", "down", 7.6e6)]
    )

    for layer, (reported, captured) in counts.items():
        assert reported == pytest.approx(captured, rel=0.02), layer
