"""The policy that decides when a run starts or resumes although devices are absent."""

import math
from collections.abc import Set

from comlad.coordinator._exchanges import SILENCE_S
from comlad.coordinator._settings import SHORTEST_DEADLINE_S, Devices


class StartPolicy:
    """Decides when the first round of a server may open.

    A run starts as soon as all devices are connected, or once one of these rules has held:

    - for 10 s: [devices] quorum is set, and that many devices are connected;
    - for 10 s: the run is resumed, and all devices of its checkpoint are connected;
    - for 60 s: the run is resumed, and at most f of those devices are absent, or one if f is 0.

    [devices] deadline_s replaces these durations. Each rule has its own timer, so that attackers
    cannot postpone a start by connecting and leaving.

    Args:
        was_absent: The devices that were absent at the checkpoint; None for a first start.
    """

    def __init__(self, devices: Devices, was_absent: Set[int] | None) -> None:
        self._devices = devices
        self._was_absent = was_absent
        self._due: dict[str, float] = {}  # the end of the timer of each rule that holds

    def starts_at(self, connected: Set[int], excluded: Set[int], now: float) -> float:
        """The time at which the run starts if nothing changes; infinite if it keeps waiting."""
        devices = self._devices
        # Count instead of listing the absent devices, because this runs for every join.
        absent = devices.count - len(connected) - sum(i not in connected for i in excluded)
        if not absent:
            return now

        waits_s = {}
        if devices.quorum is not None and len(connected) >= devices.quorum:
            waits_s["quorum"] = SHORTEST_DEADLINE_S
        if self._was_absent is not None and devices.quorum is None:
            lost = absent - sum(i not in connected for i in self._was_absent - excluded)
            if not lost:
                waits_s["all are back"] = SHORTEST_DEADLINE_S
            if lost <= max(devices.tolerated, 1):
                waits_s["most are back"] = SILENCE_S

        self._due = {
            rule: self._due.get(rule, now + (devices.deadline_s or seconds))
            for rule, seconds in waits_s.items()
        }
        return min(self._due.values(), default=math.inf)

    def advice(self, now: float) -> str:
        """Say how the wait ends."""
        if self._due:
            seconds = max(math.ceil(min(self._due.values()) - now), 1)
            return f"the run starts in at most {seconds} s"
        if self._devices.quorum is not None:
            return f"the run starts once {self._devices.quorum} devices are connected"
        if self._was_absent is None:
            return "a first start waits for all devices, unless [devices] quorum is set"
        return "to resume with fewer devices, set [devices] quorum"
