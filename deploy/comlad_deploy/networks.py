"""Rate-limited links between a server and device processes on this machine (Linux, root).

    with shaped_network(process_count(experiment), uplink="10mbit") as network:
        await run_processes(prepared, directory, network=network)

Every process has its own network namespace. A veth pair connects each device process to the server.
Nothing is created in the host's namespace.
"""

import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from ipaddress import IPv4Network

from comlad.config import invalid, require
from comlad_deploy.namespaces import (
    check_requirements,
    command_in,
    create_namespace,
    preserve_packet_order,
    run_batch,
)

_UNITS = {"kbit": 10**3, "mbit": 10**6, "gbit": 10**9}
_FRAME_BYTES = 1514  # an MTU of 1500 plus the Ethernet header
_LINKS = list(IPv4Network("10.77.0.0/16").subnets(new_prefix=30))


@dataclass(frozen=True, slots=True)
class Network:
    """The namespaces of a server and its device processes, identified by their holders' PIDs."""

    server: int
    devices: tuple[int, ...]

    def on_server(self, command: list[str]) -> list[str]:
        return command_in(self.server, command)

    def on_device(self, index: int, command: list[str]) -> list[str]:
        return command_in(self.devices[index], command)

    def server_host(self, index: int) -> str:
        """The server's address on the link of a device process."""
        return str(_LINKS[index][1])

    def cut(self, index: int) -> None:
        """Drop all packets on the link of a device process, without closing connections."""
        run_batch("ip", self.server, [f"link set device{index} down"])

    def restore(self, index: int) -> None:
        run_batch("ip", self.server, [f"link set device{index} up"])


@contextmanager
def shaped_network(
    devices: int, uplink: str | None = None, downlink: str | None = None
) -> Iterator[Network]:
    """Create the namespaces and links for a server and `devices` device processes.

    They last until the block and all processes in them have exited. `uplink` (device to server) and
    `downlink` are the rates of each link, such as "10mbit"; None means unlimited.
    """
    up = bits_per_second("--uplink", uplink)
    down = bits_per_second("--downlink", downlink)
    limit = f"must be from 1 to {len(_LINKS)}"
    require(1 <= devices <= len(_LINKS), "the number of device processes", devices, limit)
    check_requirements()
    with ExitStack() as stack:
        server = stack.enter_context(create_namespace(_queue_limit(down)))
        holders = [stack.enter_context(create_namespace(_queue_limit(up))) for _ in range(devices)]
        network = Network(server, tuple(holders))
        _connect(network, up, down)
        yield network


def bits_per_second(option: str, rate: str | None) -> int | None:
    """Parse a rate such as "500kbit", "2.5mbit" or "1gbit". The units are decimal."""
    if rate is None:
        return None
    if match := re.fullmatch(r"([0-9]{1,9}(?:\.[0-9]{1,9})?)(kbit|mbit|gbit)", rate):
        bits = round(float(match[1]) * _UNITS[match[2]])
        if 10**3 <= bits <= 10**11:
            return bits
    raise invalid(option, rate, "must be a rate from 1kbit to 100gbit, such as 10mbit")


def _connect(network: Network, up: int | None, down: int | None) -> None:
    """Connect each device's namespace to the server's, and limit the rate in both directions."""
    interfaces, queues = ["link set lo up"], []
    names = [f"device{index}" for index in range(len(network.devices))]
    for index, (name, holder) in enumerate(zip(names, network.devices, strict=True)):
        interfaces.append(f"link add {name} type veth peer name eth0 netns {holder}")
        interfaces += _configure(name, f"{_LINKS[index][1]}/30")
        queues += _limit_rate(name, down)
    run_batch("ip", network.server, interfaces)
    run_batch("tc", network.server, queues)
    preserve_packet_order(network.server, names)
    for index, holder in enumerate(network.devices):
        interfaces = ["link set lo up", *_configure("eth0", f"{_LINKS[index][2]}/30")]
        run_batch("ip", holder, interfaces)
        run_batch("tc", holder, _limit_rate("eth0", up))
        preserve_packet_order(holder, ["eth0"])


def _configure(name: str, address: str) -> list[str]:
    # Use realistic packet sizes: by default, a veth carries and counts up to 64 kB at a time.
    return [f"address add {address} dev {name}", f"link set {name} mtu 1500 gso_max_segs 1 up"]


def _limit_rate(name: str, rate: int | None) -> list[str]:
    if rate is None:
        return []
    # The token bucket holds 2 ms of traffic: enough to absorb timer jitter, but too little for a
    # long message to exceed the rate.
    burst = max(int(rate / 8 * 0.002), 2 * _FRAME_BYTES)
    # The queue must never drop a packet, which would then be counted twice. It has room for two
    # connections' `_queue_limit`, plus acknowledgements.
    limit = 2 * _queue_limit(rate) + burst
    return [f"qdisc add dev {name} root tbf rate {rate}bit burst {burst} limit {limit}"]


def _queue_limit(rate: int | None) -> int:
    """The bytes that a connection may queue on its host: 10 ms of traffic, or at least 8 packets.

    The kernel charges up to 2304 bytes per packet. Its default of 4 MiB is 30 s at 1 Mbit/s.
    """
    return max(int((rate or 10**9) / 8 * 0.010), 8 * 2304)
