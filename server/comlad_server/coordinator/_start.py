"""The policy that decides when a run starts or resumes although devices are absent."""

import math
from collections.abc import Set
from functools import cached_property

from comlad.rounds.device_settings import SHORTEST_DEADLINE_S
from comlad_server.coordinator._account import INITIAL_BALANCE_S, WaitAccount
from comlad_server.coordinator._exchanges import LONGEST_SILENCE_S
from comlad_server.coordinator._tally import TallyPolicy


class StartPolicy:
    """Decides when the first round of a server may open.

    A run starts as soon as all devices are connected. With [devices] quorum, it also starts once
    that many devices have been connected for 10 s, if the aggregator needs no more. Without a
    quorum, a resumed run also starts:

    - once all devices that were present at the checkpoint have been connected for 10 s;
    - once enough devices for a round have been connected for 60 s.

    [devices] deadline_s replaces these durations. The last two rules always wait at least 10 s,
    because a device that has lost its server pauses for seconds between attempts to reconnect. In a
    resumed run, all three waits are optional, so they also end when the waiting account is empty.

    A new run without a quorum gives its last f devices ten minutes, plus b times the wait for the
    others, if those suffice for a round. People may start the devices hours apart, so this wait is
    kept out of the account.

    With [devices] too_few = "wait", a first start also needs the devices in `always_await`. If
    every round needs all devices, a resumed run starts at once, because the round does the waiting.
    Its devices then need not be connected at the same time.

    Each rule has its own timer, so attackers cannot postpone a start by connecting and leaving.

    Args:
        was_absent: The devices that were absent at the checkpoint, or have been added since; None
            for a first start.
    """

    def __init__(
        self, policy: TallyPolicy, account: WaitAccount, was_absent: Set[int] | None
    ) -> None:
        settings = policy.devices
        self._policy = policy
        self._settings = settings
        self._account = account
        self._was_absent = was_absent
        self.is_resume = was_absent is not None
        self._indispensable = settings.indispensable
        self._start_times: dict[str, float] = {}  # by the name of each rule that currently holds
        self._began_at = math.inf  # the time of the first review
        self._last_devices_due_at = math.inf  # for a first start

    def starts_at(self, connected: Set[int], excluded: Set[int], now: float) -> float:
        """Update the timers, and return the start time if nothing changes; it may be infinite."""
        settings = self._settings
        self._began_at = min(self._began_at, now)
        # Count instead of listing the absent devices, because this runs for every join.
        absent_excluded_count = len(excluded) - len(connected & excluded)
        absent_count = settings.member_count - len(connected) - absent_excluded_count
        if absent_count == 0:
            return now

        if self._was_absent is not None and len(self._indispensable) == settings.member_count:
            return now
        # Only a first start requires these devices.
        required = self._indispensable - excluded
        if self._was_absent is None and not required <= connected:
            self._start_times = {}
            return math.inf

        waits_s = self._rules_that_hold(connected, excluded, absent_count)
        lacks_last_devices = self._lacks_only_last_devices(connected, excluded)
        if lacks_last_devices and self._outweigh_attackers(connected):
            waits_s["all but f"] = self._wait_for_last_devices_s(now)

        # A rule keeps its timer for as long as it holds.
        start_times = {}
        for rule, wait_s in waits_s.items():
            start_times[rule] = self._start_times.get(rule, now + wait_s)
        self._start_times = start_times
        if not start_times:
            self._account.rest(now)
            return math.inf

        if self._was_absent is None:
            return min(start_times.values())
        self._account.spend(now)
        return min(self._account.empty_at, *start_times.values())

    def _rules_that_hold(
        self, connected: Set[int], excluded: Set[int], absent_count: int
    ) -> dict[str, float]:
        """Return the waiting time of each rule that currently allows a start, by its name."""
        settings = self._settings
        waits_s = {}
        if settings.quorum is not None:
            if self._suffice_for_round(connected, excluded):  # a round needs the quorum too
                waits_s["quorum"] = settings.deadline_s or SHORTEST_DEADLINE_S
        elif self._was_absent is not None:
            absent_before = self._was_absent - excluded
            still_absent_count = len(absent_before) - len(connected & absent_before)
            if absent_count == still_absent_count:
                waits_s["all are back"] = self._resume_wait_s(default=SHORTEST_DEADLINE_S)

            if self._suffice_for_round(connected, excluded):
                waits_s["enough are back"] = self._resume_wait_s(default=INITIAL_BALANCE_S)
        return waits_s

    def _lacks_only_last_devices(self, connected: Set[int], excluded: Set[int]) -> bool:
        """Return True if this is a first start, and all absent devices may be attackers."""
        if self._was_absent is not None or self._settings.wait_budget is None:
            return False
        if not self._settings.lacks_only_spare_devices(connected):
            return False
        return self._suffice_for_round(connected, excluded)

    def _outweigh_attackers(self, connected: Set[int]) -> bool:
        """Return False if verified sample counts show that a round needs an absent device."""
        settings = self._settings
        if settings.samples is None or self._policy.weigh is None:
            return True
        weighting = self._policy.weigh(self._verified_samples, settings)
        return weighting.weight_of(connected) > 2 * weighting.byzantine_weight()

    @cached_property
    def _verified_samples(self) -> dict[int, int]:
        samples = self._settings.samples
        assert samples is not None
        return {device: samples[device] for device in self._settings.members}

    def _wait_for_last_devices_s(self, now: float) -> float:
        """Return the remaining wait. A device that leaves and returns does not restart it."""
        earned_s = (self._settings.wait_budget or 0.0) * (now - self._began_at)
        due_at = now + LONGEST_SILENCE_S + earned_s
        self._last_devices_due_at = min(self._last_devices_due_at, due_at)
        return max(self._last_devices_due_at - now, SHORTEST_DEADLINE_S)

    def _suffice_for_round(self, connected: Set[int], excluded: Set[int]) -> bool:
        usable_count = len(connected) - len(connected & excluded)
        return self._policy.can_draw(usable_count, len(excluded))

    def advice(self, now: float) -> str:
        """Return a sentence for the log that says when the run will start."""
        if self._start_times:
            remaining_s = min(self._start_times.values()) - now
            seconds = max(math.ceil(remaining_s), 1)
            return f"the run starts in at most {seconds} s"
        return "start the missing devices, or check [devices] quorum and always_await"

    def _resume_wait_s(self, default: float) -> float:
        wait_s = self._settings.deadline_s or default
        return max(wait_s, SHORTEST_DEADLINE_S)
