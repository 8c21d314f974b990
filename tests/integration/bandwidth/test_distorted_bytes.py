"""A device that wastes traffic is charged for it, and changes no figure of the other devices."""

import os
import re
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import grpc
import pytest
from support.cluster import PATIENCE_S, running, summary_in, write_experiment_file
from support.emulation import emulate
from support.loopback import loopback_server
from support.paths import ROOT
from support.retransmissions import pin_retransmissions
from support.scripts import wasteful_device
from support.scripts.wasteful_device import PADDING_BYTES, TACTICS, WastefulDevice

from comlad.v1 import training_pb2 as pb
from comlad.v1.training_pb2_grpc import TrainingServiceStub

pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(sys.platform != "linux", reason="TCP_INFO counts bytes on Linux only"),
]

PAGE = ROOT / "docs/concepts/byte-accounting.md"
ROUNDS = 4
WASTEFUL_ROUNDS = 3
MODEL_BYTES = 8 * 200
HONEST = range(3)
ATTACKER = 3
TABLES: dict[str, Any] = {
    "name": "wasteful",
    "rounds": ROUNDS,
    "devices": {"count": 4, "tolerate": 1, "quorum": 4},
    "problem": {"kind": "linear-regression", "dimension": 200},
    "compressor": {"dtype": "float64"},  # so that an update is as large as the model
    "step": {"learning_rate": 1e-9},
}


@pytest.fixture(autouse=True)
def _without_retransmissions(monkeypatch: pytest.MonkeyPatch) -> None:
    pin_retransmissions(monkeypatch)


def run_with(tactic: str, directory: Path, **devices: Any) -> dict[str, Any]:
    """Run three honest devices and a wasteful one, check the figures, and return the ledger."""
    tables = TABLES | {"devices": TABLES["devices"] | devices}
    if "byzantine" in devices:
        tables["attack"] = {"command": ["unused"]}
    with (
        loopback_server(tables, directory) as server,
        server.devices([0], [1], [2]),
        WastefulDevice(server.address, ATTACKER) as attacker,
    ):
        attacker.run([tactic], WASTEFUL_ROUNDS)
        traffic = dict(server.finish()["traffic"])

    assert_figures_are_in_the_honest_range(traffic)
    return traffic


def assert_figures_are_in_the_honest_range(traffic: dict[str, Any]) -> None:
    purposes = traffic["purposes"]
    for direction in ("up", "down"):
        assert traffic["per_round"][direction]["payload"]["median"] == MODEL_BYTES
        in_rounds = purposes["rounds"]["devices"][direction]["tcp"][:ATTACKER]
        per_round = traffic["per_round"][direction]["tcp"]["median"]
        assert min(in_rounds) <= ROUNDS * per_round <= max(in_rounds)

        in_setup = purposes["setup"]["devices"][direction]["tcp"][:ATTACKER]
        setup = traffic["per_device"]["setup"][direction]["tcp"]["median"]
        assert min(in_setup) <= setup <= max(in_setup)

        totals = traffic["total"]["devices"][direction]["tcp"][:ATTACKER]
        assert totals == [in_setup[device] + in_rounds[device] for device in HONEST]
        by_purpose = [account["bytes"][direction]["tcp"] for account in purposes.values()]
        assert sum(by_purpose) == traffic["total"]["bytes"][direction]["tcp"]


def test_a_configured_attacker_is_not_in_the_range(tmp_path: Path) -> None:
    traffic = run_with("claim_losses", tmp_path, byzantine=[ATTACKER])

    *honest, attacker = traffic["purposes"]["rounds"]["devices"]["up"]["tcp"]
    assert ROUNDS * traffic["per_round"]["up"]["tcp"]["high"] == max(honest) < attacker


@pytest.mark.parametrize("tactic", ["rejoin", "second_stream"])
def test_a_repeated_model_is_recovery(tactic: str, tmp_path: Path) -> None:
    purposes = run_with(tactic, tmp_path)["purposes"]

    repeated = WASTEFUL_ROUNDS * MODEL_BYTES
    assert purposes["rounds"]["devices"]["down"]["payload"] == [ROUNDS * MODEL_BYTES] * 4
    assert purposes["recovery"]["devices"]["down"]["payload"] == [0, 0, 0, repeated]
    assert purposes["recovery"]["devices"]["down"]["tcp"][ATTACKER] > repeated


