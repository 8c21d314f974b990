"""A source of arrivals for tests: a simulated clock with a fixed reply time for each device."""

from collections.abc import Callable, Mapping, Sequence
from math import inf
from typing import Any

from comlad_cli.engines.inprocess.arrivals import ArrivalSource, may_proceed
from comlad_cli.engines.inprocess.processes import SimulatedProcesses
from comlad_server.coordinator import Coordinator, Process, inputs
from comlad_server.records.round_record import Participation


class Timetable(ArrivalSource):
    """`seconds` gives the reply time of each device, or computes it from the device and round."""

    now: float

    def __init__(self, seconds: Sequence[float] | Callable[[int, int], float]) -> None:
        self._seconds = seconds if callable(seconds) else lambda device, _: seconds[device]
        self.now = 0.0
        self._due: dict[int, float] = {}

    def begin(self, round: int, coordinator: Coordinator) -> Participation:
        if not coordinator.connected:
            processes = [(device,) for device in range(coordinator.devices.count)]
            coordinator.handle(inputs.DevicesReady(processes, resumes="reply"), self.now)
        assert may_proceed(coordinator, self.now)
        return Participation()

    def exchange(self, network: SimulatedProcesses, sent: Sequence[Process]) -> None:
        coordinator = network.coordinator
        while True:
            for (device,) in sent:
                self._due[device] = self.now + self._seconds(device, network.opened.plan.round)
            if may_proceed(coordinator, self.now):
                return

            self.now = min(coordinator.next_wakeup(), min(self._due.values(), default=inf))
            arrived = [device for device, time in self._due.items() if time <= self.now]
            self._due = {device: time for device, time in self._due.items() if time > self.now}
            sent = network.deliver({(device,): self.now for device in arrived}) if arrived else []

    def state(self) -> Mapping[str, Any]:
        return {"now": self.now, "due": list(self._due.items())}

    def restore(self, state: Mapping[str, Any]) -> None:
        self.now = state["now"]
        self._due = dict(state["due"])
