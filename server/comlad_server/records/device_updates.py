"""The measurements of each device's updates, compared with those of the other devices.

These sums are a function of the round records, and their size does not grow with the run. A
*relative* norm or distance is divided by the median of its round.
"""

from collections.abc import Mapping, Sequence
from statistics import median

from msgspec import Struct

from comlad_server.records.round_record import RoundRecord

# The number of a device's latest measurements that describe its current updates.
_RECENT_COUNT = 10
# A relative value is capped, so that it stays finite even next to a tiny median.
_MAX_RATIO = 1e30


class DeviceUpdates(Struct, omit_defaults=True, gc=False):
    """The measurements of one device's updates.

    Attributes:
        is_measured: Whether any of its updates was measured.
        norms: The latest relative norms.
        distances: The latest relative distances from the aggregate.
        influence: The sum of its influences, each times the number of steps that it stands for.
        mean_influence: The same sum if the aggregator had been the mean.
        weight: The same sum of its shares of the weight.
        chances: The expected number of measured rounds in which it would have had any influence, if
            the aggregator had picked its updates at random.
    """

    is_measured: bool = False
    norms: list[float] = []
    distances: list[float] = []
    influence: float = 0.0
    mean_influence: float = 0.0
    weight: float = 0.0
    chances: float = 0.0

    @property
    def norm(self) -> float | None:
        """The typical relative norm of the latest updates."""
        return median(self.norms) if self.norms else None

    @property
    def distance(self) -> float | None:
        """The typical relative distance of the latest updates."""
        return median(self.distances) if self.distances else None


class UpdateTotals(Struct):
    """The part of the measurements that all devices share.

    Attributes:
        steps: The number of steps that the sums of influences stand for.
    """

    steps: int = 0

    def influence(self, updates: DeviceUpdates) -> float | None:
        """A device's mean influence in all steps, also those without it; None if it is unknown."""
        if not self.steps or not updates.is_measured:
            return None
        return updates.influence / self.steps

    def add(
        self, record: RoundRecord, devices: Sequence[DeviceUpdates], weights: Sequence[int]
    ) -> None:
        """Add the measurements of a step to `devices`. Both sequences are indexed by device id."""
        if sample := record.influence_sample:
            influences = _by_device(sample.influence)
            self._add_influences(
                influences, _by_device(sample.norm), devices, weights, sample.weight
            )
            return

        norms = _measured(record, "norm")
        if not norms:
            return
        for device in norms:
            devices[device].is_measured = True

        _add_lengths(record, norms, devices)
        self._add_influences(_measured(record, "influence"), norms, devices, weights, steps=1)

    def _add_influences(
        self,
        influences: Mapping[int, float],
        norms: Mapping[int, float],
        devices: Sequence[DeviceUpdates],
        weights: Sequence[int],
        steps: int,
    ) -> None:
        largest = max(norms.values())
        if not influences or largest == 0:
            return
        self.steps += steps

        mean_terms = {device: weights[device] * (norm / largest) for device, norm in norms.items()}
        mean_total = sum(mean_terms.values())
        total_weight = sum([weights[device] for device in norms])
        picked_share = sum([influence > 0 for influence in influences.values()]) / len(influences)
        for device, term in mean_terms.items():
            updates = devices[device]
            updates.is_measured = True
            updates.influence += steps * influences[device]
            updates.mean_influence += steps * term / mean_total
            updates.weight += steps * weights[device] / total_weight
            updates.chances += picked_share


def _add_lengths(
    record: RoundRecord, norms: Mapping[int, float], devices: Sequence[DeviceUpdates]
) -> None:
    for device, norm in _relative(norms).items():
        updates = devices[device]
        updates.norms.append(norm)
        del updates.norms[:-_RECENT_COUNT]

    for device, distance in _relative(_measured(record, "distance")).items():
        updates = devices[device]
        updates.is_measured = True
        updates.distances.append(distance)
        del updates.distances[:-_RECENT_COUNT]


def _measured(record: RoundRecord, name: str) -> dict[int, float]:
    return _by_device(record.replies.get(name, ()))


def _by_device(numbers: Sequence[float | None]) -> dict[int, float]:
    return {device: number for device, number in enumerate(numbers) if number is not None}


def _relative(values: Mapping[int, float]) -> dict[int, float]:
    """Divide the values by their median; empty if there is nothing to compare."""
    typical = median(values.values()) if len(values) > 1 else 0
    if typical == 0:
        return {}
    ratios = {device: value / typical for device, value in values.items()}
    return {device: min(ratio, _MAX_RATIO) for device, ratio in ratios.items()}