@pytest.mark.parametrize(
    ("tactic", "direction", "size"),
    [
        ("pad", "up", 2 * WASTEFUL_ROUNDS * PADDING_BYTES),
        # Five of its six downloads are repeats. Its random sample takes over half a model's size.
        ("refetch", "down", 5 * MODEL_BYTES // 2),
    ],
)
def test_needless_calls_are_unrequested(
    tactic: str, direction: str, size: int, tmp_path: Path
) -> None:
    unrequested = run_with(tactic, tmp_path)["purposes"]["unrequested"]

    assert unrequested["devices"][direction]["tcp"][ATTACKER] >= size


def test_a_refused_join_belongs_to_no_device(tmp_path: Path) -> None:
    unrequested = run_with("impersonate", tmp_path)["purposes"]["unrequested"]

    (entry,) = unrequested["streams"]
    assert entry["devices"] == []
    assert entry["up"]["tcp"] == unrequested["bytes"]["up"]["tcp"] > WASTEFUL_ROUNDS * PADDING_BYTES


@pytest.mark.usefixtures("limit_clock")
def test_refuses_a_fifth_copy_of_the_model_in_a_round(tmp_path: Path) -> None:
    with (
        loopback_server(TABLES, tmp_path) as server,
        server.devices(HONEST),
        WastefulDevice(server.address, ATTACKER) as attacker,
    ):
        attacker.read_round()
        for _ in range(3):
            attacker.rejoin()
        with pytest.raises(grpc.RpcError, match="downloaded the model too often") as refusal:
            attacker.rejoin()
        attacker.reply()  # its last stream is still open
        attacker.run([], wasteful_rounds=0)
        summary = server.finish()

    assert refusal.value.code() == grpc.StatusCode.UNAVAILABLE
    assert summary["accepted"] == 4 * ROUNDS


@pytest.mark.usefixtures("limit_clock")
def test_refuses_a_flood_of_optional_calls(tmp_path: Path) -> None:
    report = pb.ReportRetransmissionsRequest()
    with loopback_server(TABLES, tmp_path) as server, WastefulDevice(server.address, 0) as device:
        for _ in range(32):
            device.stub.ReportRetransmissions(report)
        with pytest.raises(grpc.RpcError, match="at most 32 times") as refusal:
            device.stub.ReportRetransmissions(report)

    assert refusal.value.code() == grpc.StatusCode.RESOURCE_EXHAUSTED


@pytest.mark.parametrize("compression", [grpc.Compression.Gzip, grpc.Compression.Deflate])
def test_refuses_compressed_messages(compression: grpc.Compression, tmp_path: Path) -> None:
    join = pb.TrainRequest(join=pb.Join(device_ids=[0], protocol=6))
    with (
        loopback_server(TABLES, tmp_path) as server,
        grpc.insecure_channel(server.address, compression=compression) as channel,
        pytest.raises(grpc.RpcError, match=f"'{compression.name.lower()}' is disabled"),
    ):
        next(TrainingServiceStub(channel).Train(iter([join])))


@pytest.mark.long
@pytest.mark.skipif(
    sys.platform != "linux" or os.geteuid() != 0 or not shutil.which("tcpdump"),
    reason="NOT TESTED HERE: needs root and tcpdump",
)
def test_each_honest_device_agrees_with_a_packet_capture(tmp_path: Path) -> None:
    """Run the commands of the documentation, with one emulated link for each device."""
    capture, add_up = re.findall(r"^tcpdump .*", PAGE.read_text("utf-8"), re.MULTILINE)
    file = write_experiment_file(tmp_path, TABLES | {"rounds": 100})
    serve = [sys.executable, "-m", "comlad_server", f"--experiment={file}", f"--out={tmp_path}/out"]
    serve += ["--listen=0.0.0.0:5757", "--insecure", "--stay=0", "--count-link"]

    with emulate({"rtt_ms": 2}, [[0], [1], [2], [3]]) as network, ExitStack() as stack:
        captures = []
        for device in HONEST:
            directory = tmp_path / str(device)
            directory.mkdir()
            command = [
                *capture.replace("eth0", f"device{device}").split(),
                "--immediate-mode",
                "-Zroot",
            ]
            tcpdump = stack.enter_context(
                running(network.on_server(command), cwd=directory, stderr=subprocess.PIPE)
            )
            assert tcpdump.stderr is not None
            next(line for line in tcpdump.stderr if "listening" in line)
            captures.append(tcpdump)

        server = stack.enter_context(running(network.on_server(serve)))
        for device in range(4):
            address = f"{network.server_host(device)}:5757"
            command = [
                "-m",
                "comlad_device",
                f"--server={address}",
                f"--device={device}",
                "--insecure",
            ]
            if device == ATTACKER:
                command = [wasteful_device.__file__, address, str(device), *TACTICS]
            stack.enter_context(running(network.on_device(device, [sys.executable, *command])))
        assert server.wait(PATIENCE_S) == 0
        for tcpdump in captures:
            tcpdump.terminate()
            tcpdump.wait(PATIENCE_S)

    traffic = summary_in(tmp_path / "out")["traffic"]
    assert {"recovery", "unrequested"} <= traffic["purposes"].keys()
    for device in HONEST:
        output = subprocess.check_output(add_up, shell=True, text=True, cwd=tmp_path / str(device))
        captured = {"up": 0, "down": 0}
        for sender, _, size in map(str.split, output.splitlines()):
            captured["down" if sender.endswith(".5757") else "up"] += int(size)
        counted = {
            way: layers["tcp"][device] for way, layers in traffic["total"]["devices"].items()
        }
        print(f"device {device}: counted {counted}, captured {captured}")
        assert counted == pytest.approx(captured, rel=0.01)
