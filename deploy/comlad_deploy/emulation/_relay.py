"""The relay process, which applies the link model to every packet.

It runs in a namespace with the interfaces server0, device0, server1, and so on, and takes commands
from its stdin until that closes. A packet's schedule starts from the kernel's timestamp, so delays
of this process do not accumulate, and all of them are visible as late deliveries.
"""

import heapq
import itertools
import os
import select
import socket
import struct
import time
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from multiprocessing.connection import Connection
from pathlib import Path
from random import Random

from comlad.network import Channel, Link
from comlad_deploy.emulation._measurements import Counters, ExchangeTimer, Measurements

# Constants from the Linux headers that the socket module lacks.
_ETH_P_IP = 0x0800
_SO_RCVBUFFORCE = 33
_SO_TIMESTAMPNS = 35
_SOL_PACKET = 263
_PACKET_STATISTICS = 6
_PACKET_VNET_HDR = 15
_TIMESPEC = struct.Struct("@ll")
_IP_OFFSET = 10 + 14  # after the virtio and Ethernet headers
_BUFFER_BYTES = 2**24
_READ_BATCH = 256  # packets from one socket, so that a busy link cannot starve the others
# To save CPU time, packets are handled in batches: every 1% of the RTT, within these limits.
_MIN_TICK_S = 0.0002
_MAX_TICK_S = 0.001
# A packet is late if it misses its time by more than both of these.
_TOLERANCE_S = 0.002
_TOLERANCE_OF_RTT = 0.05


class _Queue:
    def __init__(self, channel: Channel, seed: str) -> None:
        self._channel = channel
        self._random = Random(seed).random
        self._current = replace(channel, outages=())
        self._epoch = time.monotonic()
        self._waiting: deque[tuple[float, int]] = deque()  # departure and size
        self._bytes = 0

    def start_clock(self, now: float) -> None:
        self._current = self._channel
        self._epoch = now

    def arrival(self, now: float, size: int) -> float | None:
        """The time at which a packet reaches the other end; None if it is dropped."""
        channel = self._current
        waiting = self._waiting
        while waiting and waiting[0][0] <= now:
            self._bytes -= waiting.popleft()[1]
        is_down = channel.outages and channel.is_down(now - self._epoch)
        if is_down or self._bytes + size > channel.queue_bytes:
            return None
        start = waiting[-1][0] if waiting else now
        departure = self._epoch + channel.departure(start - self._epoch, size)
        waiting.append((departure, size))
        self._bytes += size
        return None if self._random() < channel.loss else departure + channel.delay_s


@dataclass(slots=True)
class _Path:
    """One direction between the server and a device process."""

    source: socket.socket
    target: socket.socket
    queues: Sequence[_Queue]
    is_up: bool
    timer: ExchangeTimer
    tolerance_s: float
    is_cut: bool = False
    counters: Counters = field(default_factory=Counters)


