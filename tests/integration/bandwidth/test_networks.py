"""Emulated links with real packets, where every program has its own network namespace."""

import asyncio
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, NamedTuple

import psutil
import pytest
from support.cluster import PATIENCE_S, read_rounds, wait_until, write_experiment_file
from support.emulation import Emulator, emulate
from support.overrides import with_assignments
from support.paths import TESTS
from support.summaries import total_bytes

from comlad.errors import ComladError, ConfigError
from comlad.experiment.toml_tables import read_experiment
from comlad_cli import main as cli
from comlad_cli.engines.inprocess.timeline import Timeline
from comlad_cli.engines.run import RunSettings, run_inprocess
from comlad_deploy.emulation import emulator as real_emulator
from comlad_deploy.launch import device_processes
from comlad_deploy.namespaces import check_requirements, command_in, create_namespace
from comlad_deploy.processes import run_processes
from comlad_server.records.events.base import Event
from comlad_server.records.events.startup import ServerListening
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun
from comlad_server.storage.result_files import ResultFiles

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
    "compressor": {"kind": "identity", "dtype": "float64"},  # as large as the model
    "step": {"learning_rate": 1e-9},
}
LAYERS = ("payload", "message", "tcp", "link")

# Ethernet, IPv4, and TCP with timestamps.
HEADERS = 14 + 20 + 32


class Run(NamedTuple):
    prepared: PreparedRun
    summary: dict[str, Any]
    rounds: list[dict[str, Any]]
    counters: dict[str, dict[str, int]]


def experiment(*assignments: str) -> PreparedRun:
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


def in_namespaces(prepared: PreparedRun, out: Path, per_process: int = 1, **rates: str) -> Run:
    honest, byzantine = device_processes(prepared.experiment, per_process)
    with emulate(rates, honest + byzantine) as network:
        work = run_processes(prepared, out, per_process, network=network)
        summary = asyncio.run(work).to_json()
        return Run(prepared, summary, read_rounds(out), counters(network.server_pid))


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
        counted = total_bytes(run.summary)[direction]

        assert counted["link"] <= expected["bytes"]
        assert counted["link"] == pytest.approx(expected["bytes"], rel=0.01)
        without_headers = expected["bytes"] - HEADERS * expected["packets"]
        assert counted["tcp"] == pytest.approx(without_headers, rel=0.01)

    def test_travel_in_packets_of_full_size(self, run: Run, direction: str) -> None:
        overhead = run.summary["overhead"][direction]
        link = run.summary["bytes"][direction]["link"]

        assert link / 1514 <= overhead["packets"] <= 2.5 * link / 1514
        assert overhead["packet_headers"] == pytest.approx(HEADERS * overhead["packets"], rel=0.05)

    def test_have_a_known_overhead(self, run: Run, direction: str) -> None:
        overhead = run.summary["overhead"][direction]
        total = run.summary["bytes"][direction]

        assert overhead["messages"] == 8 * 3 * 2  # 80 kB are sent in two chunks
        assert overhead["grpc_prefix"] == 5 * overhead["messages"]
        assert 0 <= overhead["rest"] <= 0.01 * total["tcp"]

    def test_take_the_time_that_the_rate_requires(self, run: Run, direction: str) -> None:
        sizes = [max(record["devices"][direction]["message"]) for record in run.rounds]
        seconds = 8 * sum(sizes) / RATE

        assert run.summary["wall_seconds"] >= seconds > 0.2
        assert run.summary["network"]["round_seconds"][f"{direction}load"] > 0.8 * seconds / 8

    def test_agree_with_the_counters_of_the_relay(self, run: Run, direction: str) -> None:
        kind = "delivered" if direction == "up" else "sent"  # at the server's end
        links = [link[direction] for link in run.summary["network"]["links"]]
        frames = sum(link[f"{kind}_bytes"] + 14 * link[f"{kind}_packets"] for link in links)

        assert frames == pytest.approx(run.counters[direction]["bytes"], rel=0.01)


