"""The policy for devices that become available while a round is open.

With [devices] per_round, such a device takes a free place in a short draw. That is safe even though
attackers can choose when to return, because a short draw already expects all of them.

A process answers each round once, so a device cannot be asked if its process has already replied.
The device then counts as if it had declined. A round that needs it is skipped, and the run goes on.
"""

from collections.abc import Iterable

from comlad_server.coordinator._cohort import MutableCohort, ReplyStatus
from comlad_server.coordinator._exchanges import Exchanges
from comlad_server.coordinator._tally import TallyPolicy
from comlad_server.coordinator.inputs import Process


class Latecomers:
    """Lets devices into the open round. The coordinator then sends it to their processes."""

    def __init__(self, exchanges: Exchanges) -> None:
        self._exchanges = exchanges
        self._excused: set[int] = set()  # the devices that were too late for any round so far

    def fill_draw(self, cohort: MutableCohort, policy: TallyPolicy) -> list[int]:
        """Give the free places of a short draw to connected devices, and return their ids."""
        free_count = policy.devices.participants - len(cohort.devices)
        if free_count <= 0:
            return []

        candidates = []
        for device in sorted(self._exchanges.connected.keys() - cohort.devices):
            if cohort.status(device) is ReplyStatus.IDLE and not self._is_busy(device, cohort):
                candidates.append(device)
        added = candidates[:free_count]
        cohort.add(added)
        return added

    def excuse(
        self, processes: Iterable[Process], cohort: MutableCohort, policy: TallyPolicy
    ) -> set[int]:
        """Decline the round for the devices that these processes can no longer be asked about.

        Returns:
            The ids of these devices.
        """
        unsent = cohort.with_status(ReplyStatus.UNSENT)
        too_late: set[int] = set()
        for process in processes:
            if cohort.any_replied(process):
                too_late.update(device for device in process if device in unsent)

        if too_late and policy.needs_attackers:
            # Two attackers can rejoin as one process at will, and would use up all rounds.
            too_late -= self._excused
        self._excused |= too_late
        cohort.excuse(too_late)
        return too_late

    def _is_busy(self, device: int, cohort: MutableCohort) -> bool:
        """Return True if a device's process works on the open round, so its slots are fixed."""
        exchange = self._exchanges.owed.get(self._exchanges.connected[device])
        return exchange is not None and exchange.round == cohort.round
