"""The device processes: which are connected, and which owe a reply.

A process is identified by the tuple of its device ids. An *exchange* begins when the server sends
the process a `Round` message, and ends with the reply. Until then the process *owes* a reply, and
receives no further `Round` message. A slow process therefore skips the rounds that close in the
meantime, instead of downloading models that it cannot use. An exchange survives a lost connection,
so that the process can reconnect and continue.

Without [devices] deadline_s, a round waits for a process until its *progress timeout*:

- The timeout starts at 60 s, which covers gaps in cellular links.
- A transfer postpones the timeout if its rate is at least [devices] min_bytes_per_s. Until half of
  the devices have replied, that rate is divided by the number of processes that owe a reply.
- At most twice the bytes that the exchange needs can count as progress.
- Computation postpones the timeout by at most ten times the median reply time. Fewer than half of
  the devices are Byzantine, so they cannot inflate the median.
"""

import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from comlad_server.coordinator._timers import ProgressTimer
from comlad_server.coordinator.events import Process, Transfer

# The longest time without progress.
SILENCE_S = 60.0
# The longest computation, as a multiple of the median reply time.
_COMPUTATION_FACTOR = 10
# The time for the remaining parts of a reply that is split over several messages.
_SPLIT_REPLY_S = 10.0
# The typical time to reconnect. A round does not wait for a process that had worked for less time.
_RECONNECT_S = 1.0


class _Measurement(NamedTuple):
    total_bytes: int
    time: float


class Progress:
    """The progress timeout of one process in one round.

    Args:
        now: The start time. All times are in seconds on the clock passed to `Coordinator.handle`.
        min_rate: The lowest transfer rate that counts as progress, in bytes per second.
    """

    def __init__(self, now: float, min_rate: float) -> None:
        self.transferred_at: float | None = None  # when a transfer last reached the minimum rate
        self.working_at: float | None = None  # when the process last claimed to be computing
        self._timer = ProgressTimer(now, SILENCE_S, min_rate)
        self._min_rate = min_rate
        self._credited_bytes = 0
        self._computation_extension_s = 0.0  # the total by which computation postponed the timer
        self._last_measurement: _Measurement | None = None

    def credit_transfer(self, transfer: Transfer, now: float, sharing_count: int) -> None:
        """Postpone the timeout for the bytes that were transferred since the previous call.

        Args:
            sharing_count: The number of processes that share the server's link. Each byte counts
                this many times, so that each process needs only its share of the minimum rate.
        """
        previous = self._last_measurement
        self._last_measurement = _Measurement(transfer.total_bytes, now)
        if previous is None:  # the bytes so far may belong to an earlier round
            return

        # This is negative after a reconnection, because a new stream counts from zero.
        new_bytes = transfer.total_bytes - previous.total_bytes
        remaining_allowance = transfer.max_bytes - self._credited_bytes
        credited_bytes = min(new_bytes, remaining_allowance)
        if credited_bytes <= 0:
            return
        self._credited_bytes += credited_bytes

        scaled_bytes = credited_bytes * sharing_count
        required_bytes = (now - previous.time) * self._min_rate
        if scaled_bytes >= required_bytes:
            # Passing `since` revives an expired timer, which only a fast enough transfer may do.
            self._timer.advance(scaled_bytes, now, since=previous.time)
            self.transferred_at = now
        else:
            self._timer.advance(scaled_bytes, now)

    def credit_computation(self, now: float) -> None:
        """Restart the timer, because the process claims that it is still computing."""
        new_expiry = now + SILENCE_S
        extension_s = new_expiry - self._timer.expires_at
        self._computation_extension_s += extension_s
        self._timer.expires_at = new_expiry
        self.working_at = now

    def times_out_at(self, median_reply_s: float) -> float:
        """Return the time at which the wait ends if the process makes no further progress.

        The median reply time limits the credit for computation. Pass infinity for no limit.
        """
        max_extension_s = _COMPUTATION_FACTOR * median_reply_s
        excess_s = max(self._computation_extension_s - max_extension_s, 0)
        return self._timer.expires_at - excess_s

    def state(self) -> dict[str, Any]:
        """Return a copy of all fields as JSON values."""
        return {
            "transferred_at": self.transferred_at,
            "working_at": self.working_at,
            "_timer": self._timer.expires_at,
            "_min_rate": self._min_rate,
            "_credited_bytes": self._credited_bytes,
            "_computing_s": self._computation_extension_s,
            "_measured": self._last_measurement,
        }

    @classmethod
    def from_state(cls, state: Mapping[str, Any]) -> "Progress":
        """Rebuild a saved timeout. The clock must continue from the time at which it was saved."""
        progress = cls(now=0.0, min_rate=state["_min_rate"])
        progress.transferred_at = state["transferred_at"]
        progress.working_at = state["working_at"]
        progress._timer.expires_at = state["_timer"]
        progress._credited_bytes = state["_credited_bytes"]
        progress._computation_extension_s = state["_computing_s"]
        if state["_measured"] is not None:
            progress._last_measurement = _Measurement(*state["_measured"])
        return progress


