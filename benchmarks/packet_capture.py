"""Compare the byte counts of real runs with packet captures, and write the table of the report.

A server and a device run in network namespaces, with a router between them. The router mirrors
every packet as it arrives, before any loss. The mirror has no segmentation offload, so the kernel
splits large packets as a network card would. tcpdump captures the mirror, and tshark decodes it.

This requires Linux, root, iproute2, iptables, tcpdump and tshark.
"""

import argparse
import json
import os
import platform
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Literal, NamedTuple

from benchmarks.harness import markdown, with_table
from comlad_deploy.namespaces import command_in, create_namespace, run_ip

_REPORT = Path(__file__).parents[1] / "studies/bandwidth/README.md"
_SECTION = "Accuracy of the byte counts"
_TOOLS = ("ip", "ss", "tc", "iptables", "tcpdump", "tshark")
_PROGRAMS = Path(sys.executable).parent
_PORT = 5757
_TIMEOUT_S = 300
_OUTAGE_S = 2  # how long the router resets connections
# The host that sends the packets of each direction.
_SENDERS = {"up": "device", "down": "server"}
_SUBNETS = {"server": 1, "device": 2}
_COLUMNS = [("tcp", "up"), ("tcp", "down"), ("link", "up"), ("link", "down")]


class Model(NamedTuple):
    """The size of a run. The downlink is dense, and the uplink keeps a share of the values."""

    parameters: int
    rounds: int
    keep: float


SMALL = Model(parameters=650, rounds=300, keep=0.3)
LARGE = Model(parameters=1_200_000, rounds=4, keep=0.9)
SPARSE = LARGE._replace(keep=0.01)


@dataclass(frozen=True)
class Condition:
    """A run and its network.

    Args:
        model: The size of the run.
        tls: Whether the connection uses mutual TLS.
        ipv6: Whether the hosts use IPv6 instead of IPv4.
        mtu: The largest IP packet, in bytes.
        offload: Whether the hosts use segmentation offload.
        virtio: Whether the hosts are connected like virtual machines, instead of like containers.
        loss: The share of IPv4 packets that the router drops, in both directions.
        fault: The fault that occurs after a third of the rounds.
    """

    model: Model = SMALL
    tls: bool = True
    ipv6: bool = False
    mtu: int = 1500
    offload: bool = False
    virtio: bool = False
    loss: float = 0.0
    fault: Literal["reset", "crash"] | None = None


CONDITIONS = {
    "Plaintext": Condition(tls=False),
    "TLS": Condition(),
    "IPv6": Condition(ipv6=True),
    "Large": Condition(LARGE),
    "Offload": Condition(offload=True),
    "Offload, large": Condition(LARGE, offload=True),
    "Offload, MTU 576": Condition(offload=True, mtu=576),
    "Offload, IPv6, MTU 1280": Condition(offload=True, ipv6=True, mtu=1280),
    "Offload, virtio": Condition(offload=True, virtio=True),
    "Offload, virtio, large": Condition(LARGE, offload=True, virtio=True),
    "Offload, virtio, MTU 576": Condition(offload=True, virtio=True, mtu=576),
    "3% loss": Condition(loss=0.03),
    "3% loss, large": Condition(LARGE, loss=0.03),
    "3% loss, large, offload": Condition(LARGE, loss=0.03, offload=True),
    "3% loss, large, sparse uplink": Condition(SPARSE, loss=0.03),
    "Connection reset": Condition(fault="reset"),
    "Server killed and resumed": Condition(fault="crash"),
    "Server killed and resumed, large": Condition(LARGE, fault="crash"),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=CONDITIONS, help="print only this row, and write no file")
    options = parser.parse_args()
    if problem := unmet_requirement():
        sys.exit(problem)

    names = [options.only] if options.only else list(CONDITIONS)
    rows = [["Condition", *(f"{layer} {direction} (%)" for layer, direction in _COLUMNS)]]
    for name in names:
        errors = measure(CONDITIONS[name])
        rows.append([name, *(f"{100 * errors[column]:+z.2f}" for column in _COLUMNS)])
        print(*rows[-1], flush=True)

    if not options.only:
        footer = f"Measured with Linux {platform.release().partition('-')[0]}."
        report = with_table(
            _REPORT.read_text("utf-8"), _SECTION, f"{markdown(iter(rows))}\n\n{footer}"
        )
        _REPORT.write_text(report, "utf-8")


