"""Warn about unsafe weights, in a bounded number of lines.

A Byzantine device can claim a new sample count in every round, and the warnings quote the counts.
"""

from comlad.algorithms.aggregation import Aggregation
from comlad.errors import Notice
from comlad_server.records.events.measurements import WeightsChanged


class WeightReview:
    """Remembers which devices have already caused which kind of warning."""

    def __init__(self, aggregation: Aggregation) -> None:
        self._aggregation = aggregation
        self._conditions: set[tuple[str, int]] = set()  # see `_conditions_of`

    def new_warnings(self, event: WeightsChanged) -> list[Notice]:
        """Warn only if a device is in a condition in which it has never been."""
        conditions = self._conditions_of(event)
        if conditions <= self._conditions:
            return []
        self._conditions |= conditions
        return event.weighting.warnings(self._aggregation)

    def _conditions_of(self, event: WeightsChanged) -> set[tuple[str, int]]:
        """The pairs of a condition that may deserve a warning, and a device that is in it."""
        weighting = event.weighting
        devices_by_condition = {
            "known": event.samples,
            "overstated": weighting.overstated,
            "capped": weighting.capped,
            "unprotected": weighting.unprotected(self._aggregation),
        }
        return {
            (condition, device)
            for condition, devices in devices_by_condition.items()
            for device in devices
        }
