"""Report changes of the sample counts, and of the weights that follow from them.

A Byzantine device can claim a new count in every round, so only its first changes are logged.
rounds.jsonl has all counts.
"""

from collections import Counter
from collections.abc import Mapping

from comlad_server.coordinator import Coordinator
from comlad_server.events import Observer
from comlad_server.events.devices import SampleCountChanged
from comlad_server.events.measurements import WeightsChanged

# The number of times that a change of one device's count is logged.
_MAX_CHANGES = 5


class SampleCounts:
    """Watches the sample counts that a coordinator knows."""

    def __init__(self, coordinator: Coordinator, observe: Observer) -> None:
        self._coordinator = coordinator
        self._observe = observe
        self._samples: Mapping[int, int] = coordinator.roster.samples  # at the last review
        self._has_reviewed = False
        self._change_counts: Counter[int] = Counter()  # by device id

    def review(self) -> None:
        """Report the changes since the last call."""
        samples = self._coordinator.roster.samples
        if samples is self._samples and self._has_reviewed:
            return
        self._report_counts(samples)
        self._samples = samples
        self._has_reviewed = True

        weighting = self._coordinator.weighting()
        if weighting is not None:
            self._observe(WeightsChanged(samples=samples, weighting=weighting))

    def _report_counts(self, samples: Mapping[int, int]) -> None:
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
