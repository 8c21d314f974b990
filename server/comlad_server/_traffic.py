"""Count the bytes of a run's connections, including those that faults would hide.

- A connection is counted from its Join until it closes, even if its stream ends earlier.
- Its bytes belong to the setup until its stream is ready, and then to the open round.
- A message to a device is counted once the kernel has sent it, not when gRPC accepts it.
- Rounds that are never recorded are counted as unfinished.
"""

import asyncio
import socket
import sys
import time
from collections import Counter, deque
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import Any
from urllib.parse import unquote

from comlad.errors import ConfigError
from comlad.process.grpc_settings import RETRANSMISSIONS_S
from comlad.process.tcp import CongestionControl, ConnectionIndex, TcpCounter, normalize_address
from comlad.runs import ByteCount, Direction, MessagePart, Totals, Traffic
from comlad.v1 import training_pb2 as pb
from comlad_server._events import Observer
from comlad_server._stream import Stream

# The interval at which connections without a stream are counted.
_SWEEP_S = 1.0
# At the end of a run: the longest wait for bytes that are under way, and the polling interval.
_SETTLE_S = 2.5
_POLL_S = 0.05
_NO_TRAFFIC = Traffic(0, 0, 0, 0)


class _Meter:
    """The bytes of one connection that have not been counted yet."""

    def __init__(self, tcp: TcpCounter, stream: Stream) -> None:
        self.tcp = tcp
        self.stream = stream
        self.is_ready = False
        self.claimed = 0  # the bytes that the device claims to have lost
        self.previous: _Meter | None = None  # of the devices' connection before this one
        self._received = self._sent = 0
        # Messages, each with the least position in the outgoing TCP stream at which it can end.
        self._unsent: deque[tuple[int, tuple[Any, ...]]] = deque()

    def add_message(self, direction: Direction, streams: Any, size: int, *rest: Any) -> None:
        """As `ByteCount.add_message`, for a message that is about to be passed to gRPC."""
        info = self.tcp.read()
        start = max(info.sent_once + info.unsent, self._unsent[-1][0] if self._unsent else 0)
        self._unsent.append((start + size, (direction, streams, size, *rest)))

    def claim(self, total: int) -> int:
        """Record a claimed total of lost bytes, and return its increase."""
        before = self.claimed
        self.claimed = max(self.claimed, total)
        return self.claimed - before

    def take(self, byte_count: ByteCount) -> tuple[int, int]:
        """Count the messages that have left, and return the new (up, down) TCP bytes."""
        info = self.tcp.read()
        received = self._received
        sent = self._sent
        while self._unsent and self._unsent[0][0] <= info.sent_once:
            byte_count.add_message(*self._unsent.popleft()[1])
        self._received = info.received
        self._sent = info.sent
        return info.received - received, info.sent - sent


