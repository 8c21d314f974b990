"""Bytes of the link layer, where every program has its own network namespace."""

import asyncio
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from cluster import PATIENCE_S, read_rounds, wait_until

from comlad.config import with_assignments
from comlad.errors import ConfigError
from comlad.experiment import Prepared, prepare, read_experiment
from comlad_deploy.namespaces import check_requirements, command_in, create_namespace
from comlad_deploy.networks import shaped_network
from comlad_deploy.processes import process_count, run_processes
from comlad_lab.inprocess import run_inprocess
from comlad_server.result_files import Results

try:
    check_requirements()
    MISSING = ""
except ConfigError as error:
    MISSING = f"NOT TESTED HERE: {error}"

pytestmark = [pytest.mark.integration, pytest.mark.skipif(bool(MISSING), reason=MISSING)]

RATE = 20_000_000
DENSE: dict[str, Any] = {
    "name": "dense",
    "rounds": 8,
    "devices": {"count": 3, "deadline_s": PATIENCE_S},
    "problem": {"kind": "linear-regression", "dimension": 10_000},
    "compressor": {"kind": "identity"},
    "step": {"learning_rate": 1e-9},
}
LAYERS = ("payload", "message", "tcp", "link")

# Ethernet, IPv4, and TCP with timestamps.
HEADERS = 14 + 20 + 32


class Run(NamedTuple):
    prepared: Prepared
    summary: dict[str, Any]
    rounds: list[dict[str, Any]]
    counters: dict[str, dict[str, int]]


def experiment(*assignments: str) -> Prepared:
    return prepare(read_experiment(with_assignments(DENSE, assignments)))


def counters(holder: int) -> dict[str, dict[str, int]]:
    """Totals of all interfaces in a namespace; up is received."""
    result = {"up": {"bytes": 0, "packets": 0}, "down": {"bytes": 0, "packets": 0}}
    for line in Path(f"/proc/{holder}/net/dev").read_text().splitlines()[2:]:
        name, _, numbers = line.partition(":")
        if name.strip() != "lo":
            for direction, column in (("up", 0), ("down", 8)):
                for offset, key in enumerate(("bytes", "packets")):
                    result[direction][key] += int(numbers.split()[column + offset])
    return result


def in_namespaces(prepared: Prepared, out: Path, per_process: int = 1, **rates: str) -> Run:
    with shaped_network(process_count(prepared.experiment, per_process), **rates) as network:
        work = run_processes(prepared, out, per_process, network=network)
        summary = asyncio.run(work)
        return Run(prepared, summary, read_rounds(out), counters(network.server))


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Run:
    out = tmp_path_factory.mktemp("shaped")
    return in_namespaces(experiment(), out, uplink="20mbit", downlink="20mbit")


@pytest.mark.long
def test_the_summary_says_that_connections_are_insecure(run: Run) -> None:
    assert run.summary["transport"] == "insecure"


@pytest.mark.long
@pytest.mark.parametrize("direction", ["up", "down"])
class TestBytesByLayer:
    def test_grow_from_layer_to_layer(self, run: Run, direction: str) -> None:
        for record in [*run.rounds, run.summary]:
            totals = [record["bytes"][direction][layer] for layer in LAYERS]
            assert totals == sorted(totals)
            devices = record["devices"][direction]
            for layers in zip(*(devices[layer] for layer in LAYERS), strict=True):
                assert layers == tuple(sorted(layers))

    def test_agree_with_the_counters_of_the_namespace(self, run: Run, direction: str) -> None:
        expected = run.counters[direction]
        outside = run.summary["setup"][direction]
        counted = {
            layer: sum(run.summary["devices"][direction][layer]) + outside[layer]
            for layer in ("tcp", "link")
        }

        assert counted["link"] <= expected["bytes"]
        assert counted["link"] == pytest.approx(expected["bytes"], rel=0.01)
        without_headers = expected["bytes"] - HEADERS * expected["packets"]
        assert counted["tcp"] == pytest.approx(without_headers, rel=0.01)

    def test_travel_in_packets_of_full_size(self, run: Run, direction: str) -> None:
        overhead, link = run.summary["overhead"][direction], run.summary["bytes"][direction]["link"]

        assert link / 1514 <= overhead["packets"] <= 2.5 * link / 1514
        assert overhead["packet_headers"] == pytest.approx(HEADERS * overhead["packets"], rel=0.05)

    def test_have_a_known_overhead(self, run: Run, direction: str) -> None:
        overhead, total = run.summary["overhead"][direction], run.summary["bytes"][direction]

        assert overhead["messages"] == 8 * 3
        assert overhead["grpc_prefix"] == 5 * 8 * 3
        assert 0 <= overhead["rest"] <= 0.01 * total["tcp"]

    def test_take_the_time_that_the_rate_requires(self, run: Run, direction: str) -> None:
        bucket = RATE / 8 * 0.002
        seconds = sum(
            8 * max(0.0, max(record["devices"][direction]["link"]) - bucket) / RATE
            for record in run.rounds
        )

        assert run.summary["wall_seconds"] >= seconds > 0.2


