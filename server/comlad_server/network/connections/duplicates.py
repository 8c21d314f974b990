"""Detect two processes that run the same device, and decide which of them keeps it.

A process repeats its secret `Join.process_key` on every stream, and a restarted process has a new
key. Addresses prove nothing, because NAT changes them, and a tunnel gives all processes the same.

- The same key again is a reconnect.
- A new key is a restart, or a move to a new host. The old connection may be dead.
- A key that returns after a different key is a duplicate: both processes were running at once.

The process that first joined later keeps the device. Otherwise, two processes that reconnect
automatically would evict each other forever. A restarted process is always the later one.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from comlad.config.arguments import describe_devices
from comlad.errors import MessageError, Status
from comlad_server.network.connections.streams import Stream

# The number of process keys that are kept for each device. A forgotten process counts as new.
_MAX_KEYS = 8


class Duplicate(NamedTuple):
    """Two processes that run the same devices at the same time."""

    devices: tuple[int, ...]
    returning_address: str  # HOST:PORT of the process that is joining again
    other_address: str  # HOST:PORT of the process that has joined in the meantime

    def refusal(self) -> MessageError:
        """The error for a returning process that may not take the devices back."""
        reason = (
            f"two processes run {describe_devices(self.devices)}: this one at "
            f"{self.returning_address}, and one that joined later at {self.other_address}; stop "
            "one of them, or give each its own device IDs and key"
        )
        return MessageError(reason, Status.ABORTED, key="device_ids", code="conflict")


@dataclass
class _DeviceProcesses:
    """The processes that have joined as one device."""

    keys: list[bytes] = field(default_factory=list)  # in the order of their first join
    latest_key: bytes = b""  # of the latest stream
    latest_address: str = ""


class ProcessHistory:
    """Remembers which processes have joined as each device, since the server started."""

    def __init__(self) -> None:
        self._by_device: dict[int, _DeviceProcesses] = {}

    def add(self, stream: Stream) -> None:
        """Record a stream that has joined."""
        key = stream.process_key
        for device in stream.devices:
            processes = self._by_device.setdefault(device, _DeviceProcesses())
            if key not in processes.keys:
                processes.keys.append(key)
                del processes.keys[:-_MAX_KEYS]
            processes.latest_key = key
            processes.latest_address = stream.address

    def find_duplicate(self, stream: Stream) -> Duplicate | None:
        """Return the duplicate that a joining stream reveals, if any.

        If it has several rivals, the result is about the rival for its first contested device.
        """
        contested = {}
        for device in stream.devices:
            processes = self._known_to(device, stream)
            if processes is not None and processes.latest_key != stream.process_key:
                contested[device] = processes
        if not contested:
            return None

        rival = next(iter(contested.values()))
        devices = [
            device for device in contested if contested[device].latest_key == rival.latest_key
        ]
        return Duplicate(tuple(devices), stream.address, rival.latest_address)

    def is_superseded(self, stream: Stream, connected: Iterable[Stream]) -> bool:
        """Return True if a newer process is connected as one of a joining stream's devices."""
        taken = {device for other in connected for device in other.devices}
        for device in taken.intersection(stream.devices):
            processes = self._known_to(device, stream)
            if processes is None:
                continue
            keys = processes.keys
            if keys.index(stream.process_key) < keys.index(processes.latest_key):
                return True
        return False

    def _known_to(self, device: int, stream: Stream) -> _DeviceProcesses | None:
        """The processes of a device, if they include that of the stream."""
        processes = self._by_device.get(device)
        if not stream.process_key or processes is None:  # processes without a key look alike
            return None
        return processes if stream.process_key in processes.keys else None
