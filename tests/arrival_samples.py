"""A source of arrivals for tests: a simulated clock with a fixed reply time for each device."""

from collections.abc import Callable, Mapping, Sequence
from math import inf
from typing import Any

from comlad.rounds import Cohort, Roster
from comlad.session import ArrivalSource
from comlad.session._arrivals import SimulatedProcesses


class Timetable(ArrivalSource):
    """`seconds` gives the reply time of each device, or computes it from the device and round."""

    def __init__(self, seconds: Sequence[float] | Callable[[int, int], float]) -> None:
        self._seconds = seconds if callable(seconds) else lambda device, _: seconds[device]
        self.now = 0.0
        self._due = dict[int, float]()

    def exchange(self, network: SimulatedProcesses, cohort: Cohort, roster: Roster) -> None:
        assert self.now is not None
        start = self.now
        while True:
            idle = {*cohort.devices} - self._due.keys() - cohort.sent
            network.send(idle, self.now)
            self._due |= {i: self.now + self._seconds(i, cohort.round) for i in idle & cohort.sent}
            end = start + roster.wait_seconds(cohort)
            due = min(self._due.values(), default=inf)
            if due > end or due == inf:
                self.now = self.now if end == inf else max(self.now, end)
                return
            self.now = due
            arrived = [device for device, time in self._due.items() if time == due]
            self._due = {i: time for i, time in self._due.items() if i not in arrived}
            network.deliver(arrived, due)

    def state(self) -> Mapping[str, Any]:
        return {"now": self.now, "due": [*self._due.items()]}

    def restore(self, state: Mapping[str, Any]) -> None:
        self.now = state["now"]
        self._due = dict(state["due"])
