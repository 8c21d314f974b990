"""Three policies that limit the wait for slow devices, based on the times of earlier rounds.

The server cannot tell a slow link from an attacker. Each policy therefore relies only on times that
f attackers cannot increase, or gives up on at most f devices.
"""

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from typing import Any

from comlad.rounds import Devices
from comlad_server.coordinator._exchanges import SILENCE_S
from comlad_server.coordinator._timers import ExponentialBackoff, Pause
from comlad_server.coordinator.events import Delayed

# The longest time for which a straggler is excused, as a multiple of the deadline.
_MAX_EXCUSED_DEADLINES = 64
# The waiting budget at the start of a run, which absorbs the jitter of its first rounds.
_FIRST_BUDGET_S = 1.0
# A delay is reported only once it adds up to this time.
_NOTABLE_DELAY_S = 10.0


class GracePeriod:
    """The wait for stragglers: a multiple of the upper median of the devices' last reply times.

    A device that has never replied counts as infinitely slow. Attackers are a minority, so they can
    move the median only between the reply times of honest devices. `seconds` is infinite while the
    median is unknown.

    Args:
        factor: The multiple of the median; None turns the grace period off (`seconds` is infinite).
    """

    def __init__(self, factor: float | None) -> None:
        self.seconds = math.inf
        self._factor = factor
        self._asked: set[int] = set()  # the devices that were ever sent a round
        self._reply_seconds: dict[int, float] = {}

    def sent(self, devices: Iterable[int]) -> None:
        if self._factor is not None:
            self._asked.update(devices)

    def replied(self, devices: Iterable[int], seconds: float) -> None:
        """Note the duration of a reply, even if it is too late to count."""
        if self._factor is None:
            return
        self._reply_seconds.update(dict.fromkeys(devices, seconds))
        if self.seconds == math.inf:  # once it is known, the period stays fixed during a round
            self.update()

    def update(self) -> None:
        """Recompute `seconds` from the latest reply times."""
        middle = len(self._asked) // 2
        self.seconds = math.inf
        if self._factor is not None and len(self._reply_seconds) > middle:
            self.seconds = self._factor * sorted(self._reply_seconds.values())[middle]

    def state(self) -> dict[str, Any]:
        return {"asked": sorted(self._asked), "reply_seconds": list(self._reply_seconds.items())}

    def restore(self, state: Mapping[str, Any]) -> None:
        self._asked = set(state["asked"])
        self._reply_seconds = dict(state["reply_seconds"])


class Excuses:
    """Excuses a device that has missed a deadline: rounds close without waiting for it.

    The first excuse lasts as long as one deadline, and each further miss doubles the duration. A
    silent device can therefore at most halve the speed of a run. The replies of an excused device
    are still accepted if they arrive in time.
    """

    def __init__(self, settings: Devices) -> None:
        self._settings = settings
        deadline_s = settings.deadline_s or SILENCE_S
        self._backoff = ExponentialBackoff[int](deadline_s, _MAX_EXCUSED_DEADLINES * deadline_s)

    def deadline_missed(self, devices: Collection[int], now: float) -> None:
        self._backoff.suspend(devices, now)

    def is_excused(self, devices: Iterable[int], now: float) -> bool:
        """Return True if any of these devices is excused. With f = 0, no device ever is."""
        return self._settings.tolerated > 0 and self._backoff.remaining(devices, now) > 0

    def excused(self, connected: set[int], now: float) -> list[int]:
        """Choose the connected devices that a round does not wait for, longest excuse first.

        A round can do without f devices, including the absent ones. A larger number of stragglers
        suggests a network problem, so the round waits for the rest.
        """
        remaining_s = self._backoff.suspended(now)
        if not remaining_s:
            return []

        settings = self._settings
        max_missing = settings.tolerated_per_round
        if settings.quorum is not None:
            max_missing = min(max_missing, settings.participants - settings.quorum)
        absent_count = settings.participants - len(connected)
        max_excused = max(max_missing - absent_count, 0)

        stragglers = connected.intersection(remaining_s).difference(settings.always_await)
        longest_first = sorted(stragglers, key=lambda device: (-remaining_s[device], device))
        return longest_first[:max_excused]

    def state(self) -> list[Any]:
        return list(self._backoff.pauses.items())

    def restore(self, state: Iterable[Any]) -> None:
        self._backoff.pauses = {device: Pause(*pause) for device, pause in state}


