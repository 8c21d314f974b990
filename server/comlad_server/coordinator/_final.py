"""The policy that decides how long a run waits for devices to confirm its final model.

The wait ends after [devices] final_wait_s at the latest, or by default 600 s after the last
progress of a download. Until then, a device that has asked for the model is awaited while it makes
progress, as in a round (see `_exchanges.py`):

- It may be silent for 60 s. Within that time, it may be disconnected for 5 s, or for as long as its
  download has lasted.
- Its download counts if it reaches [devices] min_bytes_per_s. Only a limited number of bytes
  counts, so an attacker that trickles cannot prolong the wait forever.
- Its computation counts for up to ten times the median time to confirm the model, or ten times the
  duration of the last round if that is longer.
- The wait for the f slowest devices is limited by [devices] wait_budget.

The last two limits do not apply if f is 0, or to the devices in [devices] always_await.

A run with `rounds = 0` has no other result than the devices' reports. Until [devices] final_wait_s,
it therefore waits for the devices that `quorum` or `always_await` requires, even if they have left.

With [devices] too_few = "wait", an indispensable device is awaited even while it is disconnected or
silent, and only an explicit final_wait_s ends that wait.

All timers start with the wait, so that attackers gain nothing by joining one after another.
"""

import math
from collections.abc import Iterable, Mapping, Set

from comlad.rounds import Devices
from comlad_server.coordinator._exchanges import Progress
from comlad_server.coordinator._stragglers import DelayAccount
from comlad_server.coordinator.events import Action, Delivering, MayFinish, Process, Transfer

# Without [devices] final_wait_s, the wait ends this long after the last progress of a download.
_LONGEST_WAIT_S = 600.0
# The shortest time for which a disconnected device is awaited.
_RECONNECT_WAIT_S = 5.0
# The interval between notices about the awaited devices.
_NOTICE_S = 30.0


