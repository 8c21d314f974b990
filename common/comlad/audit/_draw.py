"""Choose the replies to audit in a round.

Draws are independent of earlier draws, so a device learns nothing from having been audited.
"""

import math
from bisect import bisect_right
from collections.abc import Iterable, Mapping
from itertools import accumulate

from numpy.random import Generator

from comlad.audit._settings import Audit


class Draw:
    """Draws the audited replies of one round, which `rounds_left` further rounds follow.

    In a networked run, `rng` must not derive from the seed, which attackers may know.
    """

    def __init__(self, table: Audit, rounds_left: int, rng: Generator) -> None:
        assert table.per_round is not None  # resolved
        count = int(table.per_round) + (rng.random() < table.per_round % 1)
        self._by_distance = [rng.random() < table.by_distance for _ in range(count)]
        self.needs_distances = any(self._by_distance)
        self._rng, self._closing_share = rng, 0.0
        if rounds_left < table.closing:
            self._closing_share = 1 / table.closing if rounds_left else 1.0

    def devices(self, replied: Iterable[int], distances: Mapping[int, float]) -> list[int]:
        """Draw ascending device ids. A reply without a distance counts as the farthest."""
        left, drawn = sorted(replied), []
        for by_distance in self._by_distance[: len(left)]:
            weights = _weights(left, distances) if by_distance else [1.0] * len(left)
            *bounds, total = accumulate(weights)
            drawn.append(left.pop(bisect_right(bounds, self._rng.random() * total)))
        if self._closing_share:
            drawn += [device for device in left if self._rng.random() < self._closing_share]
        return sorted(drawn)


def _weights(devices: list[int], distances: Mapping[int, float]) -> list[float]:
    """The squared distances, relative to the largest finite one."""
    found = [distances.get(device, math.inf) for device in devices]
    largest = max(filter(math.isfinite, found), default=0.0)
    return [(distance / largest) ** 2 if distance < largest else 1.0 for distance in found]
