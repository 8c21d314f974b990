"""The relay process, which applies the link model to every packet.

It runs in a namespace with the interfaces server0, device0, server1, and so on, and takes commands
from its stdin until that closes. A packet's delivery time is computed from the time at which the
kernel received it. If this process lags, the lag therefore does not accumulate, and it is always
measured as a late delivery.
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

from comlad.links.link import Channel, Link
from comlad_deploy.emulation.measurements import Counters, ExchangeTimer, Measurements

# Constants from the Linux headers that the socket module lacks.
_ETH_P_IP = 0x0800
_SO_RCVBUFFORCE = 33
_SO_TIMESTAMPNS = 35
_SOL_PACKET = 263
_PACKET_STATISTICS = 6
_PACKET_VNET_HDR = 15
_TIMESPEC = struct.Struct("@ll")
_IP_OFFSET = 10 + 14  # after the virtio and Ethernet headers
_IP_AND_TCP_HEADER_BYTES = 40
_MAX_FRAME_BYTES = 2048
_ANCILLARY_BYTES = 64  # enough for the timestamp
_MAX_WAIT_S = 60
_SOCKET_BUFFER_BYTES = 2**24
# At most this many packets are read from a socket at once, so that a busy link cannot starve the
# others.
_MAX_PACKETS_PER_READ = 256
# To save CPU time, packets are handled in batches. The interval between two batches is 1% of the
# shortest round-trip time (RTT), clipped to these limits.
_MIN_TICK_S = 0.0002
_MAX_TICK_S = 0.001
# A packet is late if its delivery lags by more than both this many seconds and this fraction of the
# RTT.
_TOLERANCE_S = 0.002
_TOLERANCE_OF_RTT = 0.05


class _Queue:
    """A drop-tail queue in front of a channel, followed by random loss and the channel's delay."""

    def __init__(self, channel: Channel, seed: str) -> None:
        self._channel = channel
        self._random = Random(seed).random
        self._active_channel = replace(channel, outages=())  # outages begin with `start_clock`
        self._epoch = time.monotonic()
        # The departure time and the size in bytes of each queued packet, oldest first.
        self._waiting: deque[tuple[float, int]] = deque()
        self._queued_bytes = 0

    def start_clock(self, now: float) -> None:
        self._active_channel = self._channel
        self._epoch = now

    def arrival(self, now: float, size: int) -> float | None:
        """Enqueue a packet of `size` bytes. Return its arrival time, or None if it is dropped."""
        channel = self._active_channel
        waiting = self._waiting
        while waiting and waiting[0][0] <= now:
            _, departed_size = waiting.popleft()
            self._queued_bytes -= departed_size

        is_down = channel.outages and channel.is_down(now - self._epoch)
        if is_down or self._queued_bytes + size > channel.queue_bytes:
            return None

        start = waiting[-1][0] if waiting else now
        departure = self._epoch + channel.departure(start - self._epoch, size)
        waiting.append((departure, size))
        self._queued_bytes += size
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
    counters: Counters = field(default_factory=Counters)