class FinalWait:
    """The devices that want the final model, and the wait for them from `begin` on.

    Attributes:
        missing: The devices that have asked for the model, and have not confirmed it.
        wakeup: The time of the next `review`.
    """

    def __init__(self, settings: Devices, delays: DelayAccount) -> None:
        self.missing: set[int] = set()
        self.wakeup = math.inf
        self._settings = settings
        self._indispensable = settings.indispensable
        self._delays = delays
        self._began_at: float | None = None
        self._needs_reports = False
        self._confirmed_s: dict[int, float] = {}  # the time that each device needed
        self._left_at: dict[int, float] = {}  # when each disconnected, missing device left
        self._progress: dict[int, Progress] = {}
        self._given_up: set[int] = set()  # devices that are never awaited again
        self._last_round_s = 0.0  # the time that the last round needed without its slowest devices
        self._budget_end: float | None = None
        self._next_notice = -math.inf

    @property
    def has_begun(self) -> bool:
        return self._began_at is not None

    @property
    def received(self) -> Set[int]:
        """The devices that have confirmed the model."""
        return self._confirmed_s.keys()

    def begin(self, now: float, *, needs_reports: bool = False) -> None:
        """Start the wait. Devices that left earlier get the full time to reconnect."""
        self._began_at = now
        self._needs_reports = needs_reports
        self._last_round_s = self._delays.latest_others_s
        self._left_at = dict.fromkeys(self._left_at, now)
        self.wakeup = now

    def review(self, excluded: Set[int], now: float) -> list[Action]:
        """Decide whether the wait ends now, and set `wakeup`."""
        assert self._began_at is not None
        end = self._latest_end()
        timeouts = self._timeouts()
        self._given_up.update(device for device in timeouts if timeouts[device] <= now)
        # A disconnected device is not given up for good: it is awaited again if it reconnects.
        for device in self._left_at.keys() & timeouts.keys():
            reconnect_s = max(_RECONNECT_WAIT_S, self._download_s(device))
            timeouts[device] = min(timeouts[device], self._left_at[device] + reconnect_s)
        timeouts.update(dict.fromkeys(self._required(), math.inf))

        indispensable = (self._indispensable & self.missing) - excluded
        timeouts |= dict.fromkeys(indispensable, math.inf)
        if indispensable and self._settings.final_wait_s is None:
            end = math.inf

        awaited = sorted(device for device in timeouts if timeouts[device] > now)
        if not awaited or now >= end:
            self.wakeup = math.inf
            return [MayFinish()]

        actions: list[Action] = []
        if now >= self._next_notice:
            actions.append(Delivering(awaited))
            self._next_notice = now + _NOTICE_S
        first_timeout = min(timeouts[device] for device in awaited)
        self.wakeup = min(end, self._next_notice, first_timeout)

        # Once only the f slowest devices remain, the waiting budget starts to run.
        if self._budget_end is None and len(awaited) <= self._settings.tolerated:
            self._delays.add_others(now - self._began_at)
            self._budget_end = now + self._delays.budget_s
            self.wakeup = now
        return actions

    def joined(self, process: Process, wants_model: bool, now: float) -> None:
        """Note whether the latest stream of these devices asks for the model."""
        self._forget(process)
        if wants_model:
            self.missing.update(device for device in process if device not in self._confirmed_s)
        self.wakeup = now

    def left(self, devices: Iterable[int], now: float) -> None:
        for device in self.missing.intersection(devices):
            self._left_at.setdefault(device, now)
        self.wakeup = now

    def confirmed(self, process: Process, now: float) -> None:
        """Note a confirmation. Only the first one of a device counts."""
        seconds = 0.0 if self._began_at is None else now - self._began_at
        for device in process:
            self._confirmed_s.setdefault(device, seconds)
        self._forget(process)
        self.wakeup = now

    def credit_computation(self, process: Process, now: float) -> None:
        """Credit the claim that a process is still evaluating the model."""
        for device in self.missing.intersection(process):
            self._progress_of(device).credit_computation(now)

    def credit_transfers(self, transfers: Mapping[Process, Transfer], now: float) -> None:
        """Credit the progress of the downloads."""
        # Until half of the devices have confirmed, the server's own link may be the bottleneck.
        half_have_confirmed = self._typical_s() < math.inf
        sharing_count = 1 if half_have_confirmed else len(transfers)
        for process, transfer in transfers.items():
            for device in self.missing.intersection(process) - self._given_up:
                self._progress_of(device).credit_transfer(transfer, now, sharing_count)

    def _latest_end(self) -> float:
        """The time at which the wait ends unless a download makes further progress."""
        assert self._began_at is not None
        if self._settings.final_wait_s is not None:
            return self._began_at + self._settings.final_wait_s
        longest_download_s = max(map(self._download_s, self._progress), default=0.0)
        return self._began_at + longest_download_s + _LONGEST_WAIT_S

    def _download_s(self, device: int) -> float:
        """The time from the start of the wait to the last progress of a device's download."""
        assert self._began_at is not None
        transferred_at = self._progress_of(device).transferred_at
        return 0.0 if transferred_at is None else transferred_at - self._began_at

    def _required(self) -> Set[int]:
        """The missing devices without whose reports an evaluation would fail."""
        if not self._needs_reports:
            return set()
        if len(self._confirmed_s) < (self._settings.quorum or 0):
            return self.missing
        return self.missing.intersection(self._settings.always_await)

    def _forget(self, process: Process) -> None:
        self.missing.difference_update(process)
        for device in process:
            self._left_at.pop(device, None)

    def _progress_of(self, device: int) -> Progress:
        assert self._began_at is not None
        if device not in self._progress:
            self._progress[device] = Progress(self._began_at, self._settings.min_bytes_per_s)
        return self._progress[device]

    def _timeouts(self) -> dict[int, float]:
        """The time at which each remaining device is given up, unless it makes progress."""
        settings = self._settings
        # A straggler must finish its last round before it can take the model.
        typical_s = max(self._typical_s(), self._last_round_s)
        budget_end = math.inf if self._budget_end is None else self._budget_end

        timeouts = {}
        for device in self.missing - self._given_up:
            progress = self._progress_of(device)
            if settings.tolerated == 0 or device in settings.always_await:
                timeouts[device] = progress.times_out_at(median_reply_s=math.inf)
            else:
                timeouts[device] = min(progress.times_out_at(typical_s), budget_end)
        return timeouts

    def _typical_s(self) -> float:
        """Return the median time to confirm the model; infinite until it is known.

        Attackers may be the majority of the devices that ask for the model. A lower rank therefore
        replaces the median if the median is among the f slowest devices. The result is 0 if at most
        f devices have asked.
        """
        times = sorted(self._confirmed_s.values())
        still_working = self.missing.difference(self._given_up, self._left_at)
        device_count = len(times) + len(still_working)
        median_rank = (device_count - 1) // 2
        highest_trusted_rank = device_count - 1 - self._settings.tolerated
        rank = min(median_rank, highest_trusted_rank)
        if rank < 0:
            return 0.0
        return times[rank] if rank < len(times) else math.inf