@pytest.mark.long
def test_gives_the_results_of_the_simulation(run: Run, tmp_path: Path) -> None:
    with ResultFiles(tmp_path, run.prepared) as results:
        alone = run_inprocess(run.prepared, results, RunSettings()).to_json()

    assert run.summary["model_sha256"] == alone["model_sha256"]
    for direction in ("up", "down"):
        for layer in ("payload", "message"):
            assert run.summary["bytes"][direction][layer] == alone["bytes"][direction][layer]


# Sends a datagram to the server's closed port; exits with 0 if the ICMP error comes back.
PROBE = """
import socket, sys
probe = socket.socket(type=socket.SOCK_DGRAM)
probe.connect((sys.argv[1], 9))
probe.send(b"")
probe.settimeout(float(sys.argv[2]))
try:
    probe.recv(1)
except OSError as error:
    sys.exit(not isinstance(error, ConnectionRefusedError))
"""


def is_reachable(network: Emulator, index: int, patience_s: float = PATIENCE_S) -> bool:
    command = [sys.executable, "-S", "-c", PROBE, network.server_host(index), str(patience_s)]
    return not subprocess.run(network.on_device(index, command), check=False).returncode


@pytest.mark.long
def test_drops_packets_during_a_cut_and_during_an_outage() -> None:
    away = {"devices": [1], "outages": [{"from_s": 0, "for_s": 1e6}]}
    with emulate({"groups": {"away": away}}, 2) as network:
        network.cut(0)
        assert not is_reachable(network, 0, 0.1)
        wait_until(lambda: network.measure().up[0].delivered_packets == 1, "the ignored packet")
        assert is_reachable(network, 1)

        network.restore(0)
        network.start_clock()

        assert not is_reachable(network, 1, 0.1)
        assert is_reachable(network, 0)
        up = network.measure().up
    # Each device has sent two empty UDP packets, whose headers have 20 + 8 bytes.
    # The relay drops one during the outage, and does not see the cut.
    counts = [(each.sent_bytes, each.delivered_bytes, each.dropped_packets) for each in up]
    assert counts == [(56, 56, 0), (56, 28, 1)]


CONGESTION = """
import socket, sys
with socket.create_server(("", 9)) as listener:
    print(flush=True)
    peer = listener.accept()[0]
    print(peer.getsockopt(6, socket.TCP_CONGESTION, 16).strip(bytes(1)).decode())
    try:
        peer.setsockopt(6, socket.TCP_CONGESTION, b"reno")
    except PermissionError:
        print("locked")
"""


@pytest.mark.long
@pytest.mark.parametrize("lock", [False, True])
def test_selects_the_congestion_control(lock: bool) -> None:
    with emulate({"congestion": "cubic"}, 1, lock_congestion=lock) as network:
        listen = network.on_server([sys.executable, "-S", "-c", CONGESTION])
        with subprocess.Popen(listen, stdout=subprocess.PIPE, text=True) as server:
            assert server.stdout is not None
            server.stdout.readline()
            connect = f"import socket; socket.create_connection(({network.server_host(0)!r}, 9))"
            subprocess.run(network.on_device(0, [sys.executable, "-S", "-c", connect]), check=True)

            assert server.stdout.read().split() == ["cubic"] + ["locked"] * lock


def test_refuses_an_unknown_congestion_control() -> None:
    with pytest.raises(ConfigError) as caught, emulate({"congestion": "nonesuch"}, 1):
        pass

    assert (caught.value.key, caught.value.code) == ("network", "unavailable")
    assert "congestion" in str(caught.value)


@pytest.mark.long
def test_fails_a_run_whose_relay_has_died(tmp_path: Path) -> None:
    def kill_relay(event: Event) -> None:
        for child in psutil.Process().children() if isinstance(event, ServerListening) else ():
            with suppress(psutil.NoSuchProcess):
                if any(word.endswith(".relay") for word in child.cmdline()):
                    child.kill()

    with pytest.raises(ComladError) as caught:
        asyncio.run(run_processes(experiment("network={}"), tmp_path, 3, kill_relay))

    assert "[network]" in str(caught.value)


