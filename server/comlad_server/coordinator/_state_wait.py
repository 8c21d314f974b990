"""The policy that decides how long an audit waits for the private states of devices.

The wait follows the rule in `_account.py`. It is necessary while more than f devices upload a state
or compute the open round, because such a round could not close anyway. A device is also given up
once it is silent or disconnected. The audit then suspends it until its state arrives.
"""

import math

from comlad.rounds import Devices
from comlad_server.coordinator._account import WaitAccount
from comlad_server.coordinator._exchanges import SILENCE_S, Exchanges
from comlad_server.coordinator.events import StatesMissing

# The longest wait for a disconnected device; comlad-device pauses for up to 8 s.
_RECONNECT_S = 10.0
# Before the last round, a late state costs only a short suspension. An audit then takes no more
# than this from the account's initial balance.
_INITIAL_SHARE_S = 5.0


class StateWait:
    """The wait of one audit, from `now` on.

    Attributes:
        missing: The driver's latest description of the unfinished uploads.
        wakeup: The time at which `is_over` must be called again.
    """

    def __init__(
        self, settings: Devices, exchanges: Exchanges, account: WaitAccount, now: float
    ) -> None:
        self.missing = StatesMissing(frozenset())
        self.wakeup = now
        self._settings = settings
        self._exchanges = exchanges
        self._account = account
        self._began_at = now
        self._disconnected_at: dict[int, float] = {}

    def is_over(self, now: float, *, is_round_busy: bool) -> bool:
        """Decide whether the wait ends now, and set `wakeup`.

        Args:
            is_round_busy: The open round is waiting for an honest device.
        """
        devices = self.missing.awaited | self.missing.uploading
        timeouts = {device: self._timeout(device, now) for device in devices}
        uploading = {device for device in devices if timeouts[device] > now}
        awaited = uploading & self.missing.awaited
        if not awaited:
            return True
        self.wakeup = min(timeouts[device] for device in uploading)

        is_trusted = not self._settings.exempt_from_budget.isdisjoint(awaited)
        has_honest_upload = self._exchanges.count_connected(uploading) > self._settings.spare_count
        if is_round_busy or is_trusted or has_honest_upload:
            self._account.earn(now)
            if is_round_busy:  # the round's devices may fall silent
                self.wakeup = min(self.wakeup, now + SILENCE_S)
            return False

        self._account.spend(awaited, now)
        end = self._account.spending_since + self._budget_s
        self.wakeup = min(self.wakeup, end)
        return now >= end

    @property
    def _budget_s(self) -> float:
        account = self._account
        if self.missing.is_last_round:  # a missing state would extend the run, or cause a rollback
            return account.balance_s
        return min(account.unreserved_s, account.earned_s + _INITIAL_SHARE_S)

    def _timeout(self, device: int, now: float) -> float:
        """Return the time at which a device is given up, unless it shows a sign of life."""
        deadline_s = self._settings.deadline_s
        # An honest device may first have to finish its next reply.
        silence_s = SILENCE_S if deadline_s is None else 2 * deadline_s
        if device not in self.missing.awaited:
            # A suspended device gets no new time in each audit. Otherwise, a dead one would count
            # as uploading forever, and the delays of f attackers would earn time.
            is_connected = device in self._exchanges.connected
            return self._exchanges.active_at(device) + silence_s if is_connected else now

        silent_at = max(self._exchanges.active_at(device), self._began_at) + silence_s

        gone_at = math.inf
        if device in self._exchanges.connected:
            self._disconnected_at.pop(device, None)
        else:
            gone_at = self._disconnected_at.setdefault(device, now) + _RECONNECT_S
        return min(silent_at, gone_at)
