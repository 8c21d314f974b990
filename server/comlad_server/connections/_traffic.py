"""Count the bytes of a run's connections, including those of failed streams and rounds.

- A connection is counted from its Join message until it closes, even if its stream ends earlier.
- Its bytes are charged to the setup (the traffic outside of rounds) until the device process has
  sent Ready, and then to the open round.
- A message to a device is counted once the kernel has sent it, not when gRPC accepts it.
- The bytes of rounds that never get a record are reported as "unfinished".

The server cannot see packets that were lost on their way to it. Devices therefore report how many
bytes they retransmitted. The server caps a device's claim at the bytes received from that device.
"""

import asyncio
import time
from collections import Counter, deque
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple
from urllib.parse import unquote

from comlad.system.grpc_settings import RETRANSMISSIONS_S
from comlad.system.tcp import CongestionControl, ConnectionIndex, TcpCounter
from comlad.system.tcp_backoff import keep_backoff_limited
from comlad.v1 import training_pb2 as pb
from comlad.wire import ByteCount, Direction, MessageCounter, MessagePart
from comlad_server.connections._stream import Stream
from comlad_server.connections.interfaces import LinkCounter
from comlad_server.events import Observer
from comlad_server.records import Totals
from comlad_server.records.notices import RunNotices

# The interval at which connections without a stream are counted.
_SWEEP_INTERVAL_S = 1.0
# At the end of a run, the server waits at most this long for bytes that are still in flight.
_MAX_SETTLE_S = 2.5
# The polling interval during that wait.
_POLL_S = 0.05


class _UnsentMessage(NamedTuple):
    """The arguments of `ByteCount.add_message`, kept until the kernel has sent the message."""

    end: int  # the earliest position in the outgoing TCP stream at which the message can end
    direction: Direction
    streams: Sequence[tuple[int, ...]]
    size: int
    payload: int
    parts: Sequence[MessagePart]


class _Meter:
    """Tracks how much of one connection's traffic has been counted so far."""

    def __init__(self, tcp: TcpCounter, stream: Stream) -> None:
        self.tcp = tcp
        self.stream = stream
        self.is_ready = False
        self.lost_bytes = 0  # the bytes that the device reports as retransmitted
        self.previous: _Meter | None = None  # the meter of the same devices' previous connection
        self._received = 0  # the kernel's totals at the last call of `flush`
        self._sent = 0
        self._unsent: deque[_UnsentMessage] = deque()

    def add_message(
        self,
        direction: Direction,
        streams: Sequence[tuple[int, ...]],
        size: int,
        payload: int = 0,
        parts: Sequence[MessagePart] = (),
    ) -> None:
        """Hold a message that is about to be passed to gRPC until the kernel has sent it.

        The arguments are those of `ByteCount.add_message`.
        """
        info = self.tcp.read()
        start = info.sent_once + info.unsent
        if self._unsent:
            start = max(start, self._unsent[-1].end)
        message = _UnsentMessage(
            end=start + size,
            direction=direction,
            streams=streams,
            size=size,
            payload=payload,
            parts=parts,
        )
        self._unsent.append(message)

    def update_lost_bytes(self, total: int) -> int:
        """Record the total of lost bytes that the device reports, and return its increase."""
        previous_total = self.lost_bytes
        self.lost_bytes = max(previous_total, total)
        return self.lost_bytes - previous_total

    def flush(self, byte_count: ByteCount) -> tuple[int, int]:
        """Add the sent messages to `byte_count`; return the (up, down) TCP bytes that are new."""
        info = self.tcp.read()
        while self._unsent and self._unsent[0].end <= info.sent_once:
            message = self._unsent.popleft()
            byte_count.add_message(
                message.direction, message.streams, message.size, message.payload, message.parts
            )

        up = info.received - self._received
        down = info.sent - self._sent
        self._received = info.received
        self._sent = info.sent
        return up, down


