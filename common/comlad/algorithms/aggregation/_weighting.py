"""Turn sample counts into aggregation weights and into F, the weight that may be Byzantine.

A device *reports* its number of samples, and a Byzantine device can report any number. The operator
can limit the weights in two ways. A *certified* count is an upper limit that the operator sets for
one device. A *cap* limits the fraction of the total weight W that any device can have.
"""

from bisect import bisect_left
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import repeat
from numbers import Integral, Real
from typing import Any

import numpy as np

from comlad.algorithms.aggregation._copies import Weights, tolerated_count
from comlad.algorithms.aggregation._interface import RemovesOutliers
from comlad.algorithms.aggregation._pipeline import Aggregation
from comlad.config.checks import require
from comlad.errors import ConfigError, Notice, join_names

_LIMIT_ADVICE = "set `samples` to certified counts, or set `cap` to limit each weight"


@dataclass(frozen=True)
class Weighting:
    """The weights of all devices by ID or name, including the devices that do not reply.

    Args:
        weights: The weight of each device.
        tolerate: The fraction of the samples (a float), or the number of devices (an int), that may
            be Byzantine. An int tolerates that many devices even if they are the heaviest.
        overstated: Maps each device that reports more samples than it is certified for to the pair
            (reported count, certified count).
        noun: The word for a device in messages.
        is_unbounded: True if a device can obtain any weight by reporting it.
        capped: Maps each device whose weight the cap has lowered to its weight before the cap.
        has_default_cap: True if the cap was derived from `tolerate` instead of set by the user.
    """

    weights: Mapping[Any, int]
    tolerate: int | float
    overstated: Mapping[Any, tuple[int, int]]
    noun: str
    is_unbounded: bool
    capped: Mapping[Any, int]
    has_default_cap: bool

    @classmethod
    def from_counts(
        cls,
        reported: Mapping[Any, int],
        tolerate: int | float,
        certified: Mapping[Any, int] | None = None,
        cap: float | None = None,
        *,
        noun: str = "device",
        are_trusted: bool = False,
        caps_by_default: bool = False,
    ) -> Weighting:
        """Weight each device by the minimum of its reported and its certified sample count.

        Args:
            reported: The sample count that each device reports, by ID or name.
            tolerate: The fraction of the samples, or the number of devices, that may be Byzantine.
            certified: Upper limits on the counts. A certified device that reports no count is
                weighted by its limit.
            cap: The maximum fraction of the weight for one device (Portnoy, Tirosh and Hendler,
                arXiv 2004.04986).
            noun: The word for a device in messages.
            are_trusted: True if the caller has counted the samples itself, so that the counts can
                be trusted.
            caps_by_default: Apply `_default_cap` if `tolerate` is a positive number of devices,
                and nothing else limits the counts.
        """
        certified = certified or {}
        overstated = {
            device: (reported[device], certified_count)
            for device, certified_count in certified.items()
            if reported.get(device, 0) > certified_count
        }

        weights = dict(certified)
        for device, count in reported.items():
            if device not in overstated:
                weights[device] = count

        are_verified = are_trusted or bool(certified)
        tolerates_devices = isinstance(tolerate, Integral) and tolerate > 0
        has_default_cap = caps_by_default and tolerates_devices and not are_verified and cap is None
        if has_default_cap and weights:
            cap = _default_cap(int(tolerate), len(weights))

        capped = {}
        if cap is not None and weights:
            limit = _weight_limit(weights.values(), cap)
            capped = {device: weight for device, weight in weights.items() if weight > limit}
            weights = {device: min(weight, limit) for device, weight in weights.items()}

        is_uncapped = not has_default_cap and cap in (None, 1)
        return cls(
            weights=dict(sorted(weights.items())),
            tolerate=tolerate,
            overstated=overstated,
            noun=noun,
            is_unbounded=is_uncapped and not are_verified,
            capped=dict(sorted(capped.items())),
            has_default_cap=has_default_cap,
        )

    @cached_property
    def total(self) -> int:
        """W, the sum of all weights."""
        return sum(self.weights.values())

    def byzantine_weight(self, faulty: Iterable[Any] = ()) -> int:
        """Return the weight F that may be Byzantine.

        The devices in `faulty` are already known to be Byzantine, so their weights are subtracted.
        """
        return max(self._byzantine_bound - self.weight_of(faulty), 0)

    @cached_property
    def _byzantine_bound(self) -> int:
        if isinstance(self.tolerate, Integral):
            descending = sorted(self.weights.values(), reverse=True)
            return sum(descending[: int(self.tolerate)])
        return tolerated_count(self.tolerate, self.total)

    def weight_of(self, devices: Iterable[Any]) -> int:
        """Return the total weight of these devices. An unknown device has no weight."""
        return sum(map(self.weights.get, devices, repeat(0)))

    def restricted_to(self, devices: Iterable[Any], tolerate: int | float) -> Weighting:
        """Restrict the weights to the devices of one round, of which `tolerate` may be Byzantine.

        The default cap applies again, because a small share of all devices' weight can be the
        majority of a draw.
        """
        weights = {device: self.weights[device] for device in devices if device in self.weights}
        if self.has_default_cap and tolerate and weights:
            limit = _weight_limit(weights.values(), _default_cap(int(tolerate), len(weights)))
            weights = {device: min(weight, limit) for device, weight in weights.items()}
        return replace(self, weights=weights, tolerate=tolerate)

    def weights_of(self, devices: Iterable[Any]) -> Weights:
        """Return an array of the given devices' weights, in the same order, for a `Context`.

        Raises:
            ConfigError: The sum of these weights does not fit in an int64.
        """
        weights = [self.weights[device] for device in devices]
        total = sum(weights)
        require(total < 2**63, "the total weight", total, "must be below 2^63")
        return np.array(weights, np.int64)

    def shortfall(self, aggregation: Aggregation, key: str) -> str | None:
        """Return an error message if these weights cannot be aggregated robustly, otherwise None.

        `key` is the name under which the user sets `tolerate`.
        """
        total = self.total
        byzantine_weight = self.byzantine_weight()
        noun = self.noun
        if total >= 2**63:
            return f"the {noun}s report {total:,} samples in total, but the limit is 2^63 − 1"
        if 2 * byzantine_weight < total or total == 0 or not aggregation.uses_f:
            return None

        # A fraction is always below half, so `tolerate` is a number of devices here.
        count = int(self.tolerate)
        return (
            f"{key} = {count} requires an honest majority of the samples, but the largest {count} "
            f"of the {len(self.weights)} {noun}s can hold {self._percent(byzantine_weight)} of "
            "them; limit each weight with `cap`, or turn weights off"
        )

    def check(self, aggregation: Aggregation, key: str, *, table: str = "") -> None:
        """Raise ConfigError if these weights cannot be aggregated robustly.

        `key` is the name under which the user sets `tolerate`, and `table` is its table, if any.
        """
        reason = self.shortfall(aggregation, f"[{table}] {key}" if table else key)
        if reason is not None:
            raise ConfigError(reason, key=f"{table}.{key}" if table else key)

    def unprotected(self, aggregation: Aggregation) -> list[Any]:
        """Return the devices that are so heavy that the aggregator cannot defend against them."""
        limit = self._tolerated_weight(aggregation)
        return [device for device, weight in self.weights.items() if weight > limit]

    def warnings(self, aggregation: Aggregation) -> list[Notice]:
        """Warn about devices that overstate their samples, are capped, or remain too large.

        Warns:
            weights-unbounded: Nothing limits the sample weights, so a device can gain weight by
                overstating its samples.
                Fix: Set `devices.samples` to verified counts, or limit each weight with
                `devices.cap`.
            weight-too-large: A device has so much of the weight that the aggregator cannot defend
                against it.
                Fix: Unless you trust that device, limit its weight with `devices.cap`.
        """
        notices = self._limit_warnings()
        # The plain mean promises no robustness, so there is no point in warning about its limits.
        if aggregation.is_plain_mean or not self.weights:
            return notices

        if warning := aggregation.warning(self.total, self.byzantine_weight(), "samples"):
            notices.append(warning)
        if self.is_unbounded:
            text = f"any {self.noun} can overstate its samples to gain weight; {_LIMIT_ADVICE}"
            notices.append(Notice("weights-unbounded", text))
        if unprotected := self.unprotected(aggregation):
            shares = [
                f"{self.noun} {device} has {self._percent(self.weights[device])}"
                for device in unprotected
            ]
            text = (
                f"{join_names(shares)} of the samples, but the aggregator cannot defend against a "
                f"{self.noun} with more than {self._percent(self._tolerated_weight(aggregation))}; "
                "limit each weight with `cap`"
            )
            notices.append(Notice("weight-too-large", text, devices=tuple(unprotected)))
        return notices

    def _limit_warnings(self) -> list[Notice]:
        """Name the devices that get less weight than they report, unless the user's cap lowers it.

        Warns:
            samples-overstated: A device reports more samples than its verified count, which limits
                its weight.
                Fix: Check the device. If its data has grown, update `devices.samples`.
            weight-capped: Large devices get less weight than their share of the samples, and small
                devices get more, because the counts are unverified.
                Fix: Set `devices.samples` to verified counts.
        """
        notices = []
        if self.overstated:
            claims = [
                f"{self.noun} {device} reports {reported:,} samples "
                f"but is certified for only {certified:,}"
                for device, (reported, certified) in self.overstated.items()
            ]
            text = join_names(claims)
            notices.append(Notice("samples-overstated", text, devices=tuple(self.overstated)))

        if self.has_default_cap and self.capped:
            claims = [
                f"{self.noun} {device} reports {count:,} samples"
                for device, count in self.capped.items()
            ]
            limit = max(self.weights.values())
            text = (
                f"{join_names(claims)}, but each weight is capped at {limit:,}, which is "
                f"{self._percent(limit)} of the total, because the counts are unverified; to lift "
                "the cap, set devices.samples to verified counts"
            )
            notices.append(Notice("weight-capped", text, devices=tuple(self.capped)))
        return notices

    def _tolerated_weight(self, aggregation: Aggregation) -> int:
        """The largest weight that the aggregator defends against.

        This is F, or the weight that a parameter such as `trim` removes. If there is neither, a
        device with at least half of the total is too heavy.
        """
        if aggregation.uses_f and self.tolerate:
            return self.byzantine_weight()
        if not aggregation.uses_f and isinstance(aggregation.rule, RemovesOutliers):
            return int(aggregation.rule.removed_count(self.total, self.byzantine_weight()))
        return (self.total - 1) // 2

    def _percent(self, weight: int) -> str:
        return f"{100 * weight / max(self.total, 1):.3g} %"


