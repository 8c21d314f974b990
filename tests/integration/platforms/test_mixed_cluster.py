"""An x86-64 Linux server trains with devices on three platforms, over TLS.

devices  platform      key          when the server is killed
0-2      x86-64 Linux  certificate  keeps running
3-4      ARM64 Linux   certificate  keeps running
5-6      x64 Windows   invitation   loses power, and resumes from its disk
7-9      x86-64 Linux  certificate  keeps running, and attacks throughout
"""

import signal
import time
from collections.abc import Sequence
from contextlib import ExitStack
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.cluster import (
    PATIENCE_S,
    Process,
    Server,
    free_address,
    read_rounds,
    running,
    serving,
    summary_in,
    wait_until,
)
from support.summaries import purpose_bytes
from support.wine import Windows

from comlad_deploy.keys.authority import make_keys
from comlad_deploy.keys.invitations import invite
from comlad_deploy.local import module_command

pytestmark = [pytest.mark.platforms, pytest.mark.integration]

CHECKPOINT_EVERY = 10
STREAMS = 4
MODEL_BYTES = 650 * 8  # in float64
# Com-LAD with momentum has a gradient code, state on the devices, and compression in both
# directions. The sizes of its messages depend on the seed, but not on the last bits of any value.
EXPERIMENT: dict[str, Any] = {
    "name": "mixed",
    "preset": "com-lad",
    "devices": {"count": 10, "byzantine": [7, 8, 9], "always_await": list(range(10))},
    "problem": {"kind": "softmax-regression", "data": "digits", "split": "label"},
    "attack": {"kind": "sign-flip"},
    "estimator": {"kind": "momentum", "start": "cold"},
    "coding": {"tasks": "rotating"},
    "compressor": {"index": "common"},
    "downlink": {"bits": 32},
}
LINUX_DEVICE = module_command("comlad_device")
ATTACKER = module_command("comlad_device.byzantine", "--attack=sign-flip")


class Cluster:
    """Starts the programs of a run, and kills them when `stack` closes."""

    def __init__(self, stack: ExitStack, directory: Path) -> None:
        self._stack = stack
        self._directory = directory
        self._address = free_address()
        self._keys = directory / "keys"
        make_keys(self._keys, 10, groups=["0-2", "3-4", "7-9"])
        self._invitation = invite(self._keys, "5-6", self._address, replace=True).file

    def server(self, rounds: int) -> Server:
        options = ["--resume", f"--checkpoint-every={CHECKPOINT_EVERY}"]
        options += ["--log-level=info", "--log-format=json"]
        tables = EXPERIMENT | {"rounds": rounds}
        server = serving(tables, self._directory, *options, listen=self._address, keys=self._keys)
        return self._stack.enter_context(server)

    def member(self, program: Sequence[str], devices: str) -> Process:
        options = [f"--server={self._address}", f"--device={devices}", f"--keys={self._keys}"]
        return self._start([*program, *options])

    def guest(self, program: Sequence[str]) -> Process:
        return self._start([*program, f"--invitation={self._invitation}", "--state=state"])

    def _start(self, command: list[str]) -> Process:
        return self._stack.enter_context(running(command, cwd=self._directory))


@pytest.fixture(scope="module")
def mixed(arm_python: Path, windows: Windows, tmp_path_factory: pytest.TempPathFactory) -> Server:
    """The server that has resumed and finished the run of the table."""
    with ExitStack() as stack:
        stack.callback(windows.switch_off)
        cluster = Cluster(stack, tmp_path_factory.mktemp("mixed"))
        server = cluster.server(rounds=10**6)
        members = [
            cluster.member(LINUX_DEVICE, "0-2"),
            cluster.member([str(arm_python), "-m", "comlad_device"], "3-4"),
            cluster.member(ATTACKER, "7-9"),
        ]
        guest = cluster.guest(windows.command("comlad-device"))
        wait_for_checkpoint(server, [*members, guest])

        kill_between_checkpoints(server)
        windows.switch_off()

        server = cluster.server(rounds=server.rounds_closed() + 2 * CHECKPOINT_EVERY)
        guest = cluster.guest(windows.command("comlad-device"))
        finish(server, [*members, guest])
    return server


@pytest.fixture(scope="module")
def linux(mixed: Server, tmp_path_factory: pytest.TempPathFactory) -> Server:
    """The server of the same run on Linux alone, without a restart."""
    with ExitStack() as stack:
        cluster = Cluster(stack, tmp_path_factory.mktemp("linux"))
        server = cluster.server(rounds=mixed.rounds_closed())
        devices = [
            cluster.member(LINUX_DEVICE, "0-2"),
            cluster.member(LINUX_DEVICE, "3-4"),
            cluster.member(ATTACKER, "7-9"),
            cluster.guest(LINUX_DEVICE),
        ]
        finish(server, devices)
    return server


