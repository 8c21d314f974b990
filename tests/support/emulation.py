"""Run any command on the links of an emulated network."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from comlad.links.table import Network
from comlad_deploy.emulation import emulator
from comlad_deploy.namespaces import command_in, run_ip


class Emulator(emulator.Emulator):
    def on_server(self, command: list[str]) -> list[str]:
        """Wrap a command so that it runs in the server's namespace."""
        # Unless COMLAD_EMULATED is set, the server warns that it ignores [network].
        return command_in(self.server_pid, ["env", "COMLAD_EMULATED=1", *command])

    def on_device(self, index: int, command: list[str]) -> list[str]:
        """Wrap a command so that it runs in the namespace of a device process."""
        return command_in(self.device_pids[index], command)

    def cut(self, index: int) -> None:
        """Drop all packets on a link, without closing connections or reporting an error."""
        # Without ARP, each end sends to its own MAC address, and ignores all other addresses.
        run_ip(self.device_pids[index], ["link set eth0 address 02:00:00:00:00:02"])

    def restore(self, index: int) -> None:
        """Undo `cut`."""
        run_ip(self.device_pids[index], ["link set eth0 address 02:00:00:00:00:01"])

    def lock_congestion(self, algorithm: str) -> None:
        """Prevent sockets from switching to a different TCP congestion control."""
        for index, device_pid in enumerate(self.device_pids):
            route = f"route replace {emulator._subnet(index)}/30 congctl lock {algorithm}"
            run_ip(self.server_pid, [f"{route} dev device{index}"])
            run_ip(device_pid, [f"{route} dev eth0"])


@contextmanager
def emulate(
    table: Mapping[str, Any],
    processes: int | Sequence[Sequence[int]],
    *,
    lock_congestion: bool = False,
) -> Iterator[Emulator]:
    """Emulate a [network] table for these processes, or for this many single-device processes."""
    if isinstance(processes, int):
        processes = [[device] for device in range(processes)]
    network = Network.from_table(table)
    with emulator.emulate(network, processes) as plain:
        links = Emulator(plain.server_pid, plain.device_pids, plain._relay)
        if lock_congestion:
            links.lock_congestion(table["congestion"])
        yield links
