"""A driver for tests of the coordinator. It has a virtual clock, and neither models nor streams.

It ticks only when the coordinator asks for it, so every test also checks `next_wakeup`.
"""

import json
import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence, Set
from dataclasses import replace
from typing import Any

from comlad.errors import ErrorCode
from comlad_server.coordinator import Action, Cohort, Process, Tally, TooFew, inputs, outputs
from support.samples import script_problem, small

_DECISIONS = (outputs.MayOpen, outputs.MayClose, outputs.MayFinish, outputs.Stop)

DAY_S = 86_400.0
_HEARTBEAT_S = 10

# An aggregator that needs three replies, even if f is 0.
TRIM_ONE = {"kind": "trimmed-mean", "trim": 1}


class Driver:
    """Drives the coordinator of a new run.

    Args:
        count: N.
        aggregator: The [aggregator] table, or only its kind.
        is_weighted: Weigh updates by the sample counts that devices claim.
        uses_scripts: Let the devices run scripts, even if updates are unweighted.
        connected: The devices that join at time 0, each in its own process (default: all).
        was_absent: As for `Coordinator`.
        own_processes: The devices that a local launcher has started.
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
        uses_scripts: bool = False,
        connected: Collection[int] | None = None,
        was_absent: Set[int] | None = None,
        own_processes: Collection[int] = (),
        **devices: Any,
    ) -> None:
        tables: dict[str, Any] = {}
        if is_weighted or uses_scripts:
            weights = "samples" if is_weighted else "equal"
            tables["problem"] = script_problem(weights)
        prepared = small(
            devices={"count": count, **devices},
            aggregator={"kind": aggregator} if isinstance(aggregator, str) else aggregator,
            coding=None,
            attack=None,
            **tables,
        )
        if own_processes:
            settings = replace(prepared.experiment.devices, own_processes=frozenset(own_processes))
            prepared = replace(prepared, experiment=replace(prepared.experiment, devices=settings))
        self._prepared = prepared
        self.coordinator = prepared.coordinator(was_absent=was_absent)
        self.now = 0.0
        self.round = 0  # the open round, or the next one
        self.log: list[tuple[float, Action]] = []
        self._due: dict[Process, float] = {}  # the times of the replies that `play` has scheduled
        self.join(*(range(count) if connected is None else connected))

    def handle(self, event: inputs.Input) -> list[Action]:
        actions = self.coordinator.handle(event, self.now)
        self.log += [(self.now, action) for action in actions]
        return actions

    def actions[ActionType](self, kind: type[ActionType]) -> list[ActionType]:
        """All actions of one type so far."""
        return [action for _, action in self.log if isinstance(action, kind)]

    def times(self, kind: type) -> list[float]:
        """The times of all actions of one type so far."""
        return [time for time, action in self.log if isinstance(action, kind)]

    def waited_s(self) -> tuple[float, float]:
        """The total necessary and the total optional wait, without a wait that has not ended."""
        account = self.coordinator.state()["stragglers"]["delays"]
        return account["others_s"], account["delay_s"]

    def restart(self) -> None:
        """Replace the coordinator by a new one that continues from its saved state."""
        state = json.loads(json.dumps(self.coordinator.state()))
        connected = list(self.coordinator.connected.values())
        self.coordinator = self._prepared.coordinator()
        self.coordinator.handle(inputs.DevicesReady(connected), self.now)
        self.coordinator.restore(state)

    # The devices.

    def join(self, *devices: int) -> list[Action]:
        """Connect a new process for each device."""
        actions: list[Action] = []
        for device in devices:
            actions += self.handle(inputs.DevicesJoined((device,)))
            actions += self.handle(inputs.DevicesReady([(device,)]))
        return actions

    def rejoin(self, *devices: int) -> None:
        """Reconnect processes that continue their replies."""
        for device in devices:
            self.handle(inputs.DevicesJoined((device,), is_returning=True))
            self.handle(inputs.DevicesReady([(device,)], resumes="reply"))

    def leave(self, *devices: int) -> None:
        for device in devices:
            self.handle(inputs.DevicesDisconnected((device,)))

    def reply(self, *devices: int) -> list[Action]:
        """Send valid replies. Like a server, accept only those that have not expired."""
        actions: list[Action] = []
        for device in devices:
            if not self.coordinator.owed[(device,)].is_expired:
                self.handle(inputs.ReplyAccepted([device]))
            actions += self.handle(inputs.ReplyEnded([(device,)]))
        return actions

    def reject(self, *devices: int, code: ErrorCode = "invalid-value") -> None:
        """Send invalid replies."""
        for device in devices:
            self.handle(inputs.ReplyRejected(device, f"fault of {device}", code))
            self.handle(inputs.ReplyEnded([(device,)]))

    def decline(self, *devices: int) -> None:
        self.handle(inputs.Declined(devices))

    # The rounds.

    def open(self) -> Driver:
        """Open and send the next round."""
        self.cohort = self.coordinator.open(self.round)
        self.handle(inputs.Planned())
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
            for action in self.handle(inputs.Tick()):
                if isinstance(action, _DECISIONS):
                    return action
            ticks[self.now] += 1
            assert ticks[self.now] <= 2, "a driver would spin"
        self.now = end
        return None

    def proceeds_at(self, seconds: float = DAY_S) -> float:
        """Wait, and return the time at which a round may open or close; infinite if it may not."""
        decision = self.wait(seconds)
        assert not isinstance(decision, outputs.Stop), decision
        return math.inf if decision is None else self.now

    def error(self) -> outputs.Stop:
        """Wait for the run to stop."""
        decision = self.wait()
        assert isinstance(decision, outputs.Stop), decision
        return decision

    def work(self, devices: int | Collection[int], seconds: int) -> float:
        """Let devices show a sign of life every 10 s, as they do while they compute.

        Returns:
            The time at which the coordinator makes a decision; infinite if it makes none.
        """
        ids = [devices] if isinstance(devices, int) else devices
        end = self.now + seconds
        while self.now < end:
            if self.wait(min(_HEARTBEAT_S, end - self.now)) is not None:
                return self.now
            self.handle(inputs.Active(ids))
        return math.inf

    def play(self, seconds: Sequence[float]) -> float:
        """Run a round in which each device needs these seconds, and return its duration.

        A device shows signs of life while it computes, unless its time is infinite.
        """
        start = self.now
        self.open()
        while True:
            for process, exchange in self.coordinator.owed.items():
                self._due.setdefault(process, exchange.sent_at + seconds[process[0]])
            computing = [process[0] for process, time in self._due.items() if time < math.inf]
            self.handle(inputs.Active(computing))
            next_reply = min(self._due.values(), default=math.inf)
            next_event = min(next_reply, self.now + _HEARTBEAT_S)
            if self.proceeds_at(next_event - self.now) < math.inf:
                self.close()
                return self.now - start
            assert self.now < start + DAY_S, "the round does not close"

            self.now = next_event
            for process in [each for each, time in self._due.items() if time == next_event]:
                del self._due[process]
                self.reply(*process)