class DelayAccount:
    """Accounts for the time that rounds spend waiting for their f slowest devices.

    The moment at which a round could close without these devices splits its duration in two. The
    part before is the time of the *others*, and the part after is the *delay*.

    Args:
        factor: [devices] wait_budget. The total delay may not exceed this multiple of the total
            time of the others. None means no limit.
    """

    def __init__(self, factor: float | None) -> None:
        self.latest_others_s = 0.0  # the time of the others in the latest round
        self._factor = factor
        self._others_s = 0.0
        self._delay_s = 0.0
        self._delay_by_device: dict[int, float] = defaultdict(float)
        self._reported_s: dict[int, float] = {}  # each device's delay at its last report

    def add_others(self, seconds: float) -> None:
        """Add the time that the other devices needed in the open round."""
        self.latest_others_s = seconds
        self._others_s += seconds

    @property
    def budget_s(self) -> float:
        """The time for which the open round may be delayed; infinite without a budget."""
        if self._factor is None:
            return math.inf
        total_budget_s = _FIRST_BUDGET_S + self._factor * self._others_s
        return max(total_budget_s - self._delay_s, 0.0)

    def add_delays(self, seconds: Mapping[int, float]) -> Delayed | None:
        """Add the delay that each device has caused in one round.

        Returns:
            A notice about the devices whose total delay exceeds the total time of the others, or
            None. A device is reported again only once its delay has doubled.
        """
        # The round waited for these devices at the same time, so the longest delay counts.
        self._delay_s += max(seconds.values(), default=0.0)
        reported = []
        for device, delay_s in seconds.items():
            self._delay_by_device[device] += delay_s
            last_reported_s = self._reported_s.get(device, 0)
            threshold_s = max(_NOTABLE_DELAY_S, self._others_s, 2 * last_reported_s)
            if self._delay_by_device[device] >= threshold_s:
                self._reported_s[device] = self._delay_by_device[device]
                reported.append(device)
        return self._report(reported)

    def summary(self) -> Delayed | None:
        """The devices whose delay over the whole run exceeds the time of the others."""
        threshold_s = max(_NOTABLE_DELAY_S, self._others_s)
        delays = self._delay_by_device
        return self._report([device for device in delays if delays[device] >= threshold_s])

    def _report(self, devices: list[int]) -> Delayed | None:
        if not devices:
            return None
        longest_s = max(self._delay_by_device[device] for device in devices)
        return Delayed(sorted(devices), longest_s, self._others_s)

    def state(self) -> dict[str, Any]:
        return {
            "others_s": self._others_s,
            "delay_s": self._delay_s,
            "delay_by_device": list(self._delay_by_device.items()),
            "reported_s": list(self._reported_s.items()),
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        self._others_s = state["others_s"]
        self._delay_s = state["delay_s"]
        self._delay_by_device.update(state["delay_by_device"])
        self._reported_s = dict(state["reported_s"])


class Stragglers:
    """The three policies of this module, for one run."""

    def __init__(self, settings: Devices) -> None:
        self.grace = GracePeriod(settings.grace)
        self.excuses = Excuses(settings)
        self.delays = DelayAccount(settings.wait_budget)

    def state(self) -> dict[str, Any]:
        """A copy of everything that affects later rounds, as JSON values."""
        return {
            "grace": self.grace.state(),
            "excuses": self.excuses.state(),
            "delays": self.delays.state(),
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        self.grace.restore(state["grace"])
        self.excuses.restore(state["excuses"])
        self.delays.restore(state["delays"])
