"""Debts: audits that wait for the private state of a suspended device.

The server cannot tell a crash or a bad link from an attacker that hides a wrong reply. A device
whose state does not arrive is therefore not banned, but suspended: its updates do not count, and
rounds do not wait for it. Once the state arrives, the audit is completed. A correct reply
reinstates the device, and a wrong one leads to the usual ban and rollback.

Withholding a state must not keep wrong updates in the model. `Lookback` recomputes the device's
stored replies at once, which needs no upload. If the debt is still open after the last round, it is
*overdue*, and `Rollback` removes every update of the device that the server cannot verify. That
extends the run, so `TrackedStates` keeps the device from becoming overdue again. A debt is waived
instead if its reply has passed, and only a harmless state after that reply is missing.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from comlad.algorithms.estimators import StateVectors
from comlad.rounds import StateRequest
from comlad_server.audit._confirmation import Confirmation
from comlad_server.audit._evidence import Case
from comlad_server.audit._tracked_states import TrackedStates
from comlad_server.audit._verifier import AuditVerdict
from comlad_server.coordinator import Coordinator, events
from comlad_server.events.defense import DeviceReinstated
from comlad_server.records import Finding
from comlad_server.rounds import Announce, Compute, FetchStates, Work

# Tracking can lose a state, as in a diverged run. To guarantee that the run ends, a server process
# does not reinstate a device that it has declared overdue this many times.
_MAX_OVERDUE = 2


@dataclass(frozen=True, eq=False)
class Debt:
    """An audit that is waiting for a state.

    Attributes:
        case: The reply, with any state that has already arrived.
        round: The round whose audit suspended the device.
        scale: The gradient magnitude that set the rounding tolerance at that time. It is kept so
            that a later rollback cannot narrow the tolerance.
        verdict: Set once the reply has turned out to be wrong.
    """

    case: Case
    round: int
    scale: float
    verdict: AuditVerdict | None = None


class Debts:
    """The open debts of a run, at most one per device. It suspends and reinstates the devices.

    Args:
        confirmation: Completes the audits.
        coordinator: The run's coordinator.
        findings: The run's list of findings, which `Sanctions` keeps up to date.
        tracked: Receives the states with which overdue debts are settled.

    Attributes:
        open: The debts, by device id.
        state_bytes: The size of the states that have arrived; the auditor resets it.
    """

    def __init__(
        self,
        confirmation: Confirmation,
        coordinator: Coordinator,
        findings: Sequence[Finding],
        tracked: TrackedStates,
    ) -> None:
        self.open: dict[int, Debt] = {}
        self.state_bytes = 0
        self._confirmation = confirmation
        self._coordinator = coordinator
        self._findings = findings
        self._tracked = tracked
        self._overdue_counts: Counter[int] = Counter()  # by device id, since the server started

    def add(self, debt: Debt) -> None:
        """Suspend a device, unless it is banned."""
        device = debt.case.device
        if device not in self._coordinator.roster.banned:
            self.open[device] = debt
            self._coordinator.handle(events.Suspended(device))

    def close(self, device: int) -> None:
        """End any debt of a device. It takes part again unless it is banned."""
        if self.open.pop(device, None) is not None:
            self._coordinator.handle(events.Reinstated(device))

    def wanted_states(self) -> list[StateRequest]:
        """The states with which devices can still settle their debts."""
        requests = []
        for device, debt in self.open.items():
            may_settle = self._overdue_counts[device] < _MAX_OVERDUE
            request = debt.case.next_request()
            if request is not None and debt.verdict is None and may_settle:
                requests.append(request)
        return requests

    def not_yet_overdue(self, last_round: int) -> list[int]:
        """The ascending ids of the devices that become overdue if the run ends with this round."""
        devices = []
        for device, debt in sorted(self.open.items()):
            if not self._is_overdue(debt) and not self._is_harmless(debt, last_round):
                devices.append(device)
        return devices

    def declare_overdue(self, last_round: int) -> list[int]:
        """Count the debts of `not_yet_overdue` as overdue, and return their devices."""
        devices = self.not_yet_overdue(last_round)
        self._overdue_counts.update(devices)
        return devices

    def waive_harmless(self, last_round: int) -> None:
        """At the end of the run, close the debts that cannot hide a wrong update."""
        for device, debt in list(self.open.items()):
            if not self._is_overdue(debt) and self._is_harmless(debt, last_round):
                self.close(device)

    def collect(self, *, waits: bool = False) -> Iterator[Work]:
        """Complete the audits whose states have arrived, and reinstate the devices that pass.

        A wrong reply only sets `Debt.verdict`, because a ban must be recorded with a round.

        Args:
            waits: Wait for the unfinished uploads.
        """
        while requests := self.wanted_states():
            fetch = FetchStates(requests, waits=waits)
            yield fetch
            if not fetch.states:
                return
            for device, state in fetch.states.items():
                yield from self._settle(self.open[device], state)

    def _settle(self, debt: Debt, state: StateVectors) -> Iterator[Work]:
        """Continue an audit with the state that has arrived."""
        device = debt.case.device
        self.state_bytes += sum(vector.nbytes for vector in state.values())
        case = debt.case.with_next_state(state)
        verdict = AuditVerdict(debt.scale)

        def verify() -> None:
            nonlocal verdict
            verdict = self._confirmation.verify(case, debt.scale)

        yield Compute(verify, is_long=True)
        if verdict.needs_after:
            self.open[device] = replace(debt, case=case)
        elif verdict.reason:
            self.open[device] = replace(debt, case=case, verdict=verdict)
        else:
            yield from self._tracked.advance(case)
            self.close(device)
            yield Announce(DeviceReinstated(device=device, round=debt.round))

    def _is_harmless(self, debt: Debt, last_round: int) -> bool:
        """Return True if a reply has passed, and the missing state after it can expose nothing.

        In general, that state can expose a device that has forged earlier states too. However, no
        planned round uses the last state, and a tracked device has already passed a complete audit.
        """
        if debt.case.before is None:
            return False
        return debt.round == last_round or debt.case.device in self._tracked.devices

    def _is_overdue(self, debt: Debt) -> bool:
        findings = [finding for finding in self._findings if finding.device == debt.case.device]
        return any(each.kind == "overdue" and each.round >= debt.round for each in findings)