@pytest.mark.long
def test_runs_with_tls_and_an_attacker_without_privileges(tmp_path: Path, keys: Path) -> None:
    (tmp_path / "trace").write_text("1\n2\n")
    groups = {"car": {"devices": 0, "downlink": {"trace": "trace"}, "loss": 0.01}}
    network = {"rtt_ms": 20, "congestion": "cubic", "server": {"egress": "8mbit"}, "groups": groups}
    devices = DENSE["devices"] | {"byzantine": [2]}
    changes = {"rounds": 3, "devices": devices, "attack": {"kind": "sign-flip"}, "network": network}
    file = write_experiment_file(tmp_path, DENSE | changes)
    # Root needs CAP_SETFCAP to map itself in a user namespace.
    drop = ["setpriv", "--bounding-set=-all,+setfcap"] * (os.geteuid() == 0)
    run = ["run", str(file), "--json", "--out"]

    printed = subprocess.check_output(
        [*drop, sys.executable, "-m", cli.__name__, *run, tmp_path / "out", "--keys", keys]
    )
    cli.main([*run, str(tmp_path / "alone"), "--engine", "inprocess"])

    summary = json.loads(printed)
    alone = json.loads((tmp_path / "alone" / "summary.json").read_text())
    assert summary == json.loads((tmp_path / "out" / "summary.json").read_text())
    assert summary["model_sha256"] == alone["model_sha256"]
    assert summary["transport"] != "insecure"
    assert summary["wall_seconds"] > summary["bytes"]["down"]["message"] / 10**6  # the shared link


@pytest.mark.long
def test_replays_a_trace_from_the_positions_of_the_simulated_clock(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "trace").write_text("1000000\n")
    prepared = experiment("seed=7", f'network.uplink.trace="{tmp_path / "trace"}"')
    assert prepared.fleet is not None
    requests = []
    call = real_emulator.Emulator._call

    def record(emulator: Emulator, *request: Any) -> Any:
        requests.append(request)
        return call(emulator, *request)

    monkeypatch.setattr(real_emulator.Emulator, "_call", record)
    with real_emulator.emulate(prepared.fleet.network, [[0], [1], [2]], seed=7):
        relayed_links, _, _ = requests[0]

    assert relayed_links == Timeline(prepared.fleet).links
    assert len(set(relayed_links)) == 3


@pytest.mark.long
def test_devices_in_one_process_share_the_bytes_of_its_link(tmp_path: Path) -> None:
    summary = in_namespaces(experiment("rounds=2"), tmp_path, per_process=3).summary

    (stream,) = summary["streams"]
    assert "link" not in summary["devices"]["up"]
    assert stream["up"]["link"] == summary["bytes"]["up"]["link"] > stream["up"]["tcp"]


HOLD = """
import subprocess, sys
sys.path.insert(0, sys.argv[1])
from support.emulation import emulate
with emulate({"uplink": "10mbit"}, 2) as network:
    device = network.on_device(0, ["sh", "-c", "echo; exec sleep 1000"])
    subprocess.Popen(device, stdout=subprocess.PIPE, start_new_session=True).stdout.readline()
    print(network.server_pid, *network.device_pids, flush=True)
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
    with create_namespace() as holder:
        yield holder


def interfaces(holder: int) -> list[str]:
    listing = subprocess.check_output(command_in(holder, ["ip", "-j", "link"]))
    return [entry["ifname"] for entry in json.loads(listing)]


@pytest.mark.long
@pytest.mark.parametrize(
    ("end", "name"),
    [
        ("sys.stdin.read()", "SIGINT"),
        ("sys.stdin.read()", "SIGTERM"),
        ("sys.stdin.read()", "SIGKILL"),
        ("raise OSError", None),
        ("pass", None),
    ],
)
def test_leaves_no_namespace_behind(end: str, name: str | None, host: int) -> None:
    before = interfaces(host)
    script = HOLD.replace("{end}", f"sys.stdin.readline(); {end}")
    with ExitStack() as stack, subprocess.Popen(
        command_in(host, [sys.executable, "-c", script, str(TESTS)]),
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
        if name is not None:
            launcher.send_signal(signal.Signals[name])
        launcher.wait(PATIENCE_S)

        wait_until(lambda: not any(map(processes_in, namespaces)), "the holders to exit")
    assert interfaces(host) == before