def unmet_requirement() -> str | None:
    """The reason why this machine cannot run the benchmark, if there is one."""
    if sys.platform != "linux" or os.geteuid() != 0:
        return "capturing packets requires root on Linux; run the benchmark with sudo"
    if missing := [tool for tool in _TOOLS if not shutil.which(tool)]:
        return f"{', '.join(missing)} not found; install iproute2, iptables, tcpdump and tshark"
    return None


def measure(condition: Condition) -> dict[tuple[str, str], float]:
    """Return the relative error of a run's byte counts, by layer and direction."""
    with TemporaryDirectory() as name, _network(condition) as hosts:
        directory = Path(name)
        files = {direction: directory / f"{direction}.pcap" for direction in _SENDERS}
        with (
            _capturing(hosts["router"], "up", files["up"]),
            _capturing(hosts["router"], "down", files["down"]),
        ):
            _train(condition, hosts, directory)

        summary = json.loads((directory / "out/summary.json").read_text("utf-8"))
        errors = {}
        for direction, file in files.items():
            for layer, captured in captured_bytes(file, condition.mtu).items():
                counted = summary["traffic"]["total"]["bytes"][direction][layer]
                errors[layer, direction] = counted / captured - 1
        return errors


def captured_bytes(file: Path, mtu: int) -> dict[str, int]:
    """Sum a capture's bytes by layer. Raises RuntimeError if a packet exceeds the MTU."""
    command = ["tshark", "-n", "-r", str(file), "-T", "fields", "-e", "frame.len", "-e", "tcp.len"]
    output = subprocess.run(command, check=True, capture_output=True, text=True).stdout

    totals = {"tcp": 0, "link": 0}
    for line in output.splitlines():
        frame_bytes, tcp_bytes = map(int, line.split())
        if frame_bytes > mtu + 14:  # the MTU excludes the Ethernet header
            raise RuntimeError(f"the mirror did not split a packet of {frame_bytes} bytes")
        totals["link"] += frame_bytes
        totals["tcp"] += tcp_bytes
    return totals


@contextmanager
def _network(condition: Condition) -> Iterator[dict[str, int]]:
    """Connect a server and a device through a router; yield the holder PID of each namespace."""
    with ExitStack() as stack:
        hosts = {name: stack.enter_context(create_namespace()) for name in ("router", *_SUBNETS)}
        router = hosts["router"]
        if condition.ipv6:
            for holder in hosts.values():
                _run(holder, "sysctl net.ipv6.conf.default.disable_ipv6=0")
        _run(router, "sysctl net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1")

        prefix = "/64 nodad" if condition.ipv6 else "/24"
        offload = "" if condition.offload else "gso_max_segs 1"
        for direction, host in _SENDERS.items():
            if condition.virtio:
                stack.enter_context(_tap_pair(router, f"{host}0", "eth0"))
            else:
                run_ip(router, [f"link add {host}0 type veth peer eth0"])

            gateway = _address(condition, host, number=1)
            router_commands = [
                f"link set eth0 netns {hosts[host]}",
                f"link set {host}0 mtu {condition.mtu} up",
                f"address add {gateway}{prefix} dev {host}0",
            ]
            host_commands = [
                "link set lo up",
                f"link set eth0 mtu {condition.mtu} {offload} up",
                f"address add {_address(condition, host)}{prefix} dev eth0",
                f"route add default via {gateway}",
            ]
            run_ip(router, router_commands)
            run_ip(hosts[host], host_commands)
            _add_mirror(router, f"{host}0", direction)

        if condition.loss:
            match = f"-m statistic --mode random --probability {condition.loss}"
            _run(router, f"iptables -A FORWARD {match} -j DROP")
        yield hosts


@contextmanager
def _tap_pair(holder: int, *names: str) -> Iterator[None]:
    script = Path(__file__).with_name("tap_pair.py")
    command = command_in(holder, [sys.executable, "-P", str(script), *names])
    with subprocess.Popen(command, stdout=subprocess.PIPE) as relay:
        assert relay.stdout is not None
        try:
            if not relay.stdout.readline():
                raise RuntimeError("cannot create tap interfaces; run sudo modprobe tun")
            yield
        finally:
            relay.kill()


def _add_mirror(holder: int, interface: str, direction: str) -> None:
    """Copy the packets that arrive at an interface to a mirror, in MTU-sized segments."""
    mirror = f"mirror-{direction}"
    # Linux 6.18 does not apply the limit on segments to packets from a tap interface, so their size
    # is limited too, to the smallest MTU of the conditions.
    commands = [
        f"link add {mirror} gso_max_segs 1 gso_max_size 576 up type veth peer sink-{direction}",
        f"link set sink-{direction} up",
    ]
    run_ip(holder, commands)
    _run(holder, f"tc qdisc add dev {interface} ingress")
    action = f"action mirred egress mirror dev {mirror}"
    _run(holder, f"tc filter add dev {interface} ingress u32 match u32 0 0 {action}")