class Relay:
    def __init__(self, links: Sequence[Link], server: Link, seed: int) -> None:
        self._poller = select.epoll()  # first, because select() needs a descriptor below 1024
        # The queues of the server's link are shared. An unlimited one is skipped.
        ingress, egress = ([_Queue(x, "")] * (x != Channel()) for x in (server.up, server.down))
        self._links: list[tuple[_Path, _Path]] = []
        for index, link in enumerate(links):
            near = _open(f"server{index}")
            far = _open(f"device{index}")
            rtt_s = link.up.delay_s + link.down.delay_s
            shared = ExchangeTimer(link), max(_TOLERANCE_S, _TOLERANCE_OF_RTT * rtt_s)
            up = _Path(far, near, [_Queue(link.up, f"{seed} {index} up"), *ingress], True, *shared)
            down_queues = [*egress, _Queue(link.down, f"{seed} {index} down")]
            self._links.append((up, _Path(near, far, down_queues, False, *shared)))
        self._paths = {path.source.fileno(): path for paths in self._links for path in paths}
        # The time of a packet's next step, a tiebreaker, and the arguments of `_advance`.
        self._events: list[tuple[float, int, _Path, int, float, bytes]] = []
        shortest_s = min(link.up.delay_s + link.down.delay_s for link in links)
        self._tick_s = min(max(shortest_s / 100, _MIN_TICK_S), _MAX_TICK_S)
        self._order = itertools.count()
        self._late_s = self._late_until = 0.0
        self._overruns = 0

    def run(self, control: Connection) -> None:
        """Relay packets and answer commands; raises EOFError when `control` closes."""
        events = self._events
        poller = self._poller
        for descriptor in (*self._paths, control.fileno()):
            poller.register(descriptor, select.EPOLLIN)
        while True:
            timeout = max(events[0][0] - time.monotonic(), 0) if events else 60
            select.select([poller], [], [], min(timeout, 60))  # epoll rounds up to milliseconds
            now = time.monotonic()
            for descriptor, _ in poller.poll(0):
                if descriptor in self._paths:
                    self._read(self._paths[descriptor])
                else:
                    name, *arguments = control.recv()
                    control.send(getattr(self, name)(*arguments))
            while events and events[0][0] <= now:
                due, _, path, step, sent, frame = heapq.heappop(events)
                self._advance(due, path, step, sent, frame)
            time.sleep(max(now + self._tick_s - time.monotonic(), 0))

    def start_clock(self) -> None:
        now = time.monotonic()
        self._late_s = 0.0
        for path in self._paths.values():
            path.timer.reset(now)
            for queue in path.queues:
                queue.start_clock(now)

    def set_cut(self, index: int, is_cut: bool) -> None:
        for path in self._links[index]:
            path.is_cut = is_cut

    def measure(self) -> Measurements:
        for path in self._paths.values():  # reading the statistics resets them
            statistics = path.source.getsockopt(_SOL_PACKET, _PACKET_STATISTICS, 8)
            self._overruns += struct.unpack("II", statistics)[1]
        return Measurements(
            up=[up.counters for up, _ in self._links],
            down=[down.counters for _, down in self._links],
            seconds=[up.timer.means() for up, _ in self._links],
            late_s=self._late_s,
            overruns=self._overruns,
        )

    def _read(self, path: _Path) -> None:
        offset = time.monotonic() - time.time()  # timestamps use the wall clock
        with suppress(OSError):  # no packet is left, or the interface is gone
            for _ in range(_READ_BATCH):
                frame, ((_, _, stamp),), _, _ = path.source.recvmsg(2048, 64)
                seconds, nanoseconds = _TIMESPEC.unpack(stamp)
                sent = seconds + offset + nanoseconds * 1e-9
                heapq.heappush(self._events, (sent, next(self._order), path, 0, sent, frame))

    def _advance(self, due: float, path: _Path, step: int, sent: float, frame: bytes) -> None:
        """Put a packet into the queue number `step` of its path, or deliver it after the last."""
        size = len(frame) - _IP_OFFSET
        counters = path.counters
        if step == 0:
            counters.sent_packets += 1
            counters.sent_bytes += size
            path.timer.sent(path.is_up, sent, frame[_IP_OFFSET : _IP_OFFSET + 40])
        if path.is_cut:
            counters.dropped_packets += 1
        elif step < len(path.queues):
            if (at := path.queues[step].arrival(due, size)) is None:
                counters.dropped_packets += 1
            else:
                heapq.heappush(self._events, (at, next(self._order), path, step + 1, sent, frame))
        else:
            now = time.monotonic()
            try:
                path.target.send(frame)
            except OSError:
                self._overruns += 1
                return
            counters.delivered_packets += 1
            counters.delivered_bytes += size
            path.timer.delivered(path.is_up, sent, due, now, size)
            if now > (late_from := due + path.tolerance_s):
                self._late_s += now - max(late_from, self._late_until)
                self._late_until = now


def _open(interface: str) -> socket.socket:
    port = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, 0)
    # A veth leaves checksums unfinished. The virtio header passes that fact on to the receiver.
    port.setsockopt(_SOL_PACKET, _PACKET_VNET_HDR, 1)
    port.setsockopt(socket.SOL_SOCKET, _SO_TIMESTAMPNS, 1)
    port.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _BUFFER_BYTES)  # up to net.core.rmem_max
    with suppress(PermissionError):
        port.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _BUFFER_BYTES)
    port.bind((interface, _ETH_P_IP))
    return port


def main() -> None:
    with suppress(OSError):  # only root may raise its priority
        os.nice(-10)
        Path("/proc/self/autogroup").write_text("-10")  # this process has its own session
    import resource  # not at the top, because Windows imports this module too

    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    with Connection(0) as control, suppress(EOFError, ConnectionError):
        relay = Relay(*control.recv())
        control.send(None)
        relay.run(control)


if __name__ == "__main__":
    main()