class TrafficCounter:
    """Charges the traffic of all connections to the open round, or to `setup`."""

    def __init__(self, setup: ByteCount, observe: Observer) -> None:
        self.links: LinkCounter | None = None  # set by --count-link
        self.congestion = CongestionControl()
        self.current = setup  # the byte count of the open round, if there is one
        self._unrecorded: dict[int, ByteCount] = {}  # by round
        self._setup = setup
        self._observe = observe
        self._sockets = ConnectionIndex()
        self._meters: dict[str, _Meter] = {}  # by peer
        self._ended: set[str] = set()  # the peers whose connections have outlived their streams
        self._credit = Counter[int]()  # the retransmitted bytes that each device may still claim
        self._latest: dict[int, _Meter] = {}  # by the first device of the stream
        self._sweep: asyncio.TimerHandle | None = None
        self._is_closed = False

    def opened(self, round: int, byte_count: ByteCount) -> None:
        self.current = self._unrecorded[round] = byte_count

    def closed(self) -> None:
        self.current = self._setup

    def recorded(self, round: int) -> None:
        del self._unrecorded[round]

    @contextmanager
    def counting(self, stream: Stream) -> Iterator[None]:
        """Tune and count the connection of a stream that lasts as long as the block."""
        if (peer := stream.peer) in self._ended:
            self._count_ended(peer)  # the stream may use the same connection, or only its address
        # The bytes of several streams on one connection cannot be told apart.
        meter = self._meters[peer] if peer in self._ended else None
        if peer not in self._meters and not self._is_closed and (tcp := self._sockets.find(peer)):
            meter = self._meters[peer] = _Meter(tcp, stream)
            if previous := self._latest.get(stream.devices[0]):
                meter.previous = previous
                previous.previous = None
            self._latest[stream.devices[0]] = meter
        if meter is not None:
            self._ended.discard(peer)
            meter.stream = stream
            meter.is_ready = False
            stream.tcp = meter.tcp
            stream.meter = meter
        if warning := self.congestion.apply(stream.tcp, unquote(peer).partition(":")[2]):
            self._observe({"event": "warning", "reason": warning})
        try:
            yield
        finally:
            if meter is not None and not self._is_closed:
                self._ended.add(peer)
                self._count_ended(peer)

    def ready(self, stream: Stream, ready: Collection[Stream]) -> None:
        """Charge the traffic of a stream that has become ready to the setup."""
        self.count([stream], ready, self._setup)
        if meter := self._meter_of(stream):
            meter.is_ready = True

    def count(
        self, streams: Collection[Stream], ready: Collection[Stream], byte_count: ByteCount
    ) -> None:
        """Add the new traffic of these streams, and of interfaces that no other stream uses."""
        for stream in streams:
            if meter := self._meter_of(stream):
                self._take(meter, byte_count)
            elif stream in ready and not self._is_closed:
                byte_count.add_tcp(stream.devices, None)
        if self.links is not None:
            for devices, traffic in self.links.count(streams, set(ready).difference(streams)):
                byte_count.add_link(devices, traffic)

    def charge(
        self, stream: Stream, device: int, direction: Direction, size: int, payload: int = 0
    ) -> None:
        """Count a message of a different call than the stream's; call this before sending it."""
        counter = stream.meter if stream.meter and direction is Direction.DOWN else self.current
        part = MessagePart(stream.devices.index(device), payload, size)
        counter.add_message(direction, [stream.devices], size, 0, [part])

    def retransmitted(self, peer: str, report: pb.ReportRetransmissionsRequest) -> None:
        """Add the bytes that a device claims to have lost, up to as many as have arrived."""
        if (meter := self._meters.get(peer)) is None:
            return
        lost = meter.claim(report.bytes)
        if (previous := meter.previous) is not None:
            received = previous.tcp.read().received
            # Otherwise the device means a different connection. The SYN counts as acknowledged.
            if report.previous_acknowledged <= received + 1:
                lost += previous.claim(report.previous_sent - received)
        self._take(meter, lost=lost)

    async def settle(self, ended_at: float, *, is_interrupted: bool) -> None:
        """Wait for remote devices to receive queued data and to report their retransmissions."""
        if remote := [meter.tcp for meter in self._meters.values() if meter.tcp.is_remote]:
            rtt_s = max(tcp.read().rtt_us for tcp in remote) / 1e6
            reported = ended_at + 2 * (RETRANSMISSIONS_S + rtt_s)
            # Interrupted devices must first reconnect, so they get the whole time.
            while (now := time.monotonic()) < ended_at + _SETTLE_S and (
                is_interrupted or now < reported or any(tcp.read().unsent for tcp in remote)
            ):
                await asyncio.sleep(_POLL_S)

    def close(self, ready: Collection[Stream], unfinished: Totals) -> None:
        """Count all remaining traffic, and add the rounds without a record to `unfinished`."""
        self.count(ready, ready, self.current)
        for meter in self._meters.values():
            self._take(meter)
            meter.tcp.close()
        self.count([x.stream for x in self._meters.values() if x.stream.interface], (), self._setup)
        for count in self._unrecorded.values():
            unfinished.add_bytes(table := count.to_json())
            self._observe({"event": "unfinished", "traffic": table})
        self._meters = {}
        self._ended = set()
        self._is_closed = True

    def _meter_of(self, stream: Stream) -> _Meter | None:
        meter = self._meters.get(stream.peer)
        return meter if meter is not None and meter.stream is stream else None

    def _take(self, meter: _Meter, byte_count: ByteCount | None = None, lost: int = 0) -> None:
        byte_count = byte_count or (self.current if meter.is_ready else self._setup)
        # A peer that is not ready could otherwise add an entry for each combination of ids.
        devices = meter.stream.devices if meter.is_ready else meter.stream.devices[:1]
        byte_count.add_tcp(devices, counts := meter.take(byte_count))
        self._credit[devices[0]] += counts[0]
        if lost := min(lost, self._credit[devices[0]]):
            self._credit[devices[0]] -= lost
            byte_count.add_retransmitted(devices, lost)

    def _count_ended(self, peer: str) -> None:
        """Count a connection without a stream, and release it once it has closed."""
        meter = self._meters[peer]
        self._take(meter)
        if not meter.tcp.read().is_open:
            self._ended.remove(peer)
            self._meters.pop(peer).tcp.close()
        elif self._sweep is None:
            self._sweep = asyncio.get_running_loop().call_later(_SWEEP_S, self._count_all_ended)

    def _count_all_ended(self) -> None:
        self._sweep = None
        for peer in list(self._ended):
            self._count_ended(peer)


