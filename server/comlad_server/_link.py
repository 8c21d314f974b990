"""Count the bytes on the network interfaces of this host or container.

An interface counts all of its traffic; --count-link asserts that nothing else uses it.
"""

import socket
import sys
from collections.abc import Collection, Iterable, Iterator

from comlad.errors import ConfigError
from comlad.process.tcp import normalize_address
from comlad.runs import Traffic
from comlad_server._stream import Stream

_NO_TRAFFIC = Traffic(0, 0, 0, 0)


class LinkCounter:
    """Counts the traffic of the interfaces that carry streams, starting at construction."""

    def __init__(self) -> None:
        if sys.platform != "linux":
            raise ConfigError("--count-link requires Linux", key="--count-link", code="unavailable")
        self._before = _read_counters()
        self._devices: dict[str, tuple[int, ...]] = {}  # behind each interface

    def add(self, stream: Stream) -> None:
        """Find a stream's interface; it has none if the peer is local or the address is unknown."""
        stream.interface = name = _find_interface(*stream.tcp.addresses) if stream.tcp else None
        if name is None:
            return
        # Keep devices whose stream has ended: their packets may still be in flight.
        devices = self._devices.setdefault(name, stream.devices)
        if set(stream.devices) - set(devices):
            self._devices[name] = tuple(sorted({*devices, *stream.devices}))

    def count(
        self, streams: Iterable[Stream], others: Collection[Stream]
    ) -> Iterator[tuple[tuple[int, ...], Traffic | None]]:
        """Yield the devices behind each interface and its new traffic (None if unknown).

        An interface that also carries one of the `others` is left for a later call, so that its
        count stays comparable with the TCP counts of `streams`.
        """
        names: set[str] = set()
        for stream in streams:
            if stream.interface is None:
                yield stream.devices, None
            else:
                names.add(stream.interface)
        names.difference_update(stream.interface or "" for stream in others)
        if not names:
            return
        now = _read_counters()
        for name in sorted(names):
            before, after = self._before.get(name, _NO_TRAFFIC), now.get(name, _NO_TRAFFIC)
            self._before[name] = after
            traffic = Traffic(*(b - a for a, b in zip(before, after, strict=True)))
            # Counters decrease if the interface was removed: its last traffic is unknown.
            yield self._devices[name], None if min(traffic) < 0 else traffic


def _read_counters() -> dict[str, Traffic]:
    """The traffic of each interface since it was created."""
    import psutil  # only --count-link needs it

    return {
        name: Traffic(io.bytes_recv, io.bytes_sent, io.packets_recv, io.packets_sent)
        for name, io in psutil.net_io_counters(pernic=True, nowrap=False).items()
    }


def _find_interface(address: str, peer: str) -> str | None:
    """The interface with this address; None if it is ambiguous or the peer is local."""
    import psutil

    owners: dict[str, set[str]] = {}
    for name, entries in psutil.net_if_addrs().items():
        for entry in entries:
            if entry.family in (socket.AF_INET, socket.AF_INET6):
                # A labelled address is listed as eth0:label.
                interface = name.partition(":")[0]
                owners.setdefault(normalize_address(entry.address), set()).add(interface)
    names = owners.get(address, set())
    return next(iter(names)) if len(names) == 1 and peer not in owners else None