def test_the_devices_join_from_three_platforms_over_tls(mixed: Server) -> None:
    comparisons = mixed.logged("arithmetic_match") + mixed.logged("arithmetic_mismatch")

    machines = {tuple(each["devices"]): each["build"].split()[-1] for each in comparisons}

    # Only Windows calls its CPU type AMD64.
    assert machines == {
        (0, 1, 2): "x86_64",
        (3, 4): "aarch64",
        (5, 6): "AMD64",
        (7, 8, 9): "x86_64",
    }
    assert summary_in(mixed.out)["transport"] == "mtls"


def test_trains_the_same_model_as_linux(mixed: Server, linux: Server) -> None:
    model = np.load(mixed.out / "model.npy")
    expected = np.load(linux.out / "model.npy")

    # Gradients differ in the last bits of float64. Rarely, that changes the last bit of a float32
    # value in a message, which is a relative error of 1e-7. A lost momentum would give about 1e-2.
    assert np.linalg.norm(model - expected) < 1e-6 * np.linalg.norm(expected)


def test_the_attack_reaches_the_aggregator(mixed: Server) -> None:
    norms = [device["norm"] for device in summary_in(mixed.out)["site_table"]]

    # The attackers send −2 times their updates.
    assert min(norms[7:]) > 1.5 * max(norms[:7])


def test_the_restart_changes_only_one_download(mixed: Server, linux: Server) -> None:
    (restart,) = summary_in(mixed.out)["resumed"]
    counts = [message_counts(record) for record in read_rounds(mixed.out)]
    expected = [message_counts(record) for record in read_rounds(linux.out)]

    # A restarted server sends each stream the whole model instead of its changes.
    download = counts[restart["round"]].pop("down")
    del expected[restart["round"]]["down"]
    assert download["payload"] == pytest.approx(STREAMS * MODEL_BYTES, rel=0.01)
    assert counts == expected


def test_the_repeated_rounds_count_as_recovery(mixed: Server, linux: Server) -> None:
    summary = summary_in(mixed.out)
    (restart,) = summary["resumed"]
    upload = read_rounds(linux.out)[0]["bytes"]["up"]["payload"]  # the same in every round

    repeated = purpose_bytes(summary, "recovery")["up"]["payload"] / upload

    # The server may also have saved the bytes of the round in which it was killed.
    assert 0 < restart["again"] <= repeated <= restart["again"] + 1


@pytest.mark.parametrize(
    ("purpose", "direction"), [("setup", "down"), ("rounds", "up"), ("rounds", "down")]
)
def test_every_platform_needs_about_the_same_tcp_bytes(
    purpose: str, direction: str, mixed: Server, linux: Server
) -> None:
    def tcp_bytes(server: Server) -> dict[int, int]:
        streams = summary_in(server.out)["traffic"]["purposes"][purpose]["streams"]
        return {each["devices"][0]: each[direction]["tcp"] for each in streams}

    # Pings and progress reports depend on the timing, and one of the downloads is recovery.
    assert tcp_bytes(mixed) == pytest.approx(tcp_bytes(linux), rel=0.1)


def message_counts(record: dict[str, Any]) -> dict[str, dict[str, Any]]:
    """A round's payload and message bytes in each direction: in all, by device and by stream."""
    counts: dict[str, dict[str, Any]] = {"up": {}, "down": {}}
    for direction, layer in product(counts, ["payload", "message"]):
        streams = {each["devices"][0]: each[direction][layer] for each in record["streams"]}
        counts[direction][layer] = record["bytes"][direction][layer]
        counts[direction][f"{layer} by device"] = record["devices"][direction][layer]
        counts[direction][f"{layer} by stream"] = streams
    return counts


def wait_for_checkpoint(server: Server, devices: Sequence[Process]) -> None:
    """Only pytest limits this wait, because an emulated device may need minutes to start."""
    while server.rounds_closed() <= CHECKPOINT_EVERY:
        assert all(each.poll() is None for each in [server.process, *devices]), server.log()
        time.sleep(0.01)


def kill_between_checkpoints(server: Server) -> None:
    """Kill the server after the devices have saved their states, so that it must repeat rounds."""

    def freeze_if_due() -> bool:
        server.process.send_signal(signal.SIGSTOP)
        is_due = 3 <= server.rounds_closed() % CHECKPOINT_EVERY <= 7
        if not is_due:
            server.process.send_signal(signal.SIGCONT)
        return is_due

    wait_until(freeze_if_due, "a round between two checkpoints")
    server.process.kill()
    server.end()


def finish(server: Server, devices: Sequence[Process]) -> None:
    """Wait until all programs have succeeded."""
    for device in devices:
        assert device.wait(3 * PATIENCE_S) == 0
    server.finish()
