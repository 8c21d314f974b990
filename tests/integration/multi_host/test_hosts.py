"""Server and devices on separate hosts: links that are cut, programs that are killed."""

import json
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from support.cluster import (
    PATIENCE_S,
    SAFE_DEADLINE_S,
    Process,
    run_summary,
    running,
    summary_in,
    wait_until,
    write_experiment_file,
)
from support.emulation import Emulator, emulate

from comlad.errors import ConfigError
from comlad_deploy.local import module_command, server_command
from comlad_deploy.namespaces import check_requirements

try:
    check_requirements()
    MISSING = ""
except ConfigError as error:
    MISSING = f"NOT TESTED HERE: {error}"

pytestmark = [pytest.mark.integration, pytest.mark.skipif(bool(MISSING), reason=MISSING)]

# A vector of 16 kB takes 64 ms on such a link: a few rounds pass while something happens.
UPLINK = "2mbit"
EXPERIMENT: dict[str, Any] = {
    "name": "hosts",
    "rounds": 10**6,  # the last server gets --set rounds
    # With three devices and f = 1, rounds go on without a device only if its absence lowers f.
    "devices": {"count": 3, "byzantine": [2], "deadline_s": SAFE_DEADLINE_S, "missing": "fault"},
    "problem": {"kind": "quadratic", "dimension": 2000},
    "compressor": {"kind": "identity"},
    "aggregator": {"kind": "centered-clipping"},
    "attack": {"kind": "sign-flip"},
    "step": {"learning_rate": 1e-3},
}


class Cluster:
    """A server and three devices, each in a network namespace.

    Args:
        stack: Ends the processes.
        network: Connects them.
        directory: For all files.
        keys: The directory of `comlad keys`.
    """

    def __init__(self, stack: ExitStack, network: Emulator, directory: Path, keys: Path) -> None:
        self.file = write_experiment_file(directory, EXPERIMENT)
        self.out = directory / "out"
        self.network = network
        self._stack = stack
        self._keys = keys
        self._log = stack.enter_context((directory / "log").open("w"))

    def server(self, *options: str) -> Process:
        words = ["--listen", "0.0.0.0:5757", "--resume", "--checkpoint-every", "10", *options]
        return self._start(self.network.on_server(server_command(self.file, self.out, words)))

    def device(self, index: int) -> Process:
        attack = ["--attack", "sign-flip"] if index == 2 else []
        program = "comlad_device.byzantine" if attack else "comlad_device"
        address = f"{self.network.server_host(index)}:5757"
        command = module_command(program, "--server", address, *attack, "--device", str(index))
        return self._start(self.network.on_device(index, command))

    def rounds(self) -> list[dict[str, Any]]:
        """The records of all closed rounds."""
        path = self.out / "rounds.jsonl"
        text = path.read_text() if path.exists() else ""
        return [json.loads(line) for line in text.splitlines(keepends=True) if line[-1] == "\n"]

    def until_rounds(self, count: int) -> None:
        """Wait for further rounds."""
        goal = len(self.rounds()) + count
        wait_until(lambda: len(self.rounds()) >= goal, f"{count} rounds")

    def until_missed(self, device: int) -> None:
        wait_until(lambda: device in self.rounds()[-1]["missing"], f"device {device} to be missed")

    def until_back(self, device: int) -> None:
        wait_until(lambda: device not in self.rounds()[-1]["missing"], f"device {device} back")

    def log(self) -> str:
        return Path(self._log.name).read_text()

    def _start(self, command: list[str]) -> Process:
        process = running(command, self._keys, stdout=self._log, stderr=self._log)
        return self._stack.enter_context(process)


@pytest.fixture
def cluster(tmp_path: Path, keys: Path) -> Iterator[Cluster]:
    with emulate({"uplink": UPLINK}, 3) as network, ExitStack() as stack:
        yield Cluster(stack, network, tmp_path, keys)


@pytest.mark.long
def test_a_run_survives_cut_links_and_killed_programs(cluster: Cluster) -> None:
    server = cluster.server()
    devices = {index: cluster.device(index) for index in range(3)}
    wait_until(lambda: len(cluster.rounds()) > 10, "some rounds")

    cluster.network.cut(0)
    cluster.until_missed(0)
    cluster.until_rounds(5)
    cluster.network.restore(0)
    cluster.until_back(0)

    devices[1].kill()
    cluster.until_missed(1)
    devices[1].wait()
    devices[1] = cluster.device(1)
    cluster.until_back(1)

    server.kill()
    server.wait()
    rounds = f"rounds={len(cluster.rounds()) + 20}"
    server = cluster.server("--set", rounds)
    statuses = [process.wait(PATIENCE_S) for process in (server, *devices.values())]

    assert statuses == [0] * 4, cluster.log()
    summary = summary_in(cluster.out)
    missing = [device for record in cluster.rounds() for device in record["missing"]]
    assert summary["transport"] == "mtls"
    assert len(summary["resumed"]) == 1
    assert {0, 1} <= set(missing)
    assert missing.count(0) > 5
    assert not any(record["rejected"] for record in cluster.rounds())
    assert cluster.rounds()[-1]["missing"] == []
    replayed = run_summary(
        *(cluster.file, cluster.out.parent / "replayed", "--engine", "inprocess"),
        *("--replay", cluster.out / "rounds.jsonl", "--set", rounds),
    )
    assert replayed["model_sha256"] == summary["model_sha256"]
