"""Create the namespaces and links of an emulated network, and control its relay process.

All packets between the server and the devices pass through the *relay* (relay.py), which delays,
drops or forwards them as the [network] table prescribes.
"""

import pickle
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from ipaddress import IPv4Address
from multiprocessing.connection import Connection, Pipe
from typing import Any

from comlad.config.checks import require
from comlad.errors import ComladError
from comlad.links.table import Network
from comlad_deploy.emulation.measurements import Measurements
from comlad_deploy.namespaces import check_requirements, command_in, create_namespace, run_ip

_FIRST_ADDRESS = IPv4Address("10.77.0.0")
# Each link is a /30 subnet, in which the server is host 1 and the device process is host 2.
_ADDRESSES_PER_LINK = 4
_MAX_LINKS = 2**14


@dataclass(frozen=True, slots=True)
class Emulator:
    """A running emulated network, in which each device process has one link to the server.

    The methods select a link by `index`, the position of its process in the list passed to
    `emulate`.

    Attributes:
        server_pid: The PID of the holder process that keeps the server's namespace alive.
        device_pids: The PID of the holder process of each device namespace.
    """

    server_pid: int
    device_pids: tuple[int, ...]
    _relay: Connection

    def server_host(self, index: int) -> str:
        """The server's IP address on the link of a device process."""
        return str(_subnet(index) + 1)

    def start_clock(self) -> None:
        """Make the current time the origin of the configured outages and bandwidth traces.

        The time measurements are reset, but the packet counters are not.
        """
        self._call("start_clock")

    def measure(self) -> Measurements:
        """Return the counters and timings so far. Raises ComladError if the relay has failed."""
        measurements: Measurements = self._call("measure")
        return measurements

    def check(self) -> None:
        """Raise ComladError if the relay has failed."""
        # The relay never sends unasked, so the pipe is readable only if the relay has exited.
        if self._relay.poll():
            self.measure()  # any request to the exited relay raises the error

    def _call(self, *request: Any) -> Any:
        """Send a request to the relay process, and return its response.

        The first request holds the arguments of the `Relay` constructor. Each later request holds
        the name of a method, followed by its arguments.
        """
        try:
            # A failed `send` leaves a buffer in its traceback, whose cleanup prints an error.
            self._relay.send_bytes(pickle.dumps(request))
            return self._relay.recv()
        except (EOFError, OSError) as error:
            raise ComladError("the process that emulates [network] has exited") from error


@contextmanager
def emulate(
    network: Network,
    processes: Sequence[Sequence[int]],
    seed: int = 0,
) -> Iterator[Emulator]:
    """Create a link for each device process. Leaving the block stops all processes on the links.

    Args:
        network: The experiment's checked [network] table.
        processes: The device IDs of each process, as `Network.split` has divided them.
        seed: The seed of the packet loss and of the devices' positions in their traces.

    Yields:
        The running network.

    Raises:
        ConfigError: There are too many processes, a trace cannot be read, or this machine cannot
            emulate links.
    """
    requirement = f"must be from 1 to {_MAX_LINKS}"
    link_count = len(processes)
    require(
        1 <= link_count <= _MAX_LINKS, "the number of device processes", link_count, requirement
    )

    device_count = max(max(process) for process in processes) + 1
    links = network.links(device_count, seed)
    check_requirements()

    with ExitStack() as stack:
        # Each namespace is identified by the PID of the holder process that keeps it alive.
        relay_holder = stack.enter_context(create_namespace())
        server_holder = stack.enter_context(create_namespace(relay_holder))
        device_holders = [stack.enter_context(create_namespace(relay_holder)) for _ in processes]
        _connect(relay_holder, server_holder, device_holders, network.congestion)

        # The pipe is duplex: the relay reads requests from its stdin, and also responds on it.
        control, relay_control = Pipe()
        with relay_control:
            command = command_in(relay_holder, [sys.executable, "-P", "-m", f"{__package__}.relay"])
            relay = subprocess.Popen(command, stdin=relay_control.fileno(), start_new_session=True)
            stack.enter_context(relay)
        # Enter `control` last, so that it closes first. That stops the relay before Popen waits.
        stack.enter_context(control)

        emulator = Emulator(server_holder, tuple(device_holders), control)
        # The devices of a process are in one group, so the first device's link stands for them all.
        process_links = [links[process[0]] for process in processes]
        relay_arguments = (process_links, network.server_link(), seed)
        emulator._call(*relay_arguments)
        yield emulator


def _subnet(index: int) -> IPv4Address:
    return _FIRST_ADDRESS + _ADDRESSES_PER_LINK * index


def _connect(
    relay_holder: int,
    server_holder: int,
    device_holders: Sequence[int],
    congestion: str | None,
) -> None:
    """Connect the namespaces of the server and of each device to the relay's namespace.

    Args:
        relay_holder: The holder PID of the relay's namespace.
        server_holder: The holder PID of the server's namespace.
        device_holders: The holder PID of each device namespace.
        congestion: The TCP congestion control algorithm, or None for the system's default.
    """
    veth_commands = []
    interface_commands = {holder: ["link set lo up"] for holder in (server_holder, *device_holders)}

    def add_veth(
        holder: int, *, name: str, relay_port: str, subnet: IPv4Address, host: int
    ) -> None:
        veth_commands.append(f"link add {relay_port} up type veth peer name {name} netns {holder}")
        interface_commands[holder] += [
            f"address add {subnet + host}/30 dev {name}",
            # Outages would disrupt ARP. If all interfaces share one MAC address, ARP is not needed.
            f"link set {name} address 02:00:00:00:00:01 arp off",
            # By default, a veth carries and counts packets of up to 64 kB.
            f"link set {name} mtu 1500 gso_max_segs 1 up",
        ]
        # Set the congestion control on the route, because the sysctl does not accept every
        # algorithm in every namespace.
        if congestion:
            route = f"route replace {subnet}/30 dev {name} congctl {congestion}"
            interface_commands[holder].append(route)

    # An interface in the server's namespace is named after the device that it leads to. A port of
    # the relay is named after the namespace at the other end of its veth pair.
    for index, device_holder in enumerate(device_holders):
        subnet = _subnet(index)
        add_veth(
            server_holder, name=f"device{index}", relay_port=f"server{index}", subnet=subnet, host=1
        )
        add_veth(device_holder, name="eth0", relay_port=f"device{index}", subnet=subnet, host=2)

    run_ip(relay_holder, veth_commands)
    for holder, lines in interface_commands.items():
        run_ip(holder, lines)
