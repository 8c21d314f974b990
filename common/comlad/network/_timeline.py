"""A discrete-event simulation of device processes that download a model, compute and upload.

A message crosses the process's own link and the server's link at the same time, and arrives one
propagation delay after the slower of the two has carried it. Concurrent messages get equal shares
of the server's link. Packet loss, queueing, TCP slow start and the server's own computation are not
simulated, so the times are a lower bound for real links.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from heapq import heapify, heappop, heappush
from typing import Any, NamedTuple

from comlad.network._link import Channel, Link, packet_bytes
from comlad.network._table import Computer, Network
from comlad.rng import RandomStream, run_generator

# A process is identified by the ids of its devices, which share a link.
Process = tuple[int, ...]

_FRAMING_BYTES = 14  # gRPC's message prefix and the header of an HTTP/2 frame
_DOWN, _UP, _ARRIVED = range(3)


@dataclass(frozen=True, slots=True)
class Fleet:
    """The links and the computation speeds of a run's N devices."""

    network: Network
    computers: Sequence[Computer]
    seed: int
    gradients: int  # in a local step, each of one data subset
    steps: int  # the local steps in a round

    def step_seconds(self, round: int) -> list[float]:
        """Each device's time for a local step in a round."""
        draws = run_generator(self.seed, RandomStream.JITTER, round).uniform(
            -1, 1, len(self.computers)
        )
        pairs = zip(self.computers, draws.tolist(), strict=True)
        return [self.gradients * each.seconds * (1 + each.jitter * draw) for each, draw in pairs]


class Delivery(NamedTuple):
    """A model that was sent to a process, until the server has the reply."""

    sent_at: float
    compute_s: float
    reply_bytes: int


class Timeline:
    """The exchanges that are in progress. The caller passes all times in ascending order."""

    def __init__(self, fleet: Fleet) -> None:
        server = fleet.network.server_link()
        self.links = [  # by device, including the outages of the server's link
            Link(*(replace(x, outages=x.outages + server.up.outages) for x in (own.up, own.down)))
            for own in fleet.network.links(len(fleet.computers))
        ]
        self.exchanges: dict[Process, Delivery] = {}
        self._shared = _SharedChannel(server.down), _SharedChannel(server.up)
        self._events: list[tuple[float, Process, int]] = []  # a heap of the stages that begin

    def start(self, process: Process, exchange: Delivery, model_bytes: int) -> None:
        """Send a message with the model to an idle process."""
        self.exchanges[process] = exchange
        self._transfer(process, _DOWN, exchange.sent_at, model_bytes)

    def cancel(self, process: Process, now: float) -> None:
        """Abandon the exchange of a process, if it has one."""
        if self.exchanges.pop(process, None) is not None:
            self._events = [event for event in self._events if event[1] != process]
            heapify(self._events)
            for shared in self._shared:
                shared.remove(process, now)

    def next_replies(self, until: float) -> tuple[float, list[Process]]:
        """Run until the next replies arrive, and return their time and processes.

        If none arrives by `until`, the result is that time without processes.
        """
        arrived: list[Process] = []
        while True:
            ends = [shared.next_end for shared in self._shared]
            now = min(*ends, self._events[0][0] if self._events else math.inf)
            if now > until or now == math.inf:
                return until, arrived
            if now in ends:
                process, own_end = self._shared[way := ends.index(now)].pop(now)
                self._carried(process, way, max(now, own_end))
                continue
            _, process, stage = heappop(self._events)
            if stage == _UP:
                self._transfer(process, _UP, now, self.exchanges[process].reply_bytes)
            else:
                del self.exchanges[process]
                arrived.append(process)
                until = now

    def state(self) -> dict[str, Any]:
        """A copy of the exchanges as JSON values."""
        shared = [[each.time, each.served, [*each.flows]] for each in self._shared]
        return {"exchanges": [*self.exchanges.items()], "events": [*self._events], "shared": shared}

    def restore(self, state: Mapping[str, Any]) -> None:
        self.exchanges = {tuple(ids): Delivery(*each) for ids, each in state["exchanges"]}
        self._events = [(time, tuple(ids), stage) for time, ids, stage in state["events"]]
        for shared, (time, served, flows) in zip(self._shared, state["shared"], strict=True):
            shared.flows = [(end, tuple(ids), own_end) for end, ids, own_end in flows]
            shared.resume(time, served)

    def _channel(self, process: Process, way: int) -> Channel:
        link = self.links[process[0]]
        return link.up if way == _UP else link.down

    def _transfer(self, process: Process, way: int, now: float, message_bytes: int) -> None:
        size = packet_bytes(message_bytes + _FRAMING_BYTES)
        own_end = self._channel(process, way).departure(now, size)
        shared = self._shared[way]
        if shared.channel.capacity.bytes_per_s == math.inf:
            self._carried(process, way, own_end)
        else:
            shared.add(process, now, size, own_end)

    def _carried(self, process: Process, way: int, now: float) -> None:
        now += self._channel(process, way).delay_s
        if way == _DOWN:
            now += self.exchanges[process].compute_s
        heappush(self._events, (now, process, _UP if way == _DOWN else _ARRIVED))


class _SharedChannel:
    """One direction of the server's link, which all transfers share equally (processor sharing)."""

    def __init__(self, channel: Channel) -> None:
        self.channel = channel
        # A heap with the value of `served` at which each transfer ends, its process, and the time
        # at which the process's own link has carried it.
        self.flows: list[tuple[float, Process, float]] = []
        self.resume(0.0, 0.0)

    def resume(self, time: float, served: float) -> None:
        """Continue at `time`, by which a transfer that began at 0 would have `served` bytes."""
        self.time = time
        self.served = served
        self.next_end = math.inf
        if self.flows:
            size = max(self.flows[0][0] - served, 0) * len(self.flows)
            self.next_end = self.channel.departure(time, size)

    def add(self, process: Process, now: float, size: int, own_end: float) -> None:
        served = self._served_at(now)
        heappush(self.flows, (served + size, process, own_end))
        self.resume(now, served)

    def pop(self, now: float) -> tuple[Process, float]:
        served, process, own_end = heappop(self.flows)
        self.resume(now, served)
        return process, own_end

    def remove(self, process: Process, now: float) -> None:
        served = self._served_at(now)
        self.flows = sorted(flow for flow in self.flows if flow[1] != process)
        self.resume(now, served)

    def _served_at(self, now: float) -> float:
        if not self.flows:
            return self.served
        return self.served + self.channel.carried(self.time, now) / len(self.flows)
