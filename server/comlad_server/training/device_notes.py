"""The script versions and failures that devices have reported, until a record takes them."""

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from comlad.rounds.stages.failure import Failure, FailureReason
from comlad.wire.diagnostics import Diagnostics, Utilization
from comlad_server.coordinator import Cohort, Coordinator, ReplyStatus
from comlad_server.records.device_record import DeviceRecords


class RoundNotes(NamedTuple):
    """The fields of a `RoundRecord` that have the same names."""

    failures: Mapping[int, Failure] = {}
    versions: Mapping[int, str] = {}
    weights: Mapping[int, int] = {}
    utilization: Mapping[int, Utilization] = {}


class DeviceNotes:
    """Collects the devices' reports about themselves. Of versions and weights, it keeps changes.

    Args:
        recorded: The records after the rounds that were recorded before this process started.
        versions: The script versions that are known before any device joins, by device id.
    """

    def __init__(self, recorded: DeviceRecords, versions: Mapping[int, str]) -> None:
        self._recorded_versions = {
            record.device: record.version for record in recorded if record.version
        }
        self._versions = {**self._recorded_versions, **versions}
        self._recorded_weights: Mapping[int, int] = {
            record.device: record.sums.weight
            for record in recorded
            if record.sums.weight is not None
        }
        self._failures: dict[int, Failure] = {}
        self._utilization: dict[int, Utilization] = {}
        self._unsaved: set[int] = set()  # the devices that cannot save their state

    @property
    def versions(self) -> Mapping[int, str]:
        """The latest script version of each device."""
        return self._versions

    def add_version(self, devices: Collection[int], version: str) -> None:
        """Note the script version with which some devices have joined."""
        self._versions.update(dict.fromkeys(devices, version))

    def add_failures(self, failures: Mapping[int, Failure]) -> None:
        """Note the failures of some devices. Only a device's latest failure in a round is kept."""
        self._failures.update(failures)

    def add_utilization(self, devices: Collection[int], reported: Utilization) -> None:
        """Note the computing time that the process of these devices has reported."""
        for device in devices:
            self._utilization[device] = reported.plus(self._utilization.get(device, Utilization()))

    def add_diagnostics(self, devices: Sequence[int], reported: Diagnostics) -> None:
        """Note the statements of the process of these devices, which concern only themselves."""
        if reported.has_unsaved_state:
            self._unsaved.update(devices)

    def take(
        self, cohort: Cohort, coordinator: Coordinator, lost_state: Collection[int]
    ) -> RoundNotes:
        """Return the notes on a round that has just closed, with the server's own observations."""
        unsaved = self._unsaved.intersection(cohort.accepted)
        self._unsaved -= unsaved
        failures = dict.fromkeys(unsaved, Failure(FailureReason.UNSAVED_STATE))
        failures.update(dict.fromkeys(lost_state, Failure(FailureReason.LOST_STATE)))
        for device in coordinator.absent():
            if device not in cohort.accepted:
                failures[device] = Failure(FailureReason.DISCONNECTED)
        for device in cohort.with_status(ReplyStatus.DECLINED):
            failures[device] = Failure(FailureReason.SKIPPED)  # unless it has stated a reason
        failures.update(self._failures)
        self._failures = {}

        versions = self._new_versions()
        self._recorded_versions.update(versions)
        utilization = self._utilization
        self._utilization = {}
        return RoundNotes(failures, versions, self._take_new_weights(coordinator), utilization)

    def add_unrecorded(self, records: DeviceRecords, round: int | None) -> None:
        """Add the notes since the last round to `records`; `round` is None if no round follows."""
        for device, failure in self._failures.items():
            records.add_failure(device, failure, round)
        for device, version in self._new_versions().items():
            if round is None:  # this version has not trained, so it is not a change during the run
                records[device].version = records[device].version or version
            else:
                records[device].set_version(version, round)

    def _new_versions(self) -> dict[int, str]:
        return dict(self._versions.items() - self._recorded_versions.items())

    def _take_new_weights(self, coordinator: Coordinator) -> Mapping[int, int]:
        weighting = coordinator.weighting()
        if weighting is None or weighting.weights == self._recorded_weights:
            return {}
        self._recorded_weights = weighting.weights
        return weighting.weights