@dataclass(eq=False, slots=True)
class Exchange:
    """One round of one device process. Only the coordinator may change it."""

    process: Process
    devices: tuple[int, ...]  # the ids of the process's devices that participate in the round
    round: int
    sent_at: float
    progress: Progress
    is_owed: bool = True  # false once the process has replied, or can no longer continue
    is_expired: bool = False  # a later round has opened, so the reply no longer counts
    has_timed_out: bool = False  # the progress timeout has passed, so rounds do not await the reply
    replied_at: float = math.inf  # infinite until the process replies
    reconnect_deadline: float | None = None  # None while the process is connected

    @property
    def seconds(self) -> float:
        """The time from sending the `Round` message to the reply; infinite without a reply."""
        return self.replied_at - self.sent_at

    def times_out_at(self, median_reply_s: float) -> float:
        """Return the time at which the wait for the missing updates of this process ends.

        If the process has replied for only some of its devices, the others have at most 10 s more.
        """
        timeout = self.progress.times_out_at(median_reply_s)
        has_replied = self.replied_at < math.inf
        if has_replied:
            return min(timeout, self.replied_at + _SPLIT_REPLY_S)
        return timeout

    def set_reconnect_deadline(self, now: float) -> None:
        """Set the time by which a process that has just disconnected must reconnect.

        The process gets as much time as it would need to repeat its work, up to `SILENCE_S`.
        """
        worked_s = now - self.sent_at
        if worked_s >= _RECONNECT_S:
            self.reconnect_deadline = now + min(worked_s, SILENCE_S)
        else:
            self.reconnect_deadline = now


class Exchanges:
    """The connected processes, and the exchanges that are unfinished or belong to the open round.

    Attributes:
        connected: The process of each device that is ready for rounds, by device id.
        owed: The exchanges without a reply, by process.
    """

    def __init__(self) -> None:
        self.connected: dict[int, Process] = {}
        self.owed: dict[Process, Exchange] = {}
        self._latest: dict[int, Exchange] = {}  # by device id

    def connect(self, process: Process) -> None:
        for device in process:
            self.connected[device] = process

    def disconnect(self, devices: Iterable[int]) -> None:
        for device in devices:
            self.connected.pop(device, None)

    def begin(self, exchange: Exchange) -> None:
        self.owed[exchange.process] = exchange
        for device in exchange.process:
            self._latest[device] = exchange

    def end(self, exchange: Exchange) -> None:
        """Mark an exchange as answered or abandoned.

        A timeout describes the wait, which ends here. `is_expired` describes the reply, and stays.
        """
        exchange.is_owed = False
        exchange.has_timed_out = False
        del self.owed[exchange.process]

    def forget_finished(self) -> None:
        """Drop the finished exchanges. The coordinator calls this when a round opens."""
        self._latest = {}
        for exchange in self.owed.values():
            for device in exchange.process:
                self._latest[device] = exchange

    def latest(self, device: int) -> Exchange | None:
        return self._latest.get(device)

    def latest_for(self, devices: Iterable[int]) -> list[Exchange]:
        """Return the latest exchanges of these devices, without duplicates."""
        exchanges = (self._latest[device] for device in devices if device in self._latest)
        return list(dict.fromkeys(exchanges))

    def processes_of(self, devices: Collection[int]) -> list[Process]:
        """Return the connected processes of these devices, without duplicates."""
        processes = (self.connected[device] for device in devices if device in self.connected)
        # Keyed by the first device, because hashing a process takes time in proportion to its size.
        by_first_device = {process[0]: process for process in processes}
        return list(by_first_device.values())

    def state(self) -> list[dict[str, Any]]:
        """A copy of the unfinished exchanges as JSON values."""
        return [
            {
                "process": exchange.process,
                "devices": exchange.devices,
                "round": exchange.round,
                "sent_at": exchange.sent_at,
                "progress": exchange.progress.state(),
                "is_expired": exchange.is_expired,
                "is_overdue": exchange.has_timed_out,
                "awaited_until": exchange.reconnect_deadline,
            }
            for exchange in self.owed.values()
        ]

    def restore(self, state: Iterable[Mapping[str, Any]]) -> None:
        """Rebuild saved exchanges. The clock must continue from the time of the save."""
        for saved in state:
            exchange = Exchange(
                process=tuple(saved["process"]),
                devices=tuple(saved["devices"]),
                round=saved["round"],
                sent_at=saved["sent_at"],
                progress=Progress.from_state(saved["progress"]),
                is_expired=saved["is_expired"],
                has_timed_out=saved["is_overdue"],
                reconnect_deadline=saved["awaited_until"],
            )
            self.begin(exchange)
