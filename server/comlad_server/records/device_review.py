"""Review the devices of a run: complete their records, and find those that the metrics cover.

The summary, `comlad report`, `comlad watch` and the dashboard all show a `DeviceReview`.
"""

from collections.abc import Collection, Mapping
from types import MappingProxyType
from typing import Any

from comlad.config.arguments import describe_devices
from comlad.rounds.device_settings import Devices
from comlad.rounds.roles import fixed_attackers
from comlad.system.printable import printable
from comlad_server.ledger.accounts import ATTACHED
from comlad_server.records.coverage import Coverage
from comlad_server.records.device_record import DeviceRecord, DeviceRow
from comlad_server.records.summary import ReportedMetrics
from comlad_server.records.totals import Totals

# The number of devices, or of groups of devices, that a warning describes one by one.
MAX_DESCRIBED = 4


class DeviceReview:
    """Describes the devices of a run after the rounds in `totals`.

    Args:
        totals: The totals of the run.
        devices: The run's [devices] table.
        seed: The run's seed, which selects the simulated attackers.
        experiment: The tables of the run's experiment.

    Attributes:
        records: A complete copy of each device's record, which later rounds do not change.
        active: The devices that are not retired.
        participating: The active devices that are not banned.
        attackers: The devices that the experiment makes Byzantine in every round.
        expected: The participating devices without these attackers.
        has_final_metrics: Whether the latest site metrics describe the last model.
    """

    def __init__(
        self,
        totals: Totals,
        devices: Devices,
        seed: int,
        experiment: Mapping[str, Any] = MappingProxyType({}),
    ) -> None:
        self.traffic = totals.ledger.summary()
        self.totals = totals
        self.devices = devices
        self.experiment = experiment
        self.retired = frozenset(devices.retired)
        self.active = frozenset(range(totals.devices)) - self.retired

        weights = {
            record.device: record.sums.weight
            for record in totals.by_device
            if record.sums.weight is not None
        }
        if totals.steps and not weights:  # the updates are unweighted
            weights = dict.fromkeys(self.active, 1)
        self.participating = self.active.difference(totals.excluded)
        self._weights = {device: weights[device] for device in self.participating & weights.keys()}
        self._total_weight = sum(self._weights.values())

        # Banned devices and simulated attackers are not expected to reply.
        self.attackers = fixed_attackers(devices, seed)
        self.expected = self.participating - self.attackers
        self.has_final_metrics = totals.sites.get("rounds") == totals.rounds

        self._bans = {finding.device: finding for finding in totals.findings if finding.is_ban}
        self.records = [self._completed(record) for record in totals.by_device]

    @property
    def rows(self) -> list[DeviceRow]:
        """The key `site_table` of summary.json."""
        return [DeviceRow.of(record) for record in self.records]

    def coverage(self) -> dict[str, Coverage]:
        """The coverage of each of the latest combined site metrics, by the metric's name."""
        samples = {device: self.records[device].samples for device in self.active}
        reporters = self.totals.sites.get("reporters", {})
        return {name: Coverage.of_devices(devices, samples) for name, devices in reporters.items()}

    def uncovered(self) -> frozenset[int]:
        """The devices that were asked for the latest site metrics, but have reported none."""
        totals = self.totals
        reporters = totals.sites.get("reporters")
        asks_everybody = self.devices.per_round is None
        if not reporters or not (self.has_final_metrics or asks_everybody):
            return frozenset()
        return self.expected.difference(reporters[self.widest_metric()])

    def reported_metrics(self) -> ReportedMetrics | None:
        """The devices' latest combined metrics and their coverage; None if there are none."""
        latest = self.totals.sites
        return ReportedMetrics(**latest, coverage=self.coverage()) if latest else None

    def widest_metric(self) -> str:
        """The site metric with the most reporters. A single device can invent further metrics."""
        reporters: Mapping[str, list[int]] = self.totals.sites["reporters"]
        return max(reporters, key=lambda name: len(reporters[name]))

    def _completed(self, summed: DeviceRecord) -> DeviceRecord:
        totals = self.totals
        device = summed.device
        record = summed.shown()
        record.name = self.devices.name_of(device)
        record.is_retired = device in self.retired
        record.has_left = device in totals.by_device.disconnected and summed.sums.missed > 0
        record.influence = totals.by_device.updates.influence(summed.sums.updates)
        record.bytes = {
            direction: {
                layer: counts[device] for layer, counts in layers.items() if layer != ATTACHED
            }
            for direction, layers in self.traffic.total.devices.items()
        }

        if device in self._weights:
            record.weight = self._weights[device] / self._total_weight
        if device in self._bans:
            record.caught = printable(self._bans[device].description)
        return record


def name_devices(ids: Collection[int], devices: Devices) -> str:
    """Name some devices in a sentence: "device 2", "device 2 (Lyon)" or "devices 0,4-6"."""
    text = name_devices_briefly(ids)
    names = [devices.name_of(device) for device in sorted(ids)]
    if all(names) and len(names) <= MAX_DESCRIBED:
        text += f" ({', '.join(names)})"
    return text


def name_devices_briefly(ids: Collection[int]) -> str:
    """Name some devices only by their IDs, and truncate a long list."""
    return printable(describe_devices(ids), max_length=68)
