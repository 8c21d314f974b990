"""A time for each of many devices, with fast access to the earliest one."""

import heapq
import math
from collections.abc import Iterable, Mapping, Set


class Timers:
    """At most one timer per device. Setting or canceling one takes O(log N) time, amortized."""

    def __init__(self) -> None:
        self._times: dict[int, float] = {}
        self._heap: list[tuple[float, int]] = []  # may also contain canceled timers

    @property
    def devices(self) -> Set[int]:
        """The devices that have a timer, which may be infinite."""
        return self._times.keys()

    def replace(self, devices: Iterable[int], times: Mapping[int, float]) -> None:
        """Cancel the timers of `devices`, and then set those in `times`."""
        for device in devices:
            self._times.pop(device, None)
        self._times.update(times)
        for device, time in times.items():
            heapq.heappush(self._heap, (time, device))

        # A round may stay open for days, and each sign of life cancels a timer.
        if len(self._heap) > 2 * len(self._times):
            self._heap = sorted((time, device) for device, time in self._times.items())

    def earliest(self) -> float:
        """Return the time of the first timer; infinite if there is none."""
        while self._heap:
            time, device = self._heap[0]
            if self._times.get(device) == time:
                return time
            heapq.heappop(self._heap)
        return math.inf

    def pop_due(self, now: float) -> set[int]:
        """Remove the timers up to and including `now`, and return their devices."""
        due = set()
        while self.earliest() <= now:
            _, device = heapq.heappop(self._heap)
            del self._times[device]
            due.add(device)
        return due
