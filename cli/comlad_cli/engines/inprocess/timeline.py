"""A discrete-event simulation of device processes that download a model, compute and upload.

A message crosses the process's own link and the server's link at the same time, and arrives one
propagation delay after the slower of the two has carried it. Concurrent messages get equal shares
of the server's link. Packet loss, queueing and TCP slow start are not simulated, so the times are a
lower bound for real links.
"""

import math
from collections.abc import Mapping
from dataclasses import replace
from heapq import heapify, heappop, heappush
from typing import Any, NamedTuple

from comlad.links.fleet import Fleet
from comlad.links.link import Channel, Link, packet_bytes
from comlad_server.coordinator import Process

_FRAMING_BYTES = 14  # gRPC's message prefix and the header of an HTTP/2 frame
# The stages of an exchange: the model's download, the reply's upload, and the reply's arrival.
# `_DOWN` and `_UP` also index the two directions of the server's link.
_DOWN = 0
_UP = 1
_ARRIVED = 2


class Delivery(NamedTuple):
    """An exchange with one process: it downloads a model, computes, and uploads its reply.

    A process that trains ahead is busy with that until `busy_until`. `compute_s` is the computation
    that it can begin only after both the download and that time.
    """

    sent_at: float
    compute_s: float
    reply_bytes: int
    busy_until: float = 0.0


class Activity(NamedTuple):
    """The progress of an exchange at one moment."""

    remaining_bytes: float  # to download and upload; infinite if a link never carries them
    is_computing: bool = False


class _StageStart(NamedTuple):
    """The time at which a process's exchange enters a stage."""

    time: float
    process: Process
    stage: int


class _Flow(NamedTuple):
    """A transfer on the server's link."""

    served_at_end: float  # the value of `_SharedChannel.served` at which it ends
    process: Process
    device_link_end: float  # the time at which the process's own link has carried it


