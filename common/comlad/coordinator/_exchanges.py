"""The device processes: which are connected, and which owe a reply.

An exchange begins when a process is sent a round, and ends with its reply. Until then the process
owes a reply, and is sent no further round. A slow process therefore skips the rounds that close in
the meantime, instead of downloading models that it cannot use. An exchange outlives its stream, so
that a process that reconnects can continue it.

Without [devices] deadline_s, a round waits for a process for as long as it makes progress:

- Transfers count as progress if they reach [devices] min_bytes_per_s, and only up to twice the
  bytes that the exchange needs. Until half of the devices have replied, they share that rate.
- Computation counts for up to ten times the time in which half of the awaited devices replied. The
  Byzantine devices are fewer than half, so they cannot increase that time.
- In addition, a process may be silent for 60 s, which covers gaps in cellular links.
"""

import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from comlad.coordinator._timers import ProgressTimer
from comlad.coordinator.events import Process, Transfer

# The longest time without progress.
SILENCE_S = 60.0
# The longest computation, as a multiple of the median reply time.
_COMPUTATION_FACTOR = 10
# The time for the remaining parts of a reply that is split over several messages.
_SPLIT_REPLY_S = 10.0
# A process needs about this long to reconnect, so it is not worth waiting for less work.
_RECONNECT_S = 1.0


class Progress:
    """The time that the default deadline gives one process in one round."""

    def __init__(self, now: float, min_rate: float) -> None:
        self.transferred_at: float | None = None  # when a transfer last reached the minimum rate
        self.working_at: float | None = None  # when the process last claimed to be computing
        self._timer = ProgressTimer(now, SILENCE_S, min_rate)
        self._min_rate = min_rate
        self._credited_bytes = 0
        self._computing_s = 0.0
        self._measured: tuple[int, float] | None = None  # the last byte count, and its time

    def measure(self, transfer: Transfer, now: float, sharing: int) -> None:
        """Credit the growth of a byte count; `sharing` processes share the minimum rate."""
        earlier_bytes, since = self._measured or (transfer.total_bytes, now)
        self._measured = transfer.total_bytes, now
        size = min(transfer.total_bytes - earlier_bytes, transfer.max_bytes - self._credited_bytes)
        if size <= 0:  # a new stream counts from zero again
            return

        self._credited_bytes += size
        if size * sharing >= (now - since) * self._min_rate:
            self._timer.advance(size * sharing, now, since)
            self.transferred_at = now
        else:
            self._timer.advance(size * sharing, now)

    def work(self, now: float) -> None:
        """Credit the claim that the process is still computing; `expires_at` limits the total."""
        self._computing_s += now + SILENCE_S - self._timer.expires_at
        self._timer.expires_at = now + SILENCE_S
        self.working_at = now

    def expires_at(self, median_s: float) -> float:
        """The end of the wait without further progress; half of the replies took `median_s`."""
        excess_s = max(self._computing_s - _COMPUTATION_FACTOR * median_s, 0)
        return self._timer.expires_at - excess_s

    def state(self) -> dict[str, Any]:
        """A copy of all fields as JSON values."""
        return {**vars(self), "_timer": self._timer.expires_at}

    @classmethod
    def restored(cls, state: Mapping[str, Any]) -> "Progress":
        progress = cls(0.0, state["_min_rate"])
        progress._timer.expires_at = state["_timer"]
        vars(progress).update({**state, "_timer": progress._timer})
        return progress


@dataclass(eq=False, slots=True)
class Exchange:
    """One round of one device process. Drivers may read it, but must not change it."""

    process: Process
    devices: tuple[int, ...]  # those of the process that participate in the round
    round: int
    sent_at: float
    progress: Progress
    is_owed: bool = True  # false once the process has replied, or can no longer continue
    is_expired: bool = False  # its reply no longer counts
    is_overdue: bool = False  # the default deadline has given up on it
    replied_at: float = math.inf
    awaited_until: float | None = None  # the time by which a disconnected process must be back

    @property
    def seconds(self) -> float:
        """The time from sending the round to the reply; infinite without a reply."""
        return self.replied_at - self.sent_at

    def expires_at(self, median_s: float) -> float:
        """As `Progress.expires_at`, but soon after a reply that lacks some of the devices."""
        return min(self.progress.expires_at(median_s), self.replied_at + _SPLIT_REPLY_S)

    def disconnect(self, now: float) -> None:
        """Wait for the process's return at most as long as it would take to repeat its work."""
        worked_s = now - self.sent_at
        self.awaited_until = now + min(worked_s, SILENCE_S) if worked_s >= _RECONNECT_S else now


class Exchanges:
    """The connected processes, and the exchanges that are unfinished or belong to the open round.

    Attributes:
        connected: The process of each device that can be sent rounds, by device id.
        owed: The exchanges without a reply, by process.
    """

    def __init__(self) -> None:
        self.connected: dict[int, Process] = {}
        self.owed: dict[Process, Exchange] = {}
        self._latest: dict[int, Exchange] = {}  # by device id

    def connect(self, process: Process) -> None:
        self.connected.update(dict.fromkeys(process, process))

    def disconnect(self, devices: Iterable[int]) -> None:
        for device in devices:
            self.connected.pop(device, None)

    def begin(self, exchange: Exchange) -> None:
        self.owed[exchange.process] = exchange
        self._latest.update(dict.fromkeys(exchange.process, exchange))

    def end(self, exchange: Exchange) -> None:
        exchange.is_owed = False
        exchange.is_overdue = False
        del self.owed[exchange.process]

    def forget_finished(self) -> None:
        """Keep only the unfinished exchanges, when a round opens."""
        self._latest = {}
        for exchange in self.owed.values():
            self._latest.update(dict.fromkeys(exchange.process, exchange))

    def latest(self, device: int) -> Exchange | None:
        return self._latest.get(device)

    def of(self, devices: Iterable[int]) -> list[Exchange]:
        """The latest exchanges of these devices, each once."""
        exchanges = (self._latest[device] for device in devices if device in self._latest)
        return list(dict.fromkeys(exchanges))

    def processes_of(self, devices: Collection[int]) -> list[Process]:
        """The connected processes of these devices, each once."""
        processes = (self.connected[device] for device in devices if device in self.connected)
        # Keyed by the first device, because hashing a process takes time in proportion to its size.
        return list({process[0]: process for process in processes}.values())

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
                "is_overdue": exchange.is_overdue,
                "awaited_until": exchange.awaited_until,
            }
            for exchange in self.owed.values()
        ]

    def restore(self, state: Iterable[Mapping[str, Any]]) -> None:
        for saved in state:
            fields = dict(saved)
            fields["process"] = tuple(saved["process"])
            fields["devices"] = tuple(saved["devices"])
            fields["progress"] = Progress.restored(saved["progress"])
            self.begin(Exchange(**fields))
