"""Run any command on the links of an emulated network."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from comlad.links.table import Network
from comlad_deploy.emulation import emulator
from comlad_deploy.namespaces import command_in


class Emulator(emulator.Emulator):
    def on_server(self, command: list[str]) -> list[str]:
        """Wrap a command so that it runs in the server's namespace."""
        # Unless COMLAD_EMULATED is set, the server warns that it ignores [network].
        return command_in(self.server_pid, ["env", "COMLAD_EMULATED=1", *command])

    def on_device(self, index: int, command: list[str]) -> list[str]:
        """Wrap a command so that it runs in the namespace of a device process."""
        return command_in(self.device_pids[index], command)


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
    with emulator.emulate(network, processes, lock_congestion=lock_congestion) as links:
        yield Emulator(links.server_pid, links.device_pids, links._relay)
