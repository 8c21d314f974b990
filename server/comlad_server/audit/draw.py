"""Choose the replies to audit: their number, a random draw, and the suspects after a failure."""

import math
import sys
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping
from itertools import accumulate

from numpy.random import Generator

# The fraction of audits that select a reply with a probability proportional to its squared distance
# from the aggregate. The others select uniformly, because an attack can be near the aggregate.
_SHARE_BY_DISTANCE = 0.5
# The fraction of the server's idle time that audits may fill. The rest is for its other work, and
# for rounds that are shorter than the previous one.
_IDLE_SHARE = 0.5


def idle_count(reply_s: float, audit_s: float, replies: int) -> int:
    """Return the number of audits that fit into the idle time of a round, but at least one.

    Args:
        reply_s: The median time of a reply, which a minority of the devices cannot control.
        audit_s: The duration of one audit.
        replies: The number of replies.
    """
    budget_s = _IDLE_SHARE * reply_s
    count = replies if replies * audit_s <= budget_s else int(budget_s / audit_s)
    return max(count, 1)


def likely_accomplices(
    culprit: int, devices: Iterable[int], distances: Mapping[int, float]
) -> list[int]:
    """Sort devices by how close their distance from the aggregate is to that of the culprit."""

    def distance(device: int) -> float:
        value = distances.get(device, math.inf)
        return value if math.isfinite(value) else sys.float_info.max

    return sorted(devices, key=lambda device: (abs(distance(device) - distance(culprit)), device))


class Draw:
    """Samples the replies to audit in one round.

    Draws are independent, so a device learns nothing from having been audited. In a networked run,
    `rng` must not derive from the seed, which attackers may know.

    Args:
        per_round: The expected number of audits, without the closing ones.
        closing: The number of final rounds with extra audits.
        rounds_left: The number of rounds that follow this one.
    """

    def __init__(self, per_round: float, closing: int, rounds_left: int, rng: Generator) -> None:
        count = int(per_round)
        if rng.random() < per_round % 1:
            count += 1

        # For each audit, whether its reply is drawn by distance rather than uniformly.
        self._by_distance = [rng.random() < _SHARE_BY_DISTANCE for _ in range(count)]
        self.needs_distances = any(self._by_distance)
        self._rng = rng

        # The probability of an extra audit for each remaining reply.
        if rounds_left >= closing:
            self._closing_share = 0.0
        elif rounds_left == 0:
            self._closing_share = 1.0
        else:
            self._closing_share = 1 / closing

    def devices(self, replied: Iterable[int], distances: Mapping[int, float]) -> list[int]:
        """Draw ascending device ids. A reply without a distance counts as the farthest."""
        remaining = sorted(replied)
        drawn = []
        for by_distance in self._by_distance[: len(remaining)]:
            drawn.append(self._take(remaining, distances, by_distance=by_distance))

        if self._closing_share:
            for device in remaining:
                if self._rng.random() < self._closing_share:
                    drawn.append(device)
        return sorted(drawn)

    def sequence(self, replied: Iterable[int], distances: Mapping[int, float]) -> Iterator[int]:
        """Draw all of these devices, one after another. The most distant ones tend to be first."""
        remaining = sorted(replied)
        while remaining:
            by_distance = self._rng.random() < _SHARE_BY_DISTANCE
            yield self._take(remaining, distances, by_distance=by_distance)

    def _take(
        self, devices: list[int], distances: Mapping[int, float], *, by_distance: bool
    ) -> int:
        """Remove a random device from the list, and return it."""
        weights = _weights(devices, distances) if by_distance else [1.0] * len(devices)
        *boundaries, total = accumulate(weights)
        return devices.pop(bisect_right(boundaries, self._rng.random() * total))


def _weights(devices: list[int], distances: Mapping[int, float]) -> list[float]:
    """The squared distances, relative to the largest finite one."""
    all_distances = [distances.get(device, math.inf) for device in devices]
    finite_distances = [distance for distance in all_distances if math.isfinite(distance)]
    largest = max(finite_distances, default=0.0)
    return [(distance / largest) ** 2 if distance < largest else 1.0 for distance in all_distances]
