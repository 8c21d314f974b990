"""Charge the bytes of a server's connections to their devices, and to a round or to no round.

- A connection is counted from its first byte until it closes, if it makes any call.
- It belongs to the devices that the server has admitted on it, and otherwise to no device. Devices
  share it if they are in one process, or if a proxy puts their streams on one connection.
- While it carries a stream that has sent Ready, its bytes go into the open round's record.
- All other bytes are *unrecorded*. So are those of a round that never gets a record.
- A round is counted once the kernel has sent it, not when gRPC accepts it.
"""

import asyncio
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from comlad.system.grpc_settings import RETRANSMISSIONS_S
from comlad.system.tcp import ConnectionIndex, TcpCounter
from comlad.v1 import training_pb2 as pb
from comlad_server.ledger.accounts import (
    Accounts,
    Direction,
    Layer,
    Purpose,
    add_accounts,
    as_unfinished,
    total_of,
)
from comlad_server.ledger.byte_count import ByteCount, MessageCounter, MessagePart, OutgoingMessage
from comlad_server.network.socket_counters.interfaces import LinkCounter
from comlad_server.network.socket_counters.losses import LossReports
from comlad_server.network.socket_counters.meter import Meter

# The interval at which connections outside of rounds are read, and their bytes are saved.
_SWEEP_INTERVAL_S = 1.0
# At the end of a run, the server waits at most this long for bytes that are still in flight.
_MAX_SETTLE_S = 2.5
# The polling interval during that wait.
_POLL_S = 0.05
# The number of different processes that may begin with the same device id.
_MAX_GROUPS = 4


class CountedStream(Protocol):
    """The gRPC stream of a device process."""

    devices: tuple[int, ...]
    peer: str  # the address of its connection, as gRPC reports it


@dataclass(eq=False, slots=True)
class _Connection:
    meter: Meter
    purpose: Purpose = Purpose.UNREQUESTED  # of its bytes while no stream on it is ready
    streams: set[CountedStream] = field(default_factory=set)
    ready: set[CountedStream] = field(default_factory=set)