class LinkCounter:
    """Counts the traffic of the interfaces that carry streams, starting at construction.

    An interface counts all of its traffic; --count-link asserts that nothing else uses it.
    """

    def __init__(self) -> None:
        if sys.platform != "linux":
            raise ConfigError("--count-link requires Linux", key="--count-link", code="unavailable")
        self._before = _read_counters()
        self._devices: dict[str, tuple[int, ...]] = {}  # behind each interface

    def add(self, stream: Stream) -> None:
        """Find a stream's interface; it has none if the peer is local or the address is unknown."""
        if stream.tcp and (name := _find_interface(*stream.tcp.addresses)):
            stream.interface = name
            # Keep devices whose stream has ended: their packets may still be in flight.
            devices = self._devices.setdefault(name, stream.devices)
            if set(stream.devices) - set(devices):
                self._devices[name] = tuple(sorted({*devices, *stream.devices}))

    def count(
        self, streams: Collection[Stream], others: Collection[Stream]
    ) -> Iterator[tuple[tuple[int, ...], Traffic | None]]:
        """Yield the devices behind each interface and its new traffic (None if unknown).

        An interface that also carries one of the `others` is left for a later call, so that its
        count stays comparable with the TCP counts of `streams`.
        """
        yield from ((stream.devices, None) for stream in streams if stream.interface is None)
        names = {stream.interface for stream in streams if stream.interface}
        names -= {stream.interface for stream in others}
        now = _read_counters() if names else {}
        for name in sorted(names):
            before = self._before.get(name, _NO_TRAFFIC)
            after = now.get(name, _NO_TRAFFIC)
            self._before[name] = after
            traffic = Traffic(*(b - a for a, b in zip(before, after, strict=True)))
            # Counters decrease if the interface was removed: its last traffic is unknown.
            yield self._devices[name], None if min(traffic) < 0 else traffic


def _read_counters() -> dict[str, Traffic]:
    import psutil  # only --count-link needs it

    return {
        name: Traffic(io.bytes_recv, io.bytes_sent, io.packets_recv, io.packets_sent)
        for name, io in psutil.net_io_counters(pernic=True, nowrap=False).items()
    }


def _find_interface(address: str, peer: str) -> str | None:
    """The interface with this address; None if it is ambiguous or the peer is local."""
    import psutil

    owners = [
        (normalize_address(entry.address), name.partition(":")[0])  # eth0:label is eth0
        for name, entries in psutil.net_if_addrs().items()
        for entry in entries
        if entry.family in (socket.AF_INET, socket.AF_INET6)
    ]
    names = {name for own, name in owners if own == address}
    return names.pop() if len(names) == 1 and peer not in dict(owners) else None