def check_byzantine_bound(key: str, value: Any) -> None:
    """Raise ConfigError unless `value` is a valid f: a count, or a fraction below 0.5.

    `key` is the name of the setting in the error message.
    """
    is_count = isinstance(value, Integral)
    is_fraction = isinstance(value, Real) and value < 0.5
    is_valid = (is_count or is_fraction) and value >= 0
    require(is_valid, key, value, "must be a non-negative integer or a fraction below 0.5")


def _default_cap(f: int, n: int) -> float:
    """Return the cap under which any f devices hold less than a third of the weight, if n > 3f.

    Those f devices can then neither outweigh the others nor block a round by staying silent. `n`
    counts only the devices that have reported a count. If n ≤ 3f + 1, the cap makes all weights
    equal.
    """
    return 1 / min(3 * f + 1, n)


def _weight_limit(weights: Collection[int], cap: float) -> int:
    """Return the largest weight t that a device may keep under the cap.

    Lowering the weights w_i to t also lowers their total, so t is the largest integer with
    t ≤ cap · Σ min(w_i, t). The result is 1 if there are too few devices for any t to satisfy this.
    """

    def exceeds_cap(limit: int) -> bool:
        capped_total = sum(min(weight, limit) for weight in weights)
        return limit > tolerated_count(float(cap), capped_total)

    # The valid limits are 1, 2, …, t, so t equals their number. Bisection finds the first
    # limit for which `exceeds_cap` is True.
    limits = range(1, max(weights) + 1)
    valid_limit_count = bisect_left(limits, True, key=exceeds_cap)
    return max(valid_limit_count, 1)
