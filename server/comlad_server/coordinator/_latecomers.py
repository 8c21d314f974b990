"""The policy for devices that become available while a round is open.

With [devices] per_round, such a device takes a free place in a short draw. That is safe even though
attackers can choose when to return, because a short draw already expects all of them.
"""

from comlad_server.coordinator._cohort import MutableCohort, ReplyStatus
from comlad_server.coordinator._exchanges import Exchanges
from comlad_server.coordinator._tally import TallyPolicy


class Latecomers:
    """Lets devices into the open round. The coordinator then sends it to their processes."""

    def __init__(self, exchanges: Exchanges) -> None:
        self._exchanges = exchanges

    def fill_draw(self, cohort: MutableCohort, policy: TallyPolicy) -> list[int]:
        """Give the free places of a short draw to connected devices, and return their ids."""
        free_count = policy.devices.participants - len(cohort.devices)
        if free_count <= 0:
            return []

        candidates = []
        for device in sorted(self._exchanges.connected):
            if cohort.status(device) is ReplyStatus.IDLE and not self._is_busy(device, cohort):
                candidates.append(device)
        added = candidates[:free_count]
        cohort.add(added)
        return added

    def _is_busy(self, device: int, cohort: MutableCohort) -> bool:
        """Return True if a device's process works on the open round, so its slots are fixed."""
        exchange = self._exchanges.owed.get(self._exchanges.connected[device])
        return exchange is not None and exchange.round == cohort.round
