"""A driver for tests of the coordinator. It has a virtual clock, and neither models nor streams.

It ticks only when the coordinator asks for it, so every test also checks `next_wakeup`.
"""

import json
import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence, Set
from typing import Any, TypeVar

from comlad.errors import ErrorCode
from comlad_server.coordinator import Action, Cohort, Process, Tally, TooFew, events
from support.samples import small

ActionType = TypeVar("ActionType")

_DECISIONS = (events.MayOpen, events.MayClose, events.MayFinish, events.Stop)

DAY_S = 86_400.0
# The number of bytes that may count as progress in an exchange.
MAX_BYTES = 3_200_000

# An aggregator that needs three replies, even if f is 0.
TRIM_ONE = {"kind": "trimmed-mean", "trim": 1}

_WEIGHTED_PROBLEM = {
    "kind": "softmax-regression",
    "data": "devices",
    "shape": [2],
    "classes": 2,
    "standardize": False,
    "weights": "samples",
}


class Driver:
    """Drives the coordinator of a new run.

    Args:
        count: N.
        aggregator: The [aggregator] table, or only its kind.
        is_weighted: Weigh updates by the sample counts that devices claim.
        has_device_data: Give the devices their own data, even if updates are unweighted.
        connected: The devices that join at time 0, each in its own process (default: all).
        was_absent: As for `Coordinator`.
        devices: Further keys of the [devices] table.

    Attributes:
        log: Every action so far, with its time.
    """

    cohort: Cohort  # of the last round that was opened

    def __init__(
        self,
        count: int = 5,
        *,
        aggregator: str | Mapping[str, Any] = "median",
        is_weighted: bool = False,
        has_device_data: bool = False,
        connected: Collection[int] | None = None,
        was_absent: Set[int] | None = None,
        **devices: Any,
    ) -> None:
        tables: dict[str, Any] = {}
        if is_weighted or has_device_data:
            weights = "samples" if is_weighted else "equal"
            tables["problem"] = _WEIGHTED_PROBLEM | {"weights": weights}
        prepared = small(
            devices={"count": count, **devices},
            aggregator={"kind": aggregator} if isinstance(aggregator, str) else aggregator,
            coding=None,
            attack=None,
            **tables,
        )
        self._prepared = prepared
        self.coordinator = prepared.coordinator(was_absent=was_absent)
        self.now = 0.0
        self.round = 0  # the open round, or the next one
        self.log: list[tuple[float, Action]] = []
        self._total_bytes = 0
        self._due: dict[Process, float] = {}  # the times of the replies that `play` has scheduled
        self.join(*(range(count) if connected is None else connected))

    def handle(self, event: events.Event) -> list[Action]:
        actions = self.coordinator.handle(event, self.now)
        self.log += [(self.now, action) for action in actions]
        return actions

    def actions(self, kind: type[ActionType]) -> list[ActionType]:
        """All actions of one type so far."""
        return [action for _, action in self.log if isinstance(action, kind)]

    def times(self, kind: type) -> list[float]:
        """The times of all actions of one type so far."""
        return [time for time, action in self.log if isinstance(action, kind)]

    def restart(self) -> None:
        """Replace the coordinator by a new one that continues from its saved state."""
        state = json.loads(json.dumps(self.coordinator.state()))
        connected = list(self.coordinator.connected.values())
        self.coordinator = self._prepared.coordinator()
        self.coordinator.handle(events.Ready(connected), self.now)
        self.coordinator.restore(state)

    # The devices.

    def join(self, *devices: int) -> list[Action]:
        """Connect a new process for each device."""
        actions: list[Action] = []
        for device in devices:
            actions += self.handle(events.Joined((device,)))
            actions += self.handle(events.Ready([(device,)]))
        return actions

    def rejoin(self, *devices: int) -> None:
        """Reconnect processes that continue their replies."""
        for device in devices:
            self.handle(events.Joined((device,), is_returning=True))
            self.handle(events.Ready([(device,)], resumes="reply"))

    def leave(self, *devices: int) -> None:
        for device in devices:
            self.handle(events.Left((device,)))

    def reply(self, *devices: int) -> list[Action]:
        """Send valid replies. Like a server, accept only those that have not expired."""
        actions: list[Action] = []
        for device in devices:
            if not self.coordinator.owed[(device,)].is_expired:
                self.handle(events.Accepted([device]))
            actions += self.handle(events.Replied([(device,)]))
        return actions

    def reject(self, *devices: int, code: ErrorCode = "invalid-value") -> None:
        """Send invalid replies."""
        for device in devices:
            self.handle(events.Rejected(device, f"fault of {device}", code))
            self.handle(events.Replied([(device,)]))

    def decline(self, *devices: int) -> None:
        self.handle(events.Declined(devices))

    # The rounds.

    def open(self) -> "Driver":
        """Open and send the next round."""
        self.cohort = self.coordinator.open(self.round)
        self.handle(events.Planned())
        return self

    def close(self) -> Tally | TooFew:
        self.round += 1
        return self.coordinator.close()

    def tally(self) -> Tally:
        """Close a round that must have enough updates."""
        result = self.close()
        assert isinstance(result, Tally), result
        return result

    def too_few(self) -> TooFew:
        """Close a round that must have too few updates."""
        result = self.close()
        assert isinstance(result, TooFew), result
        return result

    # The time.

    def wait(self, seconds: float = DAY_S) -> Action | None:
        """Let time pass until the coordinator makes a decision; None if it still waits."""
        end = self.now + seconds
        ticks = Counter[float]()  # by time
        while (wakeup := self.coordinator.next_wakeup()) <= end:
            self.now = max(self.now, wakeup)
            for action in self.handle(events.Tick()):
                if isinstance(action, _DECISIONS):
                    return action
            ticks[self.now] += 1
            assert ticks[self.now] <= 2, "a driver would spin"
        self.now = end
        return None

    def proceeds_at(self, seconds: float = DAY_S) -> float:
        """Wait, and return the time at which a round may open or close; infinite if it may not."""
        decision = self.wait(seconds)
        assert not isinstance(decision, events.Stop), decision
        return math.inf if decision is None else self.now

    def error(self) -> events.Stop:
        """Wait for the run to stop."""
        decision = self.wait()
        assert isinstance(decision, events.Stop), decision
        return decision

    def work(self, device: int, seconds: int, *, rate: int = 0, computes: bool = False) -> float:
        """Let a device transfer `rate` bytes per second, or compute.

        Returns:
            The time at which the round closes or misses a deadline; infinite if it does neither.
        """
        process = (device,)
        first = len(self.log)
        self._measure(process)
        for second in range(1, seconds + 1):
            self.wait(1)
            for time, action in self.log[first:]:
                if isinstance(action, events.MayClose | events.DeadlineMissed):
                    return time
            self._total_bytes += rate
            self._measure(process)
            if computes and second % 10 == 0:
                self.handle(events.Working(process))
        return math.inf

    def _measure(self, process: Process) -> None:
        self.handle(events.Measured({process: events.Transfer(self._total_bytes, MAX_BYTES)}))

    def play(self, seconds: Sequence[float]) -> float:
        """Run a round in which each device needs these seconds, and return its duration."""
        start = self.now
        self.open()
        while True:
            for process, exchange in self.coordinator.owed.items():
                self._due.setdefault(process, exchange.sent_at + seconds[process[0]])
            next_reply = min(self._due.values(), default=math.inf)
            if self.proceeds_at(min(next_reply - self.now, DAY_S)) < math.inf:
                self.close()
                return self.now - start

            self.now = next_reply
            for process in [each for each, time in self._due.items() if time == next_reply]:
                del self._due[process]
                self.reply(*process)