class TrafficCounter:
    """Charges the traffic of all connections to the open round, or to `setup`."""

    def __init__(self, setup: ByteCount, observe: Observer, notices: RunNotices) -> None:
        self.links: LinkCounter | None = None  # set by --count-link
        self.congestion = CongestionControl()
        self.current = setup  # the byte count of the open round, if there is one
        self._unrecorded: dict[int, ByteCount] = {}  # by round
        self._setup = setup
        self._observe = observe
        self._notices = notices
        self._sockets = ConnectionIndex()
        self._meters: dict[str, _Meter] = {}  # by peer
        # The peers whose connections have outlived their streams.
        self._peers_without_stream: set[str] = set()
        # The retransmitted bytes that a device may still claim, by the first device of its stream.
        self._claimable_bytes: Counter[int] = Counter()
        self._latest_meters: dict[int, _Meter] = {}  # by the first device of the stream
        self._sweep: asyncio.TimerHandle | None = None
        self._is_closed = False

    def begin_round(self, round: int, byte_count: ByteCount) -> None:
        """Charge traffic to this round from now on."""
        self.current = byte_count
        self._unrecorded[round] = byte_count

    def end_round(self) -> None:
        """Charge traffic to the setup until the next round opens."""
        self.current = self._setup

    def forget_round(self, round: int) -> None:
        """Forget a round whose record now contains its bytes."""
        del self._unrecorded[round]

    @contextmanager
    def counting(self, stream: Stream) -> Iterator[None]:
        """Tune a stream's connection, and count its bytes while the block runs."""
        peer = stream.peer
        meter = self._find_meter(stream)
        if meter is not None:
            self._peers_without_stream.discard(peer)
            meter.stream = stream
            meter.is_ready = False
            stream.tcp = meter.tcp
            stream.message_counter = meter

        _, _, address = unquote(peer).partition(":")  # a peer looks like ipv4:HOST:PORT
        if warning := self.congestion.apply(stream.tcp, address):
            self._notices.report_once([warning])

        limiter = None
        if stream.tcp is not None and stream.tcp.is_remote:
            limiter = asyncio.create_task(keep_backoff_limited(stream.tcp))

        try:
            yield
        finally:
            if limiter is not None:
                limiter.cancel()
            if meter is not None and not self._is_closed:
                self._peers_without_stream.add(peer)
                self._count_ended(peer)

    def mark_ready(self, stream: Stream, ready: Collection[Stream]) -> None:
        """Charge the earlier traffic of a stream that has just become ready to the setup.

        `ready` contains all streams that are ready.
        """
        self.count([stream], ready, self._setup)
        if meter := self._meter_of(stream):
            meter.is_ready = True

    def count(
        self, streams: Collection[Stream], ready: Collection[Stream], byte_count: ByteCount
    ) -> None:
        """Add the new traffic of `streams` to `byte_count`.

        `ready` contains all streams that are ready. With --count-link, a network interface is
        counted only if no ready stream outside `streams` uses it.
        """
        for stream in streams:
            if meter := self._meter_of(stream):
                self._flush_meter(meter, byte_count)
            elif stream in ready and not self._is_closed:
                byte_count.add_tcp(stream.devices, None)
        if self.links is not None:
            others = set(ready).difference(streams)
            for devices, traffic in self.links.count(streams, others):
                byte_count.add_link(devices, traffic)

    def count_call_message(
        self, stream: Stream, device: int, direction: Direction, size: int, payload: int = 0
    ) -> None:
        """Count a device's message that is part of a separate call, such as a download.

        Call this before the message is sent. `size` is the size of the whole message in bytes, and
        `payload` is the size of the data in it.
        """
        counter: MessageCounter = self.current
        if stream.message_counter and direction is Direction.DOWN:
            counter = stream.message_counter
        part = MessagePart(slot=stream.devices.index(device), payload_bytes=payload, bytes=size)
        counter.add_message(direction, [stream.devices], size, 0, [part])

    def count_retransmissions(self, peer: str, report: pb.ReportRetransmissionsRequest) -> None:
        """Count the bytes that a device reports as lost, on this and its previous connection."""
        meter = self._meters.get(peer)
        if meter is None:
            return

        lost = meter.update_lost_bytes(report.bytes)
        previous = meter.previous
        if previous is not None:
            received = previous.tcp.read().received
            # If the device reports more acknowledged bytes than arrived, its report is about a
            # different connection. TCP counts the SYN as one acknowledged byte.
            is_same_connection = report.previous_acknowledged <= received + 1
            if is_same_connection:
                lost += previous.update_lost_bytes(report.previous_sent - received)
        self._flush_meter(meter, lost=lost)

    async def settle(self, ended_at: float, *, is_interrupted: bool) -> None:
        """Wait for remote devices to receive queued data and to report their retransmissions.

        Args:
            ended_at: The monotonic time at which the run ended. The time limit counts from it.
            is_interrupted: Whether the server has aborted the devices' streams.
        """
        remote = [meter.tcp for meter in self._meters.values() if meter.tcp.is_remote]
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

    def close(self, ready: Collection[Stream], unfinished: Totals) -> None:
        """Count all remaining traffic, and add the rounds without a record to `unfinished`."""
        self.count(ready, ready, self.current)
        for meter in self._meters.values():
            self._flush_meter(meter)
            meter.tcp.close()
        with_interface = [meter.stream for meter in self._meters.values() if meter.stream.interface]
        self.count(with_interface, ready=(), byte_count=self._setup)

        for byte_count in self._unrecorded.values():
            table = byte_count.to_json()
            unfinished.add_bytes(table)
            self._observe({"event": "unfinished", "traffic": table})

        self._meters = {}
        self._peers_without_stream = set()
        self._is_closed = True

    def _find_meter(self, stream: Stream) -> _Meter | None:
        """Reuse or create the meter of a new stream's connection; None if it cannot be counted."""
        peer = stream.peer
        if peer in self._peers_without_stream:
            self._count_ended(peer)  # the stream may use the same connection, or only its address
        if peer in self._peers_without_stream:  # the connection is still open
            return self._meters[peer]

        # The bytes of several streams on one connection cannot be told apart.
        if peer in self._meters or self._is_closed:
            return None
        tcp = self._sockets.find(peer)
        if not tcp:
            return None

        meter = _Meter(tcp, stream)
        self._meters[peer] = meter
        if previous := self._latest_meters.get(stream.devices[0]):
            meter.previous = previous
            previous.previous = None  # so that reconnections do not build up a chain of meters
        self._latest_meters[stream.devices[0]] = meter
        return meter

    def _meter_of(self, stream: Stream) -> _Meter | None:
        meter = self._meters.get(stream.peer)
        return meter if meter is not None and meter.stream is stream else None

    def _flush_meter(
        self, meter: _Meter, byte_count: ByteCount | None = None, lost: int = 0
    ) -> None:
        """Move a meter's new bytes to a byte count, with `lost` bytes claimed as retransmitted."""
        if byte_count is None:
            byte_count = self.current if meter.is_ready else self._setup
        # A peer that is not ready is charged to its first device only. It could otherwise create an
        # entry for every combination of device ids.
        devices = meter.stream.devices if meter.is_ready else meter.stream.devices[:1]
        up, down = meter.flush(byte_count)
        byte_count.add_tcp(devices, (up, down))

        first_device = devices[0]
        self._claimable_bytes[first_device] += up
        retransmitted = min(lost, self._claimable_bytes[first_device])
        if retransmitted:
            self._claimable_bytes[first_device] -= retransmitted
            byte_count.add_retransmitted(devices, retransmitted)
        if self.links is not None:
            self.links.update(meter.tcp, retransmitted)

    def _count_ended(self, peer: str) -> None:
        """Count a connection without a stream, and release it once it has closed."""
        meter = self._meters[peer]
        self._flush_meter(meter)
        if not meter.tcp.read().is_open:
            self._peers_without_stream.remove(peer)
            self._meters.pop(peer).tcp.close()
        elif self._sweep is None:
            self._sweep = asyncio.get_running_loop().call_later(
                _SWEEP_INTERVAL_S, self._count_all_ended
            )

    def _count_all_ended(self) -> None:
        self._sweep = None
        for peer in list(self._peers_without_stream):
            self._count_ended(peer)
