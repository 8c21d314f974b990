"""Values that devices report about themselves, which the server can bound but not verify."""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from comlad.aggregation import Aggregation
from comlad.datasets import Scales
from comlad.engine import Roster
from comlad.errors import MessageError
from comlad.runs import RoundRecord, SiteReport
from comlad.wire import ReadyClaims


class Claims:
    """The latest sample counts and scales, and the metrics and builds not yet recorded."""

    def __init__(self) -> None:
        self.samples: dict[int, int] = {}  # by device id
        self.held_out: dict[int, int] = {}  # sample counts of the devices' held-out data
        self.scales: dict[int, Scales] = {}  # feature statistics
        self._reports: dict[int, SiteReport] = {}
        self._rounds: dict[int, int] = {}  # the last round that each device reported
        self._builds: dict[int, tuple[str, bool]] = {}  # the latest arguments of `set_build`
        self._mismatched: dict[int, str] = {}  # builds that round differently
        self._warnings: list[str] = []  # about the weights
        self._checked = 0  # the number of devices that these warnings cover

    def set_counts(self, devices: Sequence[int], counts: ReadyClaims) -> None:
        """Replace the counts and scales that these devices reported earlier."""
        for claimed, latest in ((counts.samples, self.samples), (counts.held_out, self.held_out)):
            for device in devices:
                latest.pop(device, None)
            latest.update(zip(devices, claimed, strict=False))
        stated = zip(devices, counts.scales, strict=False)
        self.scales |= {device: scales for device, scales in stated if scales}

    def new_weight_warnings(self, roster: Roster, aggregation: Aggregation) -> list[str]:
        """Warn about sample counts that give too much weight, if a new device has joined."""
        known, former = len(self.samples.keys() | roster.samples.keys()), self._warnings
        if known > self._checked and (weighting := roster.weighting(self.samples)):
            self._checked, self._warnings = known, weighting.warnings(aggregation)
        return [warning for warning in self._warnings if warning not in former]

    def set_build(self, devices: Sequence[int], build: str, differs: bool) -> bool:
        """Record the devices' build and whether it rounds differently; return True if new."""
        is_new = any(self._builds.get(device) != (build, differs) for device in devices)
        self._builds |= dict.fromkeys(devices, (build, differs))
        if is_new and differs:
            self._mismatched |= dict.fromkeys(devices, build)
        return is_new

    def add_reports(self, reports: Mapping[int, SiteReport], open_round: int) -> None:
        """Add reports by device id; if a device reports a round twice, the first one counts."""
        for device, report in reports.items():
            if report.round > open_round:
                reason = f"a Report refers to round {report.round}, which has not started yet"
                raise MessageError(reason, key="round", code="unexpected")
            if report.round > self._rounds.get(device, -1):
                self._rounds[device], self._reports[device] = report.round, report

    def take_reports(self) -> dict[int, SiteReport]:
        """The latest report of each device since the last call."""
        reports, self._reports = self._reports, {}
        return reports

    def recorded_in(self, record: RoundRecord) -> RoundRecord:
        """Add the mismatched builds since the last call to a record."""
        if self._mismatched:
            record, self._mismatched = replace(record, unlike=self._mismatched), {}
        return record
