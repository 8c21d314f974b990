"""Track each device process through a round: download, computation and upload.

An exchange begins when a process is sent a Round, and ends with its reply. Until then the process
owes a reply, and is sent no further Round. An exchange outlives its stream, so that a process that
reconnects can continue it. This module has no I/O; times are seconds on a monotonic clock.

Without [devices] deadline_s, a round waits for a process for as long as it makes progress:

- Transfers count as progress if they reach [devices] min_bytes_per_s, and only up to twice the
  bytes that the exchange needs. Until half of the devices have replied, they share that rate.
- Computation counts for up to ten times the time in which half of the awaited devices replied. The
  Byzantine devices are fewer than half, so they cannot increase that time.
- In addition, a process may be silent for 60 s, which covers gaps in cellular links.
"""

import math
from dataclasses import dataclass
from secrets import compare_digest

from comlad.errors import MessageError, Status
from comlad.method import Method
from comlad.rounds import COMPUTATION_FACTOR, SILENCE_S
from comlad.session import OpenRound
from comlad.wire import Broadcast, reply_bound
from comlad_server._limits import ProgressTimer

# The time for the remaining parts of a reply that is split over several messages.
_SPLIT_REPLY_S = 10.0
# A process needs about this long to reconnect, so it is not worth waiting for less work.
_RECONNECT_S = 1.0


class Progress:
    """The time that the default deadline gives one process in one round."""

    def __init__(self, now: float, min_rate: float) -> None:
        self.active_at = -math.inf  # the last time at which a transfer reached the minimum rate
        self._timer = ProgressTimer(now, SILENCE_S, min_rate)
        self._min_rate = min_rate
        self._credited_bytes = 0
        self._computing_s = 0.0
        self._measured: tuple[int, float] | None = None  # the last byte count, and its time

    def transferred(self, total: int, max_bytes: int, now: float, sharing: int) -> None:
        """Credit the growth of `total`, up to `max_bytes`; `sharing` divides the minimum rate."""
        (before, since) = self._measured or (total, now)
        self._measured = (total, now)
        size = min(total - before, max_bytes - self._credited_bytes)
        if size > 0:  # a new stream counts from zero again
            self._credited_bytes += size
            is_fast_enough = size * sharing >= (now - since) * self._min_rate
            self._timer.advance(size * sharing, now, since if is_fast_enough else None)
            self.active_at = now if is_fast_enough else self.active_at

    def computing(self, now: float) -> None:
        """Credit the claim that the process is still computing; `expires_at` limits the total."""
        self._computing_s += now + SILENCE_S - self._timer.expires_at
        self._timer.expires_at = now + SILENCE_S

    def expires_at(self, median_s: float) -> float:
        """The end of the wait without further progress; half of the replies took `median_s`."""
        return self._timer.expires_at - max(self._computing_s - COMPUTATION_FACTOR * median_s, 0)


@dataclass(eq=False, slots=True)
class Exchange:
    """One round of one device process."""

    devices: tuple[int, ...]
    process_key: bytes  # the secret with which the process may continue on a new stream
    round: int
    plan_id: int
    base: int | None  # the id of the model that the process had when the Round was sent
    down_bytes: int  # the size of the Round
    sent_at: float
    progress: Progress
    up_bytes: int = 0  # the size of the reply's messages so far
    is_owed: bool = True  # False once the process has replied, or can no longer continue
    replied_at: float = math.inf
    missed_at: float = math.inf  # the time at which it last missed a deadline
    awaited_until: float = math.inf  # the time by which a disconnected process must be back
    broadcast: Broadcast | None = None  # lets an interrupted asynchronous download continue
    _working_messages: int = 0

    @property
    def seconds(self) -> float:
        """The time from sending the Round to the reply; infinite without a reply."""
        return self.replied_at - self.sent_at

    def is_open(self, opened: OpenRound | None) -> bool:
        return opened is not None and self.round == opened.plan.round

    def is_recent(self, opened: OpenRound) -> bool:
        """Return True if the open round accepts replies to the round of this exchange."""
        return self.round == opened.replies.plan_of(*self.devices).round

    def can_resume(self, devices: tuple[int, ...], process_key: bytes, opened: OpenRound) -> bool:
        """Return True if a stream that joins may continue this exchange, and its reply counts."""
        is_own = devices == self.devices and is_same_key(process_key, self.process_key)
        is_due = self.is_owed and not opened.cohort.any_replied(self.devices)
        return is_own and is_due and self.is_recent(opened)

    def working(self, now: float) -> None:
        """Credit a Working message; raises MessageError for more than one per second."""
        self._working_messages += 1
        if self._working_messages > 1 + now - self.sent_at:
            reason = "too many Working messages; send one every 10 s"
            raise MessageError(reason, Status.RESOURCE_EXHAUSTED, code="unexpected")
        self.progress.computing(now)

    def disconnected(self, now: float) -> None:
        """Wait for the process's return at most as long as it would take to repeat its work."""
        worked_s = now - self.sent_at
        self.awaited_until = now + (min(worked_s, SILENCE_S) if worked_s >= _RECONNECT_S else 0)

    def expires_at(self, median_s: float) -> float:
        """As `Progress.expires_at`, but soon after a reply that lacks some of the devices."""
        return min(self.progress.expires_at(median_s), self.replied_at + _SPLIT_REPLY_S)

    def max_bytes(self, method: Method) -> int:
        """Twice the Round, the reply, and the states that an audit or a recovery may transfer."""
        count = len(self.devices)
        states = count * method.state.vectors * method.width * method.dtype.itemsize
        return 2 * (self.down_bytes + reply_bound(method, count) + states)


def is_same_key(process_key: bytes, other: bytes) -> bool:
    """Return True if two streams belong to one process. Streams without a key never do."""
    return bool(process_key) and compare_digest(process_key, other)
