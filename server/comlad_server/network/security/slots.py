"""Keep connection slots free, so that idle connections cannot lock devices out (Linux only).

gRPC refuses new connections at its limit, and does not report a connection before its first call.
The server therefore polls its own sockets, and closes connections before the limit is reached.

The latest connection of each device and the connections of watchers are never closed. All other
connections are *pending*, whether they are silent, have finished a handshake or have an open call.
If too many are pending, they are closed in this order:

1. Connections that have had enough time to join.
2. The oldest connections of the source with the most connections.

A device with its own address therefore outlasts any number of connections from one attacker. If
they share an address, the device must join before the attacker has replaced all pending
connections.
"""

import asyncio
import math
import time
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from functools import lru_cache
from ipaddress import ip_network

from comlad.errors import Notice
from comlad.system.tcp import AcceptedConnection, AcceptedConnections, Address
from comlad_server.records.events.base import Observer
from comlad_server.records.events.training import WarningIssued

# The number of pending connections that may stay open once all devices have joined.
_MAX_PENDING = 1024
# The number of slots that are kept free for the connections that arrive between two polls.
_FREE_SLOTS = 512
SPARE_CONNECTIONS = _MAX_PENDING + _FREE_SLOTS

# Enough time for the handshakes and Join on a slow link.
_JOIN_S = 10.0
# gRPC buffers the messages of pending connections, so only a few may send more than a Join needs.
_MAX_SENDERS = 128
_SENDER_BYTES = 2**15

# A warning is logged if the connections outnumber the devices by more than this.
_USUAL_SPARE = 64
_WARNING_INTERVAL_S = 60.0

# The minimum pause between two polls, in seconds and as a multiple of a poll's CPU time. The "busy"
# values apply if a connection had to be closed recently.
_CALM_PAUSE_S = 0.1
_CALM_PAUSE_RATIO = 50
_BUSY_PAUSE_S = 0.01
_BUSY_PAUSE_RATIO = 3


class ConnectionSlots:
    """Closes pending connections when slots become scarce, and logs their source.

    Args:
        connections: The connections to the server's port.
        limit: The number of connections at which gRPC refuses new ones.
        devices: The number of devices in the run.
        protected: Returns the peers whose connections must stay open.
        observe: Called with the warnings.
    """

    def __init__(
        self,
        connections: AcceptedConnections,
        limit: int,
        devices: int,
        protected: Callable[[], Collection[Address | None]],
        observe: Observer,
    ) -> None:
        self._connections = connections
        self._limit = limit
        self._device_count = devices
        self._protected = protected
        self._observe = observe
        self._closed_count = 0
        self._closed_at = -math.inf
        self._warned_at = -math.inf

    async def monitor(self) -> None:
        """Poll until cancelled, and more often while connections must be closed."""
        while True:
            now = time.monotonic()
            cpu_before_s = time.thread_time()
            self.poll(now)
            cost_s = time.thread_time() - cpu_before_s

            if now - self._closed_at < _JOIN_S:
                pause_s = max(_BUSY_PAUSE_S, _BUSY_PAUSE_RATIO * cost_s)
            else:
                pause_s = max(_CALM_PAUSE_S, _CALM_PAUSE_RATIO * cost_s)
            await asyncio.sleep(pause_s)

    def poll(self, now: float) -> None:
        """Close the pending connections that exceed the limits."""
        connections = self._connections.scan(now)
        protected = self._protected()
        pending = [connection for connection in connections if connection.peer not in protected]

        protected_count = len(connections) - len(pending)
        excess = self._excess(pending, slots=self._limit - protected_count, now=now)
        for connection in excess:
            self._connections.close(connection)
        if excess:
            self._closed_count += len(excess)
            self._closed_at = now

        is_crowded = len(connections) > self._device_count + _USUAL_SPARE
        is_due = now - self._warned_at >= _WARNING_INTERVAL_S
        if pending and is_due and (excess or is_crowded):
            self._warned_at = now
            self._warn(pending)

    def _excess(
        self, pending: Sequence[AcceptedConnection], slots: int, now: float
    ) -> list[AcceptedConnection]:
        """The connections to close. `slots` is the number not used by devices or watchers."""
        free_slots = min(_FREE_SLOTS, slots // 3)  # fewer if ulimit -n is low
        allowed = slots - free_slots
        ranked = _by_priority(pending, now)
        kept = ranked[:allowed]
        excess = ranked[allowed:]

        if len(kept) > _MAX_SENDERS:
            received = self._connections.received_bytes
            senders = [connection for connection in kept if received(connection) > _SENDER_BYTES]
            excess += senders[_MAX_SENDERS:]
        return excess

    def _warn(self, pending: Sequence[AcceptedConnection]) -> None:
        """Name the source with the most pending connections.

        Warns:
            many-pending-connections: Many connections have not joined the run, and the server
                closes some to keep slots free for devices.
                Fix: If this continues, block their source in a firewall or proxy.
        """
        sources = Counter(_source(connection.peer[0]) for connection in pending)
        ((source, count),) = sources.most_common(1)
        notice = Notice(
            "many-pending-connections",
            f"{len(pending)} connections have not joined the run, {count} of them from {source}; "
            f"{self._closed_count} have been closed so far to keep slots free for devices. "
            "If this continues, block the source in a firewall or in the proxy",
        )
        self._observe(WarningIssued(notice))


def _by_priority(pending: Sequence[AcceptedConnection], now: float) -> list[AcceptedConnection]:
    """Sort connections so that those to keep come first. `pending` must be oldest first."""
    newest_first = pending[::-1]
    counts: Counter[str] = Counter()
    sort_keys = {}
    for connection in newest_first:
        source = _source(connection.peer[0])
        counts[source] += 1
        is_overdue = now - connection.first_seen > _JOIN_S
        sort_keys[connection] = (is_overdue, counts[source])
    return sorted(newest_first, key=sort_keys.__getitem__)


@lru_cache(maxsize=2 * SPARE_CONNECTIONS)
def _source(host: str) -> str:
    """An IPv4 address, or the /64 network of an IPv6 address, since one host can use all of it."""
    if ":" not in host or host == "::1":
        return host
    return str(ip_network(f"{host}/64", strict=False))
