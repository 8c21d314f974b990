"""The waiting account, which limits the time that the f slowest devices can add to a run.

The server waits for updates, for devices to return after a restart, and for devices to confirm the
final model. At any moment, such a wait is one of two kinds:

- It is *necessary* while more than f connected devices are awaited, because one of them must be
  honest, and while a round has too few updates. The account earns b times this time. Disconnected
  devices do not count, or one crash would let the delay of f attackers earn time. The wait for a
  device that is exempt from the budget is always necessary.
- Otherwise it is *optional*, and continues only while the account can pay for it.

The account starts with 60 s. If T is the total necessary wait, all waits together therefore take at
most (1 + b) × T + 60 s. This bound relies on nothing that a device claims.

The exception is an ambiguous round (see `_round_closing.py`), whose first ten minutes are free.
If a whole draw may consist of attackers, the wait for its first reply earns time afterward.
"""

import math
from collections import defaultdict
from collections.abc import Container, Iterable, Mapping, Set
from typing import Any

from comlad_server.coordinator.outputs import DelayMeasured

INITIAL_BALANCE_S = 60.0
# Rounds leave this share of the earnings for the end of the run. A device can catch up after it has
# missed a round, but not after it has missed the final model.
_RESERVED_SHARE = 0.1
# A delay is reported only once it adds up to this time.
_NOTABLE_DELAY_S = 10.0


class WaitAccount:
    """Measures the necessary and the optional waits of one server process.

    The account is earning, spending or idle, until the next call of `earn`, `spend` or `rest`. No
    moment can therefore count twice. All times are in seconds.

    Args:
        factor: b, which is [devices] wait_budget. With None, optional waits have no limit.
    """

    def __init__(self, factor: float | None) -> None:
        self._factor = factor
        self._necessary_s = 0.0
        self._optional_s = 0.0
        self._earning_since: float | None = None
        self._spending_since: float | None = None
        self._counted_until = -math.inf  # the end of the latest wait

        self._awaited_since: dict[int, float] = {}  # the devices of the current optional wait
        self._delay_by_device: dict[int, float] = defaultdict(float)
        self._reported_s: dict[int, float] = {}  # each device's delay at its last report
        self._unreviewed: set[int] = set()  # the devices whose delay has grown since `new_delays`

    def earn(self, now: float) -> None:
        """Begin or continue a necessary wait."""
        if self._earning_since is None:
            self.rest(now)
            self._earning_since = now

    def earn_idle_time(self, since: float, now: float) -> None:
        """Count a past wait as necessary, excluding time that is already counted."""
        self.rest(now)
        self.earn(max(since, self._counted_until))
        self.rest(now)

    def spend(self, now: float) -> None:
        """Begin or continue an optional wait."""
        if self._spending_since is None:
            self.rest(now)
            self._spending_since = now

    def blame(self, changed: Iterable[int], awaited: Container[int], now: float) -> None:
        """Blame the optional wait on the `changed` devices from now on, if they are `awaited`."""
        for device in changed:
            if device in awaited:
                self._awaited_since.setdefault(device, now)
            elif device in self._awaited_since:
                self._delay_by_device[device] += now - self._awaited_since.pop(device)
                self._unreviewed.add(device)

    def rest(self, now: float) -> None:
        """End the current wait, if there is one."""
        if self._earning_since is not None:
            self._necessary_s += now - self._earning_since
            self._counted_until = now
        if self._spending_since is not None:
            self._optional_s += now - self._spending_since
            self._counted_until = now
        self._earning_since = None
        self._spending_since = None
        self.blame(list(self._awaited_since), awaited=(), now=now)

    @property
    def is_earning(self) -> bool:
        return self._earning_since is not None

    @property
    def spending_since(self) -> float:
        """The start of the current optional wait; infinite if there is none."""
        return math.inf if self._spending_since is None else self._spending_since

    @property
    def earned_s(self) -> float:
        """The total earnings before the current wait; infinite without a limit."""
        return math.inf if self._factor is None else self._factor * self._necessary_s

    @property
    def balance_s(self) -> float:
        """The balance before the current wait; infinite without a limit.

        It is negative if the server has woken up late, so that the next waits make up for that.
        """
        return INITIAL_BALANCE_S + self.earned_s - self._optional_s

    @property
    def empty_at(self) -> float:
        """The time at which the current optional wait has used up `balance_s`."""
        return self.spending_since + self.balance_s

    @property
    def unreserved_s(self) -> float:
        """The part of `balance_s` that may be spent before the end of the run."""
        if self._factor is None:
            return math.inf
        return self.balance_s - _RESERVED_SHARE * self.earned_s

    def new_delays(self) -> DelayMeasured | None:
        """Return a notice about the devices whose delay exceeds the necessary wait, or None.

        A device is reported again only once its delay has doubled.
        """
        reported = []
        for device in self._unreviewed:
            delay_s = self._delay_by_device[device]
            if delay_s >= max(self._notable_s, 2 * self._reported_s.get(device, 0)):
                self._reported_s[device] = delay_s
                reported.append(device)
        self._unreviewed = set()
        return self._report(reported)

    def all_delays(self, ignored: Set[int] = frozenset()) -> DelayMeasured | None:
        """Return a notice about all devices whose delay exceeds the necessary wait, or None."""
        delays = self._delay_by_device
        devices = delays.keys() - ignored
        return self._report([device for device in devices if delays[device] >= self._notable_s])

    def state(self) -> dict[str, Any]:
        """A copy of the totals between two waits, as JSON values."""
        return {
            "others_s": self._necessary_s,
            "delay_s": self._optional_s,
            "delay_by_device": list(self._delay_by_device.items()),
            "reported_s": list(self._reported_s.items()),
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        self._necessary_s = state["others_s"]
        self._optional_s = state["delay_s"]
        self._delay_by_device.update(state["delay_by_device"])
        self._reported_s = dict(state["reported_s"])

    @property
    def _notable_s(self) -> float:
        return max(_NOTABLE_DELAY_S, self._necessary_s)

    def _report(self, devices: list[int]) -> DelayMeasured | None:
        if not devices:
            return None
        longest_s = max(self._delay_by_device[device] for device in devices)
        return DelayMeasured(sorted(devices), longest_s, self._necessary_s)