@contextmanager
def _capturing(holder: int, direction: str, file: Path) -> Iterator[None]:
    """Capture a mirror's TCP packets. Raises RuntimeError if the capture is incomplete."""
    options = f"-i mirror-{direction} -Z root -s 128 -B 65536 --immediate-mode -w - tcp"
    command = command_in(holder, ["tcpdump", *options.split()])
    with (
        file.open("wb") as output,
        subprocess.Popen(command, stdout=output, stderr=subprocess.PIPE, text=True) as tcpdump,
    ):
        assert tcpdump.stderr is not None
        try:
            if not any("listening" in line for line in tcpdump.stderr):
                raise RuntimeError(f"tcpdump cannot capture mirror-{direction}")
            yield
        finally:
            tcpdump.terminate()
        statistics = tcpdump.stderr.read()
    if "\n0 packets dropped by kernel" not in statistics:
        raise RuntimeError(f"tcpdump missed packets; use an idle machine: {statistics}")


def _train(condition: Condition, hosts: dict[str, int], directory: Path) -> None:
    """Run a server and a device to the end. The results are in the directory's `out`."""
    model = condition.model
    (directory / "experiment.toml").write_text(f"""
        rounds = {model.rounds}
        devices = {{ count = 1, deadline_s = {_TIMEOUT_S} }}
        problem = {{ kind = "linear-regression", dimension = {model.parameters} }}
        compressor = {{ kind = "random-sparsification", keep = {model.keep} }}
        step = {{ learning_rate = 1e-10 }}
    """)
    address = _address(condition, "server")
    target = f"[{address}]:{_PORT}" if condition.ipv6 else f"{address}:{_PORT}"
    shared = "--log-level error " + ("--keys keys" if condition.tls else "--insecure")
    serve = f"comlad-server --experiment experiment.toml --listen {target} --out out --count-link"

    with ExitStack() as stack:

        def start(host: str, line: str) -> subprocess.Popen[bytes]:
            program, *arguments = line.split()
            command = command_in(hosts[host], [str(_PROGRAMS / program), *arguments])
            process = subprocess.Popen(command, cwd=directory, stdout=subprocess.DEVNULL)
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        if condition.tls:
            _finish(start("server", "comlad keys keys --devices 1"))
        server = start("server", f"{serve} {shared}")
        # An early device would test the TLS handshake on a connection that the server cannot count.
        _wait_until(lambda: _is_listening(hosts["server"]))
        device = start(
            "device", f"comlad-device --server {target} --device 0 --cache none {shared}"
        )

        if condition.fault:
            log = directory / "out/rounds.jsonl"
            _wait_until(lambda: _count_lines(log) >= model.rounds // 3)
        if condition.fault == "reset":
            rule = "FORWARD -p tcp -j REJECT --reject-with tcp-reset"
            _run(hosts["router"], f"iptables -A {rule}")
            time.sleep(_OUTAGE_S)
            _run(hosts["router"], f"iptables -D {rule}")
        if condition.fault == "crash":
            server.kill()
            server.wait()
            server = start("server", f"{serve} {shared} --resume")

        _finish(server)
        _finish(device)


def _address(condition: Condition, host: str, number: int = 2) -> str:
    """An address in a host's subnet. The router has the number 1."""
    subnet = _SUBNETS[host]
    return f"fd00:{subnet}::{number}" if condition.ipv6 else f"10.9.{subnet}.{number}"


def _run(holder: int, line: str) -> None:
    subprocess.run(command_in(holder, line.split()), check=True, stdout=subprocess.DEVNULL)


def _finish(process: subprocess.Popen[bytes]) -> None:
    if status := process.wait(_TIMEOUT_S):
        raise subprocess.CalledProcessError(status, process.args)


def _is_listening(holder: int) -> bool:
    """Return True if the server's port is open. The test sends no packet."""
    command = command_in(holder, ["ss", "-Hltn", f"sport = :{_PORT}"])
    return bool(subprocess.check_output(command))


def _count_lines(file: Path) -> int:
    return file.read_bytes().count(b"\n") if file.exists() else 0


def _wait_until(is_done: Callable[[], bool]) -> None:
    deadline = time.monotonic() + _TIMEOUT_S
    while not is_done():
        if time.monotonic() > deadline:
            raise TimeoutError(f"the run has made no progress within {_TIMEOUT_S} s")
        time.sleep(0.02)


if __name__ == "__main__":
    main()