class Timeline:
    """Simulates the concurrent exchanges between the server and the device processes.

    Times are in seconds. The caller must never pass a time that is earlier than a previous one.
    """

    def __init__(self, fleet: Fleet) -> None:
        server = fleet.network.server_link()
        self.links: list[Link] = []  # by device, including the outages of the server's link
        for link in fleet.network.links(len(fleet.computers), fleet.seed):
            up = replace(link.up, outages=link.up.outages + server.up.outages)
            down = replace(link.down, outages=link.down.outages + server.up.outages)
            self.links.append(Link(up, down))

        self.exchanges: dict[Process, Delivery] = {}
        self.replied_at: dict[Process, float] = {}  # the start of each process's latest upload
        self._shared = (_SharedChannel(server.down), _SharedChannel(server.up))
        self._events: list[_StageStart] = []  # a heap

    def start(self, process: Process, exchange: Delivery, model_bytes: int) -> None:
        """Send a message with the model to an idle process."""
        self.exchanges[process] = exchange
        self._transfer(process, _DOWN, exchange.sent_at, model_bytes)

    def cancel(self, process: Process, now: float) -> None:
        """Abandon the exchange of a process, if it has one."""
        if self.exchanges.pop(process, None) is not None:
            self._events = [event for event in self._events if event.process != process]
            heapify(self._events)
            for shared in self._shared:
                shared.remove(process, now)

    def next_replies(self, until: float) -> tuple[float, list[Process]]:
        """Run until the next replies arrive, and return their time and processes.

        If no reply arrives by `until`, the result is `until` and an empty list.
        """
        arrived: list[Process] = []
        while True:
            flow_ends = [shared.next_end for shared in self._shared]
            next_event = self._events[0].time if self._events else math.inf
            now = min(*flow_ends, next_event)
            if now > until or now == math.inf:
                return until, arrived

            if now in flow_ends:
                direction = flow_ends.index(now)
                flow = self._shared[direction].pop(now)
                self._end_transfer(flow.process, direction, max(now, flow.device_link_end))
                continue

            _, process, stage = heappop(self._events)
            if stage == _UP:
                self.replied_at[process] = now
                self._transfer(process, _UP, now, self.exchanges[process].reply_bytes)
            else:
                del self.exchanges[process]
                arrived.append(process)
                until = now  # collect only the replies that arrive at the same time

    def hold_replies(self, until: float) -> None:
        """Run up to a time before which the server takes no reply."""
        exchanges = dict(self.exchanges)
        held: list[Process] = []
        while arrived := self.next_replies(until)[1]:
            held += arrived
        for process in held:
            self.exchanges[process] = exchanges[process]
            heappush(self._events, _StageStart(until, process, _ARRIVED))

    def activities(self, now: float) -> dict[Process, Activity]:
        """Return the progress of all exchanges. Call `next_replies` up to `now` first."""
        activities = {}
        # These exchanges have left the server's link, and wait for their next stage.
        for time, process, stage in self._events:
            if stage == _ARRIVED:
                device_link_end = time - self._channel(process, _UP).delay_s
                activities[process] = self._transferring(process, _UP, now, device_link_end)
                continue
            exchange = self.exchanges[process]
            device_link_end = time - exchange.compute_s - self._channel(process, _DOWN).delay_s
            if now < device_link_end:
                activities[process] = self._transferring(process, _DOWN, now, device_link_end)
            else:
                activities[process] = Activity(exchange.reply_bytes, is_computing=True)

        # These exchanges are still on the server's link.
        for direction, shared in enumerate(self._shared):
            served = shared.served_at(now)
            for served_at_end, process, device_link_end in shared.flows:
                is_stalled = shared.next_end == math.inf
                on_server_link = math.inf if is_stalled else served_at_end - served
                activities[process] = self._transferring(
                    process, direction, now, device_link_end, on_server_link
                )
        return activities

    def _transferring(
        self,
        process: Process,
        direction: int,
        now: float,
        device_link_end: float,
        at_least: float = 0.0,
    ) -> Activity:
        """Return the activity of a process that is transferring a message.

        The process's own link finishes the message at `device_link_end`. `at_least` is the number
        of bytes that the server's link has yet to carry.
        """
        if device_link_end == math.inf:
            return Activity(math.inf)
        channel = self._channel(process, direction)
        remaining = at_least
        if channel.capacity.bytes_per_s < math.inf:  # an unlimited link waits only for outages
            remaining = max(channel.carried(now, device_link_end), at_least)
        if direction == _DOWN:
            remaining += self.exchanges[process].reply_bytes
        return Activity(remaining)

    def state(self) -> dict[str, Any]:
        """A copy of the exchanges as JSON values."""
        return {
            "exchanges": list(self.exchanges.items()),
            "replied_at": list(self.replied_at.items()),
            "events": list(self._events),
            "shared": [[shared.time, shared.served, list(shared.flows)] for shared in self._shared],
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        """Continue from a result of `state`, in which JSON may have turned tuples into lists."""
        self.exchanges = {tuple(ids): Delivery(*values) for ids, values in state["exchanges"]}
        self.replied_at = {tuple(ids): time for ids, time in state["replied_at"]}
        self._events = [
            _StageStart(time, tuple(ids), stage) for time, ids, stage in state["events"]
        ]
        for shared, (time, served, flows) in zip(self._shared, state["shared"], strict=True):
            shared.flows = [
                _Flow(end, tuple(ids), device_link_end) for end, ids, device_link_end in flows
            ]
            shared.resume(time, served)

    def _channel(self, process: Process, direction: int) -> Channel:
        link = self.links[process[0]]
        return link.up if direction == _UP else link.down

    def _transfer(self, process: Process, direction: int, now: float, message_bytes: int) -> None:
        size = packet_bytes(message_bytes + _FRAMING_BYTES)
        device_link_end = self._channel(process, direction).departure(now, size)
        shared = self._shared[direction]
        if shared.channel.capacity.bytes_per_s == math.inf:
            self._end_transfer(process, direction, device_link_end)
        else:
            shared.add(process, now, size, device_link_end)

    def _end_transfer(self, process: Process, direction: int, now: float) -> None:
        """Schedule the next stage once both links have carried a message."""
        arrival = now + self._channel(process, direction).delay_s
        if direction == _DOWN:
            exchange = self.exchanges[process]
            compute_s = max(exchange.busy_until - arrival, 0) + exchange.compute_s
            self.exchanges[process] = exchange._replace(compute_s=compute_s)
            event = _StageStart(arrival + compute_s, process, _UP)
        else:
            event = _StageStart(arrival, process, _ARRIVED)
        heappush(self._events, event)


class _SharedChannel:
    """One direction of the server's link, which all transfers share equally.

    This model is known as processor sharing. All transfers progress at the same rate, so one
    counter suffices: `served` is the number of bytes that a transfer would have received by `time`
    if it had been active whenever the link was in use. A transfer of `size` bytes ends once
    `served` has grown by `size`. `next_end` is the time at which the next transfer ends.
    """

    def __init__(self, channel: Channel) -> None:
        self.channel = channel
        self.flows: list[_Flow] = []  # a heap
        self.resume(time=0.0, served=0.0)

    def resume(self, time: float, served: float) -> None:
        """Set `time` and `served`, and recompute `next_end` from the current transfers."""
        self.time = time
        self.served = served
        self.next_end = math.inf
        if self.flows:
            remaining_bytes = max(self.flows[0].served_at_end - served, 0)
            self.next_end = self.channel.departure(time, remaining_bytes * len(self.flows))

    def add(self, process: Process, now: float, size: int, device_link_end: float) -> None:
        served = self.served_at(now)
        heappush(self.flows, _Flow(served + size, process, device_link_end))
        self.resume(now, served)

    def pop(self, now: float) -> _Flow:
        """Remove the transfer that ends at `now`, which must be `next_end`."""
        flow = heappop(self.flows)
        self.resume(now, flow.served_at_end)
        return flow

    def remove(self, process: Process, now: float) -> None:
        served = self.served_at(now)
        # A sorted list is a valid heap.
        self.flows = sorted(flow for flow in self.flows if flow.process != process)
        self.resume(now, served)

    def served_at(self, now: float) -> float:
        if not self.flows:
            return self.served
        return self.served + self.channel.carried(self.time, now) / len(self.flows)
