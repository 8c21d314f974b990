"""The policy that decides how long a run waits for devices to confirm its final model.

The wait follows the rule in `_account.py`, and may spend the account's reserve. A device that has
asked for the model is also given up once it is silent, or has been disconnected for too long.
Even without a budget, a device that the last round did not wait for gets at most ten minutes.

Two settings make the run wait longer for a device, even after it has left:

- With `rounds = 0`, the devices' reports are the only result. A device that `quorum` or
  `always_await` requires may then be silent for ten minutes.
- With [devices] too_few = "wait", an indispensable device is awaited without limit.
"""

import math
from collections.abc import Iterable, Set

from comlad.rounds.device_settings import Devices
from comlad_server.coordinator._account import WaitAccount
from comlad_server.coordinator._exchanges import LONGEST_SILENCE_S, SILENCE_S, Exchanges
from comlad_server.coordinator._timers import Timers
from comlad_server.coordinator.inputs import Process
from comlad_server.coordinator.outputs import Action, FinalModelPending, MayFinish

# The shortest time for which a disconnected device is awaited.
_RECONNECT_WAIT_S = 5.0
# The interval between notices about the awaited devices.
_NOTICE_S = 30.0


class FinalWait:
    """The devices that want the final model, and the wait for them from `begin` on.

    Attributes:
        missing: The devices that have asked for the model, and have not confirmed it.
        received: The devices that have confirmed the model.
        wakeup: The time of the next `review`.
    """

    def __init__(self, settings: Devices, exchanges: Exchanges, account: WaitAccount) -> None:
        self.missing: set[int] = set()
        self.received: set[int] = set()
        self.wakeup = math.inf
        self._settings = settings
        self._exchanges = exchanges
        self._account = account
        self._began_at: float | None = None
        self._needs_reports = False
        self._left_at: dict[int, float] = {}  # when each disconnected, missing device left
        self._next_notice = -math.inf
        self._indispensable = settings.indispensable
        self._exempt = settings.exempt_from_budget

        # As of the last review:
        self._timeouts = Timers()  # for the awaited devices
        self._connected: set[int] = set()  # the awaited devices that are connected
        self._necessary: set[int] = set()  # the awaited devices that are exempt from the budget
        self._excluded: Set[int] = set()
        self._needs_all_reports = False

    @property
    def has_begun(self) -> bool:
        return self._began_at is not None

    def begin(self, now: float, *, needs_reports: bool = False) -> None:
        """Start the wait. Devices that left earlier get the full time to reconnect."""
        self._began_at = now
        self._needs_reports = needs_reports
        self._left_at = dict.fromkeys(self._left_at, now)
        self._exchanges.mark_changed(self.missing)
        self._account.rest(now)
        self.wakeup = now

    def review(self, excluded: Set[int], now: float) -> list[Action]:
        """Decide whether the wait ends now, and set `wakeup`."""
        self._update(excluded, now)
        awaited = self._timeouts.devices

        end = math.inf
        if len(self._connected) > self._settings.spare_count or self._necessary:
            self._account.earn(now)
        else:
            self._account.spend(now)  # `final-model-undelivered` names the devices instead
            end = self._account.empty_at

        if not awaited or now >= end:
            self._account.rest(now)
            self.wakeup = math.inf
            return [MayFinish()]

        actions: list[Action] = []
        if now >= self._next_notice:
            actions.append(FinalModelPending(sorted(awaited)))
            self._next_notice = now + _NOTICE_S
        self.wakeup = min(end, self._next_notice, self._timeouts.earliest())
        return actions

    def joined(self, process: Process, wants_model: bool, now: float) -> None:
        """Note whether the latest stream of these devices asks for the model."""
        self._forget(process)
        if wants_model:
            self.missing.update(set(process) - self.received)
        self.wakeup = now

    def left(self, devices: Iterable[int], now: float) -> None:
        for device in self.missing.intersection(devices):
            self._left_at.setdefault(device, now)
        self.wakeup = now

    def confirmed(self, process: Process, now: float) -> None:
        self.received.update(process)
        self._forget(process)
        self.wakeup = now

    def banned(self, device: int, now: float) -> None:
        """Stop expecting a confirmation, because the server refuses this device for good."""
        self._forget((device,))
        self.wakeup = now

    def _update(self, excluded: Set[int], now: float) -> None:
        """Bring the awaited devices up to date, visiting only those that have changed."""
        changed = self._exchanges.take_changed()
        has_quorum = len(self.received) >= self._settings.required_replies
        needs_all_reports = self._needs_reports and not has_quorum
        if needs_all_reports != self._needs_all_reports or excluded != self._excluded:
            changed |= self.missing
        self._needs_all_reports = needs_all_reports
        self._excluded = excluded

        timeouts = {device: self._timeout(device) for device in changed & self.missing}
        self._timeouts.replace(changed, timeouts)
        changed |= self._timeouts.pop_due(now)

        awaited = self._timeouts.devices & changed
        self._connected -= changed
        self._connected.update(device for device in awaited if device not in self._left_at)
        self._necessary -= changed
        self._necessary.update(filter(self._is_necessary, awaited))

    def _timeout(self, device: int) -> float:
        """Return the time at which a device is given up, unless it shows a sign of life."""
        assert self._began_at is not None
        if self._is_indispensable(device):
            return math.inf
        active_at = max(self._exchanges.active_at(device), self._began_at)
        if self._is_required(device):
            return active_at + LONGEST_SILENCE_S

        timeout = active_at + SILENCE_S
        if self._may_be_stuck(device):
            timeout = min(timeout, self._began_at + LONGEST_SILENCE_S)
        if device in self._left_at:  # it gets as long to return as it has worked
            reconnect_s = max(_RECONNECT_WAIT_S, active_at - self._began_at)
            timeout = min(timeout, self._left_at[device] + reconnect_s)
        return timeout

    def _may_be_stuck(self, device: int) -> bool:
        """Return True if a device still owes a reply, and no budget limits the wait for it.

        A blocked script shows signs of life forever.
        """
        settings = self._settings
        if settings.wait_budget is not None or device in settings.always_await:
            return False
        return self._exchanges.owes_reply(device)

    def _is_necessary(self, device: int) -> bool:
        return device in self._exempt or self._is_required(device) or self._is_indispensable(device)

    def _is_required(self, device: int) -> bool:
        """Return True if an evaluation would fail without the report of a device."""
        if self._needs_all_reports:
            return True
        return self._needs_reports and device in self._settings.always_await

    def _is_indispensable(self, device: int) -> bool:
        return device in self._indispensable and device not in self._excluded

    def _forget(self, process: Process) -> None:
        self.missing.difference_update(process)
        for device in process:
            self._left_at.pop(device, None)
        self._exchanges.mark_changed(process)
