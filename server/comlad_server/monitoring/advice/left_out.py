"""Name the devices that rounds have left out because of [devices] wait_budget."""

from collections.abc import Set

from comlad.errors import Notice
from comlad_server.records.events.text import NAT_ADVICE, format_devices
from comlad_server.records.round_record import RoundRecord
from comlad_server.records.totals import Totals


class LeftOutDevices:
    """Warns when a device is left out for the first time, and sums up after the run.

    It never names the `attackers`, which the experiment has configured.
    """

    def __init__(self, attackers: Set[int]) -> None:
        self._attackers = attackers
        self._named: set[int] = set()

    def new_warnings(self, record: RoundRecord) -> list[Notice]:
        """Name the devices that this round is the first to leave out."""
        slow = record.participation.left_out.difference(record.failures)
        devices = sorted(slow - self._attackers - self._named)
        if not devices:
            return []
        self._named.update(devices)
        problem = f"round {record.round} did not wait for {format_devices(devices)}"
        return [self._warning(problem, devices)]

    def summary(self, totals: Totals) -> list[Notice]:
        """Name all devices that were left out, including in the rounds before a restart."""
        counts = {
            record.device: record.sums.left_out
            for record in totals.by_device
            if record.sums.left_out and record.device not in self._attackers
        }
        if not counts:
            return []

        devices = sorted(counts)
        rounds = f"up to {max(counts.values()):,} of {totals.rounds:,} rounds"
        return [self._warning(f"{rounds} did not wait for {format_devices(devices)}", devices)]

    def _warning(self, problem: str, devices: list[int]) -> Notice:
        """Add the cause and the fix to a problem.

        Warns:
            devices-left-out: Rounds closed without slow devices, to limit the delay that attackers
                can cause. Data that only these devices have is underrepresented in the model.
                Fix: Raise `devices.wait_budget`, or list devices that you trust in
                `devices.always_await`. If a NAT drops idle connections, lower `--keepalive`.
        """
        text = (
            f"{problem}, to limit the delay; to wait for slow devices, raise [devices] "
            f"wait_budget, or list those that you trust in always_await; {NAT_ADVICE}"
        )
        return Notice("devices-left-out", text, devices=tuple(devices))
