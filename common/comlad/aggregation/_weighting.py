"""Turn sample counts into aggregation weights and into F, the weight that may be Byzantine."""

from bisect import bisect_left
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from numbers import Integral, Real
from typing import Any

import numpy as np

from comlad.aggregation._aggregation import Aggregation
from comlad.aggregation._coordinate_wise import Mean
from comlad.aggregation._copies import Weights, tolerated_count
from comlad.config import require
from comlad.errors import ConfigError

SAMPLE_COUNT = "an integer from 1 to 2^53"

_REMEDY = "set `samples` to certified counts, or set `cap` to limit each weight"
_MAX_REPEATS = 10  # the maximum number of devices that get the same warning


@dataclass(frozen=True, slots=True)
class Weighting:
    """The weights of all devices by ID or name, including the devices that do not reply."""

    weights: Mapping[Any, int]
    tolerate: int | float  # the fraction of the samples, or the number of largest devices, in F
    overstated: Mapping[Any, tuple[int, int]]  # the reported count and the lower certified count
    noun: str  # the word for a device in messages
    is_unbounded: bool  # a device can obtain any weight by reporting it

    @classmethod
    def of(
        cls,
        reported: Mapping[Any, int],
        tolerate: int | float,
        certified: Mapping[Any, int] | None = None,
        cap: float | None = None,
        *,
        noun: str = "device",
        are_measured: bool = False,
    ) -> "Weighting":
        """Weight each device by the minimum of its reported and its certified sample count.

        `cap` is the maximum fraction of the weight for one device (Portnoy, Tirosh and Hendler,
        arXiv 2004.04986). `are_measured` means that the counts do not come from the devices.
        """
        certified = certified or {}
        over = {
            i: (reported[i], most) for i, most in certified.items() if reported.get(i, 0) > most
        }
        weights = {**certified, **{i: count for i, count in reported.items() if i not in over}}
        if cap is not None and weights:
            limit = _truncation(weights.values(), cap)
            weights = {device: min(weight, limit) for device, weight in weights.items()}
        is_unbounded = not (are_measured or certified or cap)
        return cls(dict(sorted(weights.items())), tolerate, over, noun, is_unbounded)

    @property
    def total(self) -> int:
        """W, the sum of all weights."""
        return sum(self.weights.values())

    def byzantine(self, faulty: Iterable[Any] = ()) -> int:
        """F, the weight that may be Byzantine, after subtracting the known `faulty` devices."""
        if isinstance(self.tolerate, Integral):
            weight = sum(sorted(self.weights.values(), reverse=True)[: int(self.tolerate)])
        else:
            weight = tolerated_count(self.tolerate, self.total)
        return max(weight - sum(self.weights.get(device, 0) for device in faulty), 0)

    def of_devices(self, devices: Iterable[Any]) -> Weights:
        """The weights of the given devices, for a `Context`; raises ConfigError on overflow."""
        weights = [self.weights[device] for device in devices]
        require(sum(weights) < 2**63, "the total weight", sum(weights), "must be below 2^63")
        return np.array(weights, np.int64)

    def shortfall(self, aggregation: Aggregation, key: str) -> str | None:
        """The reason why these weights cannot be aggregated robustly; None if they can.

        `key` is the name under which the user sets `tolerate`.
        """
        total = self.total
        byzantine = self.byzantine()
        noun = self.noun
        if total >= 2**63:
            return f"the {noun}s report {total:,} samples in total, but the limit is 2^63 − 1"
        if 2 * byzantine < total or not (total and aggregation.uses_f):
            return None
        count = int(self.tolerate)
        n = len(self.weights)
        largest = sorted(self.weights, key=self.weights.__getitem__, reverse=True)
        who = f"{noun} {largest[0]} has" if count == 1 else f"the {count} largest {noun}s have"
        # Rounded up to a whole percentage.
        share = -(-100 * sum(self.weights[i] for i in largest[count : 2 * count]) // total) / 100
        advice = f"set {key} to a fraction of the samples"
        if 0 < share < 0.5:
            others = f"other {noun}" if count == 1 else f"{count} other {noun}s"
            advice = f"set {key} = {share} to tolerate any {others}"
        if 2 * count < n:
            advice += f", or turn weights off to tolerate any {count} of the {n}"
        if self.is_unbounded:  # a lower tolerance would hand the run to a device that lies
            advice = f"if a sample count may be false, {_REMEDY}. Only if all are true, {advice}"
        found = f"{who} {self._percent(byzantine)} of the samples"
        return f"{key} = {count} requires an honest majority of the samples, but {found}; {advice}"

    def check(self, aggregation: Aggregation, key: str) -> None:
        """Raise ConfigError if there is a `shortfall`."""
        if (reason := self.shortfall(aggregation, key)) is not None:
            raise ConfigError(reason, key=key.removeprefix("[").replace("] ", "."))

    def unprotected(self, aggregation: Aggregation) -> list[Any]:
        """The devices whose weight exceeds F, or half of the total if the aggregator ignores F."""
        if (limit := self._tolerated_weight(aggregation)) is None:
            limit = (self.total - 1) // 2
        return [device for device, weight in self.weights.items() if weight > limit]

    def warnings(self, aggregation: Aggregation) -> list[str]:
        """Warn about devices that overstate their samples or are too large to defend against."""
        overstated = [
            f"{self.noun} {device} reports {reported:,} samples but is certified for only {most:,}"
            for device, (reported, most) in self.overstated.items()
        ]
        if aggregation == Aggregation(Mean()) or not self.weights:  # nobody expects protection
            return _truncated(overstated)
        general = [aggregation.warning(self.total, self.byzantine(), "samples")]
        if self.is_unbounded:
            general.append(f"any {self.noun} can overstate its samples to gain weight; {_REMEDY}")
        limit = "which is at least half"
        if (tolerated := self._tolerated_weight(aggregation)) is not None:
            limit = f"more than the {self._percent(tolerated)} that may be Byzantine"
        unprotected = [
            f"{self.noun} {device} has {self._percent(self.weights[device])} of the samples, "
            f"{limit}; the aggregator cannot defend against it"
            for device in self.unprotected(aggregation)
        ]
        return [*filter(None, general), *_truncated(overstated), *_truncated(unprotected)]

    def _tolerated_weight(self, aggregation: Aggregation) -> int | None:
        """F, or the weight that a parameter such as `trim` removes; None if there is neither."""
        if aggregation.uses_f:
            return self.byzantine() if self.tolerate else None
        removed_count = getattr(aggregation.rule, "removed_count", None)
        return None if removed_count is None else int(removed_count(self.total, self.byzantine()))

    def _percent(self, weight: int) -> str:
        return f"{100 * weight / max(self.total, 1):.3g} %"


def check_tolerance(key: str, value: Any) -> None:
    """Raise ConfigError unless the value is a number of devices or a fraction below 0.5."""
    is_valid = isinstance(value, Integral) or (isinstance(value, Real) and value < 0.5)
    requirement = "must be a non-negative integer or a fraction below 0.5"
    require(is_valid and value >= 0, key, value, requirement)


def is_sample_count(value: Any) -> bool:
    """Return True if the value is a whole number from 1 to 2^53, of any numeric type."""
    is_number = isinstance(value, Real) and not isinstance(value, bool)
    return bool(is_number and 1 <= value <= 2**53 and value % 1 == 0)


def _truncation(weights: Collection[int], cap: float) -> int:
    """The largest t with t ≤ cap · Σ min(w_i, t); 1 if there are too few devices for any t."""

    def exceeds(limit: int) -> bool:
        return limit > tolerated_count(float(cap), sum(min(weight, limit) for weight in weights))

    return max(bisect_left(range(1, max(weights) + 1), True, key=exceeds), 1)


def _truncated(warnings: list[str]) -> list[str]:
    more = len(warnings) - _MAX_REPEATS
    note = [f"{more} similar warnings are not shown"] if more > 0 else []
    return warnings[:_MAX_REPEATS] + note
