"""The part of a run's totals that describes each site: its versions, failures and counted rounds.

These totals are a function of the round records. A resumed run continues from the totals of its
checkpoint, so a repeated round counts once.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from comlad.rounds.stages import Failure, FailureReason
from comlad.wire import Utilization
from comlad_server.records._records import RoundRecord
from comlad_server.records._update_totals import UpdateTotals


class LatestFailure(NamedTuple):
    """A site's latest failure. Its `text` is untrusted."""

    reason: str  # a `FailureReason`
    round: int | None  # None if it happened after the last round
    text: str = ""

    @property
    def description(self) -> str:
        """The failure as a phrase, such as "exception in round 5"."""
        when = "after the last round" if self.round is None else f"in round {self.round}"
        return f"{self.reason} {when}"


class VersionChange(NamedTuple):
    """The latest change of a site's script version."""

    round: int  # the first round with the new version
    previous: str


class _Span(NamedTuple):
    """Consecutive rounds that have used the updates of the same devices."""

    first: int
    last: int
    devices: str  # a bit mask in hexadecimal, in which bit i stands for device i


class SiteTotals:
    """Facts about the sites, by device id. A device without an entry has nothing to show."""

    def __init__(self) -> None:
        self.versions: dict[int, str] = {}
        self.version_changes: dict[int, VersionChange] = {}
        self.failures: dict[int, LatestFailure] = {}
        self.weights: dict[int, int] = {}  # empty if updates are unweighted
        self.last_counted: dict[int, int] = {}
        self.discarded: dict[int, int] = {}  # the counted rounds that rollbacks have removed
        self.missed: dict[int, int] = {}  # the steps that lacked its update since it last counted
        self.disconnected: set[int] = set()  # in the last round
        self.utilization: dict[int, Utilization] = {}
        self.updates = UpdateTotals()
        # Only an audited run can be rolled back, so other runs keep no history.
        self._history: list[_Span] = []

    def add(self, record: RoundRecord, counted: Collection[int]) -> None:
        """Add the next round, whose step has used the updates of the `counted` devices."""
        for device, version in record.versions.items():
            self.set_version(device, version, record.round)
        if record.weights:
            self.weights = dict(record.weights)
        for device, reported in record.utilization.items():
            self.utilization[device] = reported.plus(self.utilization.get(device, Utilization()))

        self.updates.add(record, self.weights)

        failures = dict(_failures_in(record))
        for device, failure in failures.items():
            self.add_failure(device, failure, record.round)
        self.disconnected = {
            device
            for device, failure in failures.items()
            if failure.reason == FailureReason.DISCONNECTED or failure.reason.ends_script
        }

        if record.skipped is None:
            self._add_step(record, counted, failed=failures.keys())
        rollback = record.participation.rollback
        if rollback is not None and rollback.restored is not None:
            self._roll_back(rollback.restored)

    def set_version(self, device: int, version: str, round: int) -> None:
        """Record the version with which a device has joined, from `round` on."""
        previous = self.versions.get(device, version)
        if previous != version:
            self.version_changes[device] = VersionChange(round, previous)
        self.versions[device] = version

    def add_failure(self, device: int, failure: Failure, round: int | None) -> None:
        """Record a failure. A continued absence keeps the reason and the round of its start."""
        if failure.reason == FailureReason.DISCONNECTED and device in self.disconnected:
            return
        self.failures[device] = LatestFailure(failure.reason.value, round, failure.text)

    def add_rows(self, rows: Iterable[Mapping[str, Any]]) -> None:
        """Take the versions and failures from the table of sites in summary.json."""
        for row in rows:
            if row["version"]:
                self.versions[row["device"]] = row["version"]
            if row["failure"]:
                self.failures[row["device"]] = LatestFailure(**row["failure"])

    def to_json(self) -> dict[str, Any]:
        """All attributes as JSON values. Mappings become lists of pairs, to keep int keys."""
        table = {
            name: list(value.items() if isinstance(value, dict) else value)
            for name, value in vars(self).items()
            if name != "updates"
        }
        return table | {"updates": self.updates.to_json()}

    @classmethod
    def from_json(cls, table: Mapping[str, Any]) -> "SiteTotals":
        totals = cls()
        totals.versions = dict(table["versions"])
        totals.weights = dict(table["weights"])
        totals.last_counted = dict(table["last_counted"])
        totals.discarded = dict(table["discarded"])
        totals.missed = dict(table["missed"])
        totals.disconnected = set(table["disconnected"])
        totals._history = [_Span(*span) for span in table["_history"]]
        for device, change in table["version_changes"]:
            totals.version_changes[device] = VersionChange(*change)
        for device, failure in table["failures"]:
            totals.failures[device] = LatestFailure(*failure)
        for device, seconds in table.get("utilization", ()):
            totals.utilization[device] = Utilization(*seconds)
        totals.updates = UpdateTotals.from_json(table["updates"])
        return totals

    def _add_step(
        self, record: RoundRecord, counted: Collection[int], failed: Collection[int]
    ) -> None:
        self.last_counted.update(dict.fromkeys(counted, record.round))
        for device in failed:
            self.missed[device] = self.missed.get(device, 0) + 1
        self.missed = {
            device: steps for device, steps in self.missed.items() if device not in counted
        }
        if record.participation.audit is not None:
            self._remember(record.round, counted)

    def _remember(self, round: int, counted: Collection[int]) -> None:
        mask = format(sum(1 << device for device in counted), "x")
        latest = self._history[-1] if self._history else None
        if latest is not None and latest.devices == mask and latest.last == round - 1:
            self._history[-1] = latest._replace(last=round)
        else:
            self._history.append(_Span(first=round, last=round, devices=mask))

    def _roll_back(self, first_discarded: int) -> None:
        """Stop counting the rounds from `first_discarded` on."""
        self.updates = UpdateTotals()  # sums cannot be rolled back, so they start anew
        kept = []
        self.last_counted = {}
        for span in self._history:
            devices = _devices_in(span)
            discarded_count = max(span.last - max(span.first, first_discarded) + 1, 0)
            for device in devices:
                self.discarded[device] = self.discarded.get(device, 0) + discarded_count

            if span.first < first_discarded:
                last_kept = span.last - discarded_count
                kept.append(span._replace(last=last_kept))
                self.last_counted.update(dict.fromkeys(devices, last_kept))
        self._history = kept


def _devices_in(span: _Span) -> list[int]:
    mask = int(span.devices, 16)
    return [device for device in range(mask.bit_length()) if mask >> device & 1]


def _failures_in(record: RoundRecord) -> Iterator[tuple[int, Failure]]:
    """Yield a round's failures. A device's later entry is more specific than its earlier ones."""
    participation = record.participation
    suspended = () if participation.audit is None else participation.audit.suspended
    for device in participation.missing:
        reason = FailureReason.SUSPENDED if device in suspended else FailureReason.LATE
        yield device, Failure(reason)

    yield from record.failures.items()

    for device, text in participation.rejected.items():
        is_excluded = device in participation.excluded
        reason = FailureReason.EXCLUDED if is_excluded else FailureReason.REJECTED
        yield device, Failure(reason, text)
