"""The options of a client. Only those of its attack can change, and only between runs."""

from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from comlad.algorithms.attacks import Attack
from comlad.rounds.attacker import AttackOptions
from comlad.rounds.roles import Secrets
from comlad_device.connection.downloads import Datasets, FinalModelRequest
from comlad_device.connection.reconnect import Connector
from comlad_device.training.pacing import Slowdown


@dataclass(frozen=True)
class ClientOptions:
    """The choices of a device's operator. No server can change them.

    Attributes:
        server: The server's address, as HOST:PORT.
        devices: The IDs of this process's devices; empty for all IDs in its certificate.
        attack: The devices' attack; None if they are honest.
        secrets: Tells an omniscient attacker about the other devices, and who is Byzantine in each
            round. Without it, all devices of this process always attack.
        attack_options: The settings that all attacks share, such as their schedule.
        attack_claim: The description of the attack for `Join.attack`; empty to state none.
        keys: The directory with the TLS keys; None disables TLS.
        connect_timeout_s: How long the server may be unreachable; None keeps trying forever.
        connector: Creates the `Connector` from `server`, `keys` and `connect_timeout_s`.
        code: The directories with the files that the experiment refers to (--code).
        state: Where the devices' states are saved; see `open_state_files`.
        defers_saving: This process restarts only together with its server; see `KeptStates`.
        datasets: Downloads and caches the dataset.
        local_copy: A copy of the server's data source, which replaces the download (--local-copy).
        slowdown: Emulates slower hardware.
        final: The request for the final model; None if this process does not need the model.
        keeps_running: The process waits for the next run, which may extend the same run.
        reload_attack: Returns these options with the attack that its files now define. It is called
            before each new run. None keeps the attack.
    """

    server: str
    devices: tuple[int, ...] = ()
    attack: Attack | None = None
    secrets: Secrets | None = None
    attack_options: AttackOptions | None = None
    attack_claim: str = ""
    keys: Path | None = None
    connect_timeout_s: float | None = None
    connector: Callable[[str, Path | None, float | None], Connector] = Connector
    code: tuple[Path, ...] = ()
    state: Path | Literal["auto"] | None = None
    defers_saving: bool = False
    datasets: Datasets = field(default_factory=Datasets)
    local_copy: str | None = None
    slowdown: Slowdown = field(default_factory=Slowdown)
    final: FinalModelRequest | None = None
    keeps_running: bool = False
    reload_attack: Callable[[], ClientOptions] | None = None

    @property
    def is_fixed_attacker(self) -> bool:
        """True for an attacker, unless `devices.redraw` lets all devices take turns attacking."""
        is_redrawn = self.secrets is not None and self.secrets.devices.redraw
        return self.attack is not None and not is_redrawn

    def create_connector(self) -> Connector:
        return self.connector(self.server, self.keys, self.connect_timeout_s)