class Relay:
    """Forwards packets between the two interfaces of each link, delaying or dropping them."""

    def __init__(self, links: Sequence[Link], server: Link, seed: int) -> None:
        # Create the poller before the sockets, because select() needs a descriptor below 1024.
        self._poller = select.epoll()
        # All devices share the queues of the server's own link. A direction without any limit needs
        # no queue.
        ingress = [] if server.up == Channel() else [_Queue(server.up, seed="")]
        egress = [] if server.down == Channel() else [_Queue(server.down, seed="")]

        self._links: list[tuple[_Path, _Path]] = []  # the uplink and the downlink
        # Maps the file descriptor of a source socket to its path.
        self._paths: dict[int, _Path] = {}
        for index, link in enumerate(links):
            server_port = _open_packet_socket(f"server{index}")
            device_port = _open_packet_socket(f"device{index}")
            timer = ExchangeTimer(link)
            rtt_s = link.up.delay_s + link.down.delay_s
            tolerance_s = max(_TOLERANCE_S, _TOLERANCE_OF_RTT * rtt_s)
            up = _Path(
                source=device_port,
                target=server_port,
                queues=[_Queue(link.up, seed=f"{seed} {index} up"), *ingress],
                is_up=True,
                timer=timer,
                tolerance_s=tolerance_s,
            )
            down = _Path(
                source=server_port,
                target=device_port,
                queues=[*egress, _Queue(link.down, seed=f"{seed} {index} down")],
                is_up=False,
                timer=timer,
                tolerance_s=tolerance_s,
            )
            self._links.append((up, down))
            self._paths[device_port.fileno()] = up
            self._paths[server_port.fileno()] = down

        # A heap of scheduled packets. Each entry holds the time of the packet's next step, a
        # tiebreaker, and the remaining arguments of `_advance`. Plain tuples are used for speed,
        # because every packet creates several entries.
        self._events: list[tuple[float, int, _Path, int, float, bytes]] = []
        shortest_s = min(link.up.delay_s + link.down.delay_s for link in links)
        self._tick_s = min(max(shortest_s / 100, _MIN_TICK_S), _MAX_TICK_S)
        self._order = itertools.count()
        self._late_s = 0.0
        self._late_until = 0.0
        self._overruns = 0

    def run(self, control: Connection) -> None:
        """Relay packets and answer commands; raises EOFError when `control` closes."""
        events = self._events
        poller = self._poller
        for descriptor in (*self._paths, control.fileno()):
            poller.register(descriptor, select.EPOLLIN)

        while True:
            timeout = max(events[0][0] - time.monotonic(), 0) if events else _MAX_WAIT_S
            # The timeout of epoll itself would be rounded up to milliseconds.
            select.select([poller], [], [], min(timeout, _MAX_WAIT_S))
            now = time.monotonic()

            for descriptor, _ in poller.poll(0):
                if descriptor in self._paths:
                    self._read(self._paths[descriptor])
                else:
                    method_name, *arguments = control.recv()
                    method = getattr(self, method_name)
                    control.send(method(*arguments))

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

    def measure(self) -> Measurements:
        """Return the counters and timings of all links."""
        for path in self._paths.values():  # reading the statistics resets them
            statistics = path.source.getsockopt(_SOL_PACKET, _PACKET_STATISTICS, 8)
            _, dropped = struct.unpack("II", statistics)
            self._overruns += dropped
        return Measurements(
            up=[up.counters for up, _ in self._links],
            down=[down.counters for _, down in self._links],
            seconds=[up.timer.means() for up, _ in self._links],
            late_s=self._late_s,
            overruns=self._overruns,
        )

    def _read(self, path: _Path) -> None:
        """Read the packets that wait on a path's source socket, and schedule their first step."""
        offset = time.monotonic() - time.time()  # timestamps use the wall clock
        with suppress(OSError):  # no packet is left, or the interface is gone
            for _ in range(_MAX_PACKETS_PER_READ):
                frame, ancillary, _, _ = path.source.recvmsg(_MAX_FRAME_BYTES, _ANCILLARY_BYTES)
                _, _, stamp = ancillary[0]
                seconds, nanoseconds = _TIMESPEC.unpack(stamp)
                sent = seconds + offset + nanoseconds * 1e-9
                heapq.heappush(self._events, (sent, next(self._order), path, 0, sent, frame))

    def _advance(self, due: float, path: _Path, step: int, sent: float, frame: bytes) -> None:
        """Move a packet one step along its path: into the next queue, or to the receiver.

        Args:
            due: The time for which this step was scheduled.
            step: The number of queues that the packet has already passed.
            sent: The time at which the packet entered the link.
            frame: The packet, including its virtio and Ethernet headers.
        """
        size = len(frame) - _IP_OFFSET
        counters = path.counters
        if step == 0:
            counters.sent_packets += 1
            counters.sent_bytes += size
            headers = frame[_IP_OFFSET : _IP_OFFSET + _IP_AND_TCP_HEADER_BYTES]
            path.timer.sent(path.is_up, sent, headers)

        if step < len(path.queues):
            arrival = path.queues[step].arrival(due, size)
            if arrival is None:
                counters.dropped_packets += 1
            else:
                event = (arrival, next(self._order), path, step + 1, sent, frame)
                heapq.heappush(self._events, event)
        else:
            now = time.monotonic()
            try:
                path.target.send(frame)
            except OSError:
                self._overruns += 1
                return
            counters.delivered_packets += 1
            counters.delivered_bytes += size
            path.timer.delivered(path.is_up, sent=sent, due=due, now=now, size=size)
            late_from = due + path.tolerance_s
            if now > late_from:
                # Overlapping delays of several packets are counted only once.
                self._late_s += now - max(late_from, self._late_until)
                self._late_until = now


def _open_packet_socket(interface: str) -> socket.socket:
    port = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, 0)
    # A veth leaves checksums unfinished. The virtio header passes that fact on to the receiver.
    port.setsockopt(_SOL_PACKET, _PACKET_VNET_HDR, 1)
    port.setsockopt(socket.SOL_SOCKET, _SO_TIMESTAMPNS, 1)
    with suppress(OSError):  # packets that overflow a smaller buffer are counted as overruns
        # The first option is capped at net.core.rmem_max, and the second one requires root.
        port.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _SOCKET_BUFFER_BYTES)
        port.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _SOCKET_BUFFER_BYTES)
    port.bind((interface, _ETH_P_IP))
    return port


def main() -> None:
    with suppress(OSError):  # only root may raise its priority
        os.nice(-10)
        Path("/proc/self/autogroup").write_text("-10")  # this process has its own session
    # Windows has no `resource` module but imports this file, so the import must be local.
    import resource

    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(OSError, ValueError):  # the present limit is enough for a few hundred links
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))

    with Connection(0) as control, suppress(EOFError, ConnectionError):
        links, server_link, seed = control.recv()
        relay = Relay(links, server_link, seed)
        control.send(None)
        relay.run(control)


if __name__ == "__main__":
    main()