class TrafficCounter:
    """Counts the traffic of all connections of one server process.

    Args:
        devices: The number of devices in the run.
        earlier: The unrecorded bytes from before a restart.
        save: Receives the total of the unrecorded bytes, about a second after it has changed.
        links: Counts the link layer; None without --count-link.
    """

    def __init__(
        self,
        devices: int,
        earlier: Accounts | None = None,
        save: Callable[[Accounts], None] = lambda _: None,
        links: LinkCounter | None = None,
    ) -> None:
        self._earlier = earlier or {}
        self._save = save
        self._saved: Accounts | None = None
        self._links = links
        self._outside = ByteCount(devices)  # the bytes outside of rounds
        self._open_round: ByteCount | None = None
        self._rounds_without_record: dict[int, ByteCount] = {}
        self._has_had_round = False

        self._sockets = ConnectionIndex()
        self._connections: dict[str, _Connection] = {}  # by peer
        self._peers_outside: set[str] = set()  # those without a stream that is ready
        self._groups: dict[int, set[tuple[int, ...]]] = defaultdict(set)  # by their first device
        self._unread_peers: set[str] = set()  # those with messages since the last `count`
        self._losses = LossReports()
        # The next join of these devices counts as recovery.
        self._set_up_devices = total_of(self._earlier, devices).receivers("tcp")
        self._sweep: asyncio.TimerHandle | None = None
        self._is_closed = False

    # Rounds.

    def begin_round(self, round: int, byte_count: ByteCount) -> None:
        """Charge traffic to this round from now on."""
        self._open_round = byte_count
        self._has_had_round = True
        self._rounds_without_record[round] = byte_count

    def count(self, streams: Iterable[CountedStream]) -> None:
        """Read the connections of these streams.

        Any other connection is read too if it has carried a message, so that no record has message
        bytes without their TCP bytes.
        """
        peers = self._unread_peers.union(stream.peer for stream in streams)
        self._unread_peers.clear()
        for peer in peers:
            if connection := self._connections.get(peer):
                self._read(connection)

    def end_round(self) -> None:
        """Charge traffic to no round until the next one opens."""
        self._open_round = None

    def forget_round(self, round: int) -> None:
        """Forget a round whose record now contains its bytes."""
        del self._rounds_without_record[round]

    # Streams.

    def add(self, stream: CountedStream) -> TcpCounter | None:
        """Charge a connection to an admitted stream; return its counters, if it has any."""
        connection = self._find(stream.peer)
        if connection is None:
            return None

        meter = connection.meter
        if meter.devices:  # otherwise the stream also gets the connection's handshake
            self._read(connection)
        connection.streams.add(stream)
        connection.purpose = self.join_purpose(stream)
        self._set_owners(connection, self._owners_of(connection.streams))
        self._losses.add(stream.devices[0], meter.tcp)
        return meter.tcp

    def join_purpose(self, stream: CountedStream) -> Purpose:
        """Setup until a stream's devices have been ready once, and then recovery."""
        has_joined_before = self._set_up_devices.issuperset(stream.devices)
        return Purpose.RECOVERY if has_joined_before else Purpose.SETUP

    def mark_ready(self, stream: CountedStream) -> None:
        """Count the join of a stream that has sent Ready. Its later bytes belong to rounds."""
        self._set_up_devices.update(stream.devices)
        if connection := self._connections.get(stream.peer):
            self._read(connection)
            connection.ready.add(stream)
            self._peers_outside.discard(stream.peer)

    def remove(self, stream: CountedStream) -> None:
        """Count a stream that has ended. Its connection is counted until it closes."""
        connection = self._connections.get(stream.peer)
        if connection is None:
            return

        self._read(connection)
        connection.streams.discard(stream)
        if connection.streams:
            self._set_owners(connection, self._owners_of(connection.streams))
        if stream in connection.ready and self._open_round is not None:
            connection.purpose = Purpose.RECOVERY
        connection.ready.discard(stream)
        if not connection.ready:
            self._watch(stream.peer)
            self._release_if_closed(stream.peer)

    # Messages and calls.

    def counter(self, stream: CountedStream) -> MessageCounter:
        """Return the counter for a stream's messages, which charges the open round, if any."""
        byte_count = self._open_round or self._outside
        connection = self._connections.get(stream.peer)
        if connection is None:
            return byte_count
        self._unread_peers.add(stream.peer)
        return _MeteredCount(byte_count, connection.meter)

    def count_when_sent(self, peer: str, message: OutgoingMessage) -> None:
        """Count a message once it has left this host. Call this before passing it to gRPC."""
        if connection := self._connections.get(peer):
            connection.meter.hold(message)
        else:
            message.add_to(self._open_round or self._outside)

    def note(self, peer: str, direction: Direction, purpose: Purpose, size: int) -> None:
        """Give a purpose to `size` bytes that are counted only at the TCP and link layers."""
        if connection := self._connections.get(peer):
            connection.meter.note(direction, purpose, size)

    def add_call(self, peer: str, stream: CountedStream | None = None) -> None:
        """Count the connection of a call. `stream` is the stream whose token the call has."""
        connection = self._find(peer)
        if connection is None or stream is None or connection.streams:
            return

        # A proxy may route a download over a connection that it also uses for other devices.
        if connection.meter.devices:
            self._read(connection)
        connection.purpose = self.join_purpose(stream)
        owners = {*connection.meter.devices, *self._owners_of([stream])}
        self._set_owners(connection, tuple(sorted(owners)))

    def count_retransmissions(self, peer: str, report: pb.ReportRetransmissionsRequest) -> int:
        """Count the bytes that a device reports as lost, and return the number that is accepted."""
        connection = self._connections.get(peer)
        if connection is None or not connection.meter.devices:
            return 0
        meter = connection.meter
        lost = self._losses.accept(meter.devices[0], meter.tcp, report)
        meter.add_lost_bytes(lost)
        if connection.ready and self._has_had_round and self._open_round is None:
            meter.note(Direction.UP, Purpose.ROUNDS, lost)  # the report has outlasted its round
        return lost

    # Results.

    def unrecorded(self) -> Accounts:
        """The bytes that no round record will contain, including those before a restart."""
        return add_accounts(self._earlier, self._outside.accounts())

    def save(self) -> None:
        """Save the unrecorded bytes now, unless they are unchanged."""
        unrecorded = self.unrecorded()
        if unrecorded != self._saved:
            self._saved = unrecorded
            self._save(unrecorded)

    async def settle(self, ended_at: float, *, is_interrupted: bool) -> None:
        """Wait for remote devices to receive queued data and to report their retransmissions.

        Args:
            ended_at: The monotonic time at which the run ended. The time limit counts from it.
            is_interrupted: Whether the server has aborted the devices' streams.
        """
        meters = [connection.meter for connection in self._connections.values()]
        remote = [meter.tcp for meter in meters if meter.devices and meter.tcp.is_remote]
        if not remote:
            return

        rtt_s = max(tcp.read().rtt_us for tcp in remote) / 1e6
        reports_due_at = ended_at + 2 * (RETRANSMISSIONS_S + rtt_s)
        while (now := time.monotonic()) < ended_at + _MAX_SETTLE_S:
            # Interrupted devices must first reconnect, so they get the whole time.
            expects_reports = is_interrupted or now < reports_due_at
            if not expects_reports and not any(tcp.read().unsent for tcp in remote):
                return
            await asyncio.sleep(_POLL_S)

    def close(self) -> None:
        """Count and save all remaining traffic. Nothing is counted afterward."""
        for connection in self._connections.values():
            self._read(connection)
            connection.meter.tcp.close()
        if self._links is not None:
            up, down = self._links.rest()
            self._outside.add_measured(Layer.LINK, (), up, down, Purpose.UNREQUESTED)
        for byte_count in self._rounds_without_record.values():
            self._earlier = add_accounts(self._earlier, as_unfinished(byte_count.accounts()))

        self._connections = {}
        self._is_closed = True
        if self._sweep is not None:
            self._sweep.cancel()
        self.save()

    def _find(self, peer: str) -> _Connection | None:
        """Return the connection to a peer, and begin to count it; None if it has no counters."""
        if self._is_closed:
            return None
        if peer in self._connections:
            self._release_if_closed(peer)  # a new connection may have the same address
        if peer not in self._connections:
            tcp = self._sockets.find(peer)
            if tcp is None:
                return None
            if not tcp.read().is_open:  # it may have been counted and released already
                tcp.close()
                return None
            self._connections[peer] = _Connection(Meter(tcp, self._links))
            self._watch(peer)
        return self._connections[peer]

    def _owners_of(self, streams: Iterable[CountedStream]) -> tuple[int, ...]:
        """The devices that are charged for a connection with these streams."""
        owners: list[int] = []
        for devices in sorted(stream.devices for stream in streams):
            # A peer could otherwise create an entry for every combination of its device ids.
            groups = self._groups[devices[0]]
            if len(groups) < _MAX_GROUPS:
                groups.add(devices)
            owners += devices if devices in groups else devices[:1]
        return tuple(owners)

    def _set_owners(self, connection: _Connection, devices: tuple[int, ...]) -> None:
        connection.meter.devices = devices
        if self._links is not None:
            self._links.add(connection.meter.tcp)

    def _read(self, connection: _Connection) -> None:
        if not connection.ready:
            connection.meter.read_into(self._outside, connection.purpose)
        elif self._open_round is None:
            connection.meter.read_into(self._outside, Purpose.SETUP)
        else:
            connection.meter.read_into(self._open_round, Purpose.ROUNDS)

    def _release_if_closed(self, peer: str) -> None:
        connection = self._connections[peer]
        if connection.streams or connection.meter.tcp.read().is_open:
            return
        self._read(connection)
        connection.meter.tcp.close()
        del self._connections[peer]
        self._peers_outside.discard(peer)

    def _watch(self, peer: str) -> None:
        """Read a connection regularly, because no round does."""
        self._peers_outside.add(peer)
        self._schedule_sweep()

    def _schedule_sweep(self) -> None:
        if self._sweep is None:
            loop = asyncio.get_running_loop()
            self._sweep = loop.call_later(_SWEEP_INTERVAL_S, self._read_outside)

    def _read_outside(self) -> None:
        self._sweep = None
        for peer in list(self._peers_outside):
            connection = self._connections[peer]
            if connection.meter.devices:  # otherwise a device may still join on it
                self._read(connection)
            self._release_if_closed(peer)

        self.save()
        if self._peers_outside:
            self._schedule_sweep()


class _MeteredCount(NamedTuple):
    """Counts the messages of one stream, and tells its meter about their purposes."""

    byte_count: ByteCount
    meter: Meter

    def add_message(
        self,
        direction: Direction,
        streams: Sequence[tuple[int, ...]],
        size: int,
        payload: int = 0,
        parts: Sequence[MessagePart] = (),
        *,
        purpose: Purpose = Purpose.ROUNDS,
    ) -> None:
        self.byte_count.add_message(direction, streams, size, payload, parts, purpose=purpose)
        self.meter.note(direction, purpose, size)

    def move_upload(
        self,
        stream: tuple[int, ...],
        size: int,
        parts: Sequence[MessagePart],
        *,
        old: Purpose,
        new: Purpose,
    ) -> None:
        self.byte_count.move_upload(stream, size, parts, old=old, new=new)
        self.meter.note(Direction.UP, old, -size)
        self.meter.note(Direction.UP, new, size)
