"""Log changed sample counts and unsafe weights, in a bounded number of lines.

A Byzantine device can claim a new count in every round, so no rule here logs every change.
rounds.jsonl has all counts.
"""

from collections import Counter
from collections.abc import Mapping

from comlad.algorithms.aggregation import Aggregation, Weighting
from comlad_server.coordinator import Coordinator
from comlad_server.events import Observer
from comlad_server.events.devices import SampleCountChanged
from comlad_server.records.notices import RunNotices

# The number of times that a change of one device's count is logged.
_MAX_CHANGES = 5


class WeightLog:
    """Watches the sample counts that a coordinator knows."""

    def __init__(
        self,
        coordinator: Coordinator,
        aggregation: Aggregation,
        observe: Observer,
        notices: RunNotices,
    ) -> None:
        self._coordinator = coordinator
        self._aggregation = aggregation
        self._observe = observe
        self._notices = notices
        self._samples: Mapping[int, int] = coordinator.roster.samples  # at the last review
        self._has_reviewed = False
        self._change_counts: Counter[int] = Counter()  # by device id
        self._conditions: set[tuple[str, int]] = set()  # see `_conditions_of`

    def review(self) -> None:
        """Log the news since the last call."""
        samples = self._coordinator.roster.samples
        if samples is self._samples and self._has_reviewed:
            return
        self._log_changes(samples)
        self._samples = samples
        self._has_reviewed = True

        weighting = self._coordinator.weighting()
        if weighting is not None:
            self._log_warnings(weighting)

    def _log_changes(self, samples: Mapping[int, int]) -> None:
        for device, before in self._samples.items():
            count = samples.get(device, before)
            if count == before or self._change_counts[device] == _MAX_CHANGES:
                continue
            self._change_counts[device] += 1
            advice = ""
            if self._change_counts[device] == _MAX_CHANGES:
                advice = "further changes appear only in rounds.jsonl"
            self._observe(
                SampleCountChanged(device=device, samples=count, before=before, advice=advice)
            )

    def _log_warnings(self, weighting: Weighting) -> None:
        """Warn only if a device is in a condition in which it has never been."""
        conditions = self._conditions_of(weighting)
        if conditions <= self._conditions:
            return
        self._conditions |= conditions
        self._notices.report_once(weighting.warnings(self._aggregation))

    def _conditions_of(self, weighting: Weighting) -> set[tuple[str, int]]:
        """The pairs of a condition that may deserve a warning, and a device that is in it."""
        distortions = weighting.distortion_warnings()
        devices_by_condition = {
            "known": self._samples,
            "overstated": weighting.overstated,
            "capped": weighting.capped,
            "lifted": [device for notice in distortions for device in notice.devices],
            "unprotected": weighting.unprotected(self._aggregation),
        }
        return {
            (condition, device)
            for condition, devices in devices_by_condition.items()
            for device in devices
        }
