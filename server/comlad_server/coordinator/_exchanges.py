"""The device processes: which are connected, and which owe a reply.

A process is identified by the tuple of its device ids. An *exchange* begins when the server sends
the process a `Round` message, and ends with the reply. Until then the process *owes* a reply, and
receives no further `Round` message. A slow process therefore skips the rounds that close in the
meantime, instead of downloading models that it cannot use. An exchange survives a lost connection,
so that the process can reconnect and continue.

A device is *silent* once it has shown no sign of life for 60 s. An attacker can fake signs of life,
so silence only detects failures. The limit on attackers is in `_account.py`.

A wait is reviewed after most inputs, so a review should rarely visit all devices. Most visit only
the devices that `take_changed` returns, and those whose timer is due. The main exceptions are the
start of an optional wait, and rounds with sample weights.
"""

import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from comlad_server.coordinator.inputs import Process

# Long enough for the gaps in cellular links.
SILENCE_S = 60.0
# The longest silence of a device that the run cannot do without.
LONGEST_SILENCE_S = 600.0


@dataclass(eq=False, slots=True)
class Exchange:
    """One round of one device process. Only the coordinator may change it."""

    process: Process
    devices: tuple[int, ...]  # the ids of the process's devices that participate in the round
    round: int
    sent_at: float
    is_owed: bool = True  # false once the process has replied, or can no longer continue
    is_expired: bool = False  # a later round has opened, so the reply no longer counts
    is_catching_up: bool = False  # the process became ready during a round, and has lagged since
    replied_at: float = math.inf  # infinite until the process replies

    @property
    def seconds(self) -> float:
        """The time from sending the `Round` message to the reply; infinite without a reply."""
        return self.replied_at - self.sent_at


class Exchanges:
    """The connected processes, and the exchanges that are unfinished or belong to the open round.

    Attributes:
        connected: The process of each device that is ready for rounds, by device id.
        owed: The exchanges without a reply, by process.
    """

    def __init__(self) -> None:
        self.connected: dict[int, Process] = {}
        self.owed: dict[Process, Exchange] = {}
        self._latest: dict[int, Exchange] = {}  # by device id
        self._active_at: dict[int, float] = {}  # by device id
        self._changed: set[int] = set()

    def mark_changed(self, devices: Iterable[int]) -> None:
        """Make the next review of the current wait visit these devices."""
        self._changed.update(devices)

    def take_changed(self) -> set[int]:
        """Return the devices that have changed since the last call. Only one wait may call this."""
        changed = self._changed
        self._changed = set()
        return changed

    def connect(self, process: Process) -> None:
        """Connect a process. A round's wait marks it as changed when it begins or admits it."""
        for device in process:
            self.connected[device] = process

    def disconnect(self, devices: Collection[int]) -> None:
        for device in devices:
            self.connected.pop(device, None)
        self.mark_changed(devices)

    def begin(self, exchange: Exchange) -> None:
        self.owed[exchange.process] = exchange
        for device in exchange.process:
            self._latest[device] = exchange
            self._active_at[device] = exchange.sent_at
        self.mark_changed(exchange.process)

    def end(self, exchange: Exchange) -> None:
        """Mark an exchange as answered or abandoned."""
        exchange.is_owed = False
        del self.owed[exchange.process]
        self.mark_changed(exchange.process)

    def note_activity(self, devices: Collection[int], now: float) -> None:
        self._active_at.update(dict.fromkeys(devices, now))
        self.mark_changed(devices)

    def active_at(self, device: int) -> float:
        """Return the time of a device's last sign of life, or of the last round sent to it."""
        return self._active_at.get(device, -math.inf)

    def forget_finished(self) -> None:
        """Drop the finished exchanges. The coordinator calls this when a round opens."""
        self._latest = {}
        for exchange in self.owed.values():
            for device in exchange.process:
                self._latest[device] = exchange

    def latest(self, device: int) -> Exchange:
        return self._latest[device]

    def owes_reply(self, device: int) -> bool:
        """Return True if a device's process owes a reply, even if it is disconnected."""
        return device in self._latest and self._latest[device].is_owed

    def latest_for(self, devices: Iterable[int]) -> list[Exchange]:
        """Return the latest exchanges of these devices, without duplicates."""
        exchanges = (self._latest[device] for device in devices if device in self._latest)
        return list(dict.fromkeys(exchanges))

    def processes_of(self, devices: Collection[int]) -> list[Process]:
        """Return the connected processes of these devices, without duplicates."""
        processes = (self.connected[device] for device in devices if device in self.connected)
        # Keyed by the first device, because hashing a process takes time in proportion to its size.
        by_first_device = {process[0]: process for process in processes}
        return list(by_first_device.values())

    def state(self) -> list[dict[str, Any]]:
        """A copy of the unfinished exchanges as JSON values."""
        return [
            {
                "process": exchange.process,
                "devices": exchange.devices,
                "round": exchange.round,
                "sent_at": exchange.sent_at,
                "is_expired": exchange.is_expired,
                "active_at": self.active_at(exchange.process[0]),
            }
            for exchange in self.owed.values()
        ]

    def restore(self, state: Iterable[Mapping[str, Any]]) -> None:
        """Rebuild saved exchanges. The clock must continue from the time of the save."""
        for saved in state:
            exchange = Exchange(
                process=tuple(saved["process"]),
                devices=tuple(saved["devices"]),
                round=saved["round"],
                sent_at=saved["sent_at"],
                is_expired=saved["is_expired"],
            )
            self.begin(exchange)
            self.note_activity(exchange.process, saved["active_at"])
