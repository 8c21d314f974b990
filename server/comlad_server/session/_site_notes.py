"""The script versions and failures that sites have reported, until a round's record takes them."""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from comlad.rounds.stages import Failure, FailureReason
from comlad.wire import Utilization
from comlad_server.coordinator import Cohort, Coordinator, ReplyStatus
from comlad_server.records import SiteTotals


class RoundNotes(NamedTuple):
    """The fields of a `RoundRecord` that have the same names."""

    failures: Mapping[int, Failure] = {}
    versions: Mapping[int, str] = {}
    weights: Mapping[int, int] = {}
    utilization: Mapping[int, Utilization] = {}


class SiteNotes:
    """Collects the sites' reports about themselves. Only changes of versions and weights are kept.

    Args:
        recorded: The totals of the rounds that were recorded before this process started.
    """

    def __init__(self, recorded: SiteTotals) -> None:
        self.versions = dict(recorded.versions)  # the latest version of each device
        self._recorded_versions = dict(recorded.versions)
        self._recorded_weights: Mapping[int, int] = recorded.weights
        self._failures: dict[int, Failure] = {}
        self._utilization: dict[int, Utilization] = {}

    def add_failures(self, failures: Mapping[int, Failure]) -> None:
        """Note the failures of some devices. Only a device's latest failure in a round is kept."""
        self._failures.update(failures)

    def add_utilization(self, devices: Collection[int], reported: Utilization) -> None:
        """Note the computing time that the process of these devices has reported."""
        for device in devices:
            self._utilization[device] = reported.plus(self._utilization.get(device, Utilization()))

    def take(
        self, cohort: Cohort, coordinator: Coordinator, lost_state: Collection[int]
    ) -> RoundNotes:
        """Return the notes on a round that has just closed, with the server's own observations."""
        failures = dict.fromkeys(lost_state, Failure(FailureReason.LOST_STATE))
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

    def add_unrecorded(self, totals: SiteTotals, round: int | None) -> None:
        """Add the notes since the last round to `totals`; `round` is None if no round follows."""
        for device, failure in self._failures.items():
            totals.add_failure(device, failure, round)
        for device, version in self._new_versions().items():
            if round is None:  # this version has not trained, so it is not a change during the run
                totals.versions.setdefault(device, version)
            else:
                totals.set_version(device, version, round)

    def _new_versions(self) -> dict[int, str]:
        return dict(self.versions.items() - self._recorded_versions.items())

    def _take_new_weights(self, coordinator: Coordinator) -> Mapping[int, int]:
        weighting = coordinator.weighting()
        if weighting is None or weighting.weights == self._recorded_weights:
            return {}
        self._recorded_weights = weighting.weights
        return weighting.weights