@pytest.mark.long
def test_gives_the_results_of_the_simulation(run: Run, tmp_path: Path) -> None:
    with Results(tmp_path, run.prepared.experiment) as results:
        alone = run_inprocess(run.prepared, results)

    assert run.summary["model_sha256"] == alone["model_sha256"]
    for direction in ("up", "down"):
        for layer in ("payload", "message"):
            assert run.summary["bytes"][direction][layer] == alone["bytes"][direction][layer]


def test_one_cpu_handles_the_packets_of_an_interface() -> None:
    file = "/sys/class/net/eth0/queues/rx-0/rps_cpus"
    command = ["unshare", "--mount", "sh", "-c", f"mount -t sysfs sysfs /sys && cat {file}"]

    with shaped_network(1) as network:
        read = subprocess.run(
            network.on_device(0, command), capture_output=True, text=True, check=False
        )

    if read.returncode:
        pytest.skip(f"NOT TESTED HERE: {read.stderr}")
    assert int(read.stdout, 16) == 1


@pytest.mark.long
def test_devices_in_one_process_share_the_bytes_of_its_link(tmp_path: Path) -> None:
    summary = in_namespaces(experiment("rounds=2"), tmp_path, per_process=3).summary

    (stream,) = summary["streams"]
    assert "link" not in summary["devices"]["up"]
    assert stream["up"]["link"] == summary["bytes"]["up"]["link"] > stream["up"]["tcp"]


HOLD = """
import sys
from comlad_deploy.networks import shaped_network
with shaped_network(2, "10mbit") as network:
    print(network.server, *network.devices, flush=True)
    {end}
"""


def processes_in(namespace: str) -> list[str]:
    """The processes in a network namespace."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        try:
            if os.readlink(process / "ns" / "net") == namespace:
                found.append(process.name)
        except OSError:
            pass  # it has ended
    return found


@pytest.fixture
def host() -> Iterator[int]:
    """A private namespace that stands in for the host, so that no other program changes it."""
    with create_namespace(2**20) as holder:
        yield holder


def interfaces(holder: int) -> list[str]:
    listing = subprocess.check_output(command_in(holder, ["ip", "-j", "link"]))
    return [entry["ifname"] for entry in json.loads(listing)]


@pytest.mark.parametrize(
    ("end", "number"),
    [
        ("sys.stdin.read()", signal.SIGINT),
        ("sys.stdin.read()", signal.SIGTERM),
        ("sys.stdin.read()", signal.SIGKILL),
        ("raise OSError", None),
        ("pass", None),
    ],
)
def test_leaves_no_namespace_behind(end: str, number: signal.Signals | None, host: int) -> None:
    before = interfaces(host)
    script = HOLD.replace("{end}", f"sys.stdin.readline(); {end}")
    with ExitStack() as stack, subprocess.Popen(
        command_in(host, [sys.executable, "-c", script]),
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True,
    ) as launcher:  # fmt: skip
        assert launcher.stdin is not None
        assert launcher.stdout is not None
        links = [f"/proc/{holder}/ns/net" for holder in launcher.stdout.readline().split()]
        for link in links:  # otherwise, the kernel could reuse the number for someone else's
            stack.callback(os.close, os.open(link, os.O_RDONLY))
        namespaces = [os.readlink(link) for link in links]
        assert len({*namespaces, os.readlink(f"/proc/{host}/ns/net")}) == 4
        assert interfaces(host) == before

        launcher.stdin.write("\n")
        launcher.stdin.flush()
        if number is not None:
            launcher.send_signal(number)
        launcher.wait(PATIENCE_S)

        wait_until(lambda: not any(map(processes_in, namespaces)), "the holders to exit")
    assert interfaces(host) == before
