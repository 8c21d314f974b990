"""The fractional repetition code of DRACO."""

from bisect import bisect_left
from collections import Counter
from dataclasses import dataclass
from typing import ClassVar, Literal

import numpy as np
from numpy.typing import NDArray

from comlad.coding._protocol import DecodingResult, Draco, Indices, ReceivedVectors
from comlad.config import require


@dataclass(frozen=True, slots=True)
class DracoRepetition(Draco):
    """A fractional repetition code with majority votes in groups (DRACO, ICML 2018, Section 3).

    The devices are divided into groups of r, and r must divide N. All devices of a group compute
    the same r subsets and send the mean gradient. From each group, the server takes the unique
    vector that more than s = ⌊(r−1)/2⌋ devices sent. That vector is correct if at most s devices of
    the group are Byzantine, however many are missing. Groups are redrawn in every round.

    Heterogeneous hardware rounds differently. If too few vectors are identical, vectors that agree
    up to rounding count as equal, and the server takes their coordinate-wise median.
    """

    requires: ClassVar[Literal["equality"]] = "equality"

    def check(self, devices: int) -> None:
        loads = [load for load in range(3, devices + 1) if devices % load == 0]
        place = bisect_left(loads, self.load)
        nearest = " or ".join(map(str, loads[max(place - 1, 0) : place + 1])) or "more devices"
        hint = f"the devices form groups of that size, so try {nearest}"
        require(self.load in loads, "load", self.load, f"must be a divisor of {devices}", hint)

    def width(self, dimension: int) -> int:
        return dimension

    def subsets(self, tasks: Indices, permutation: Indices) -> Indices:
        groups = np.sort(permutation.reshape(-1, self.load), axis=1)
        return groups[tasks // self.load]

    def encode(
        self, gradients: NDArray[np.float64], rows: Indices, tasks: Indices, devices: int
    ) -> NDArray[np.float64]:
        coded = np.empty((len(rows), gradients.shape[1]), gradients.dtype)
        means = dict[bytes, NDArray[np.float64]]()
        for i, members in enumerate(rows):
            if (key := members.tobytes()) not in means:  # computed once per group
                means[key] = gradients[members].sum(axis=0) / self.load
            coded[i] = means[key]
        return coded

    @np.errstate(over="ignore", invalid="ignore")
    def decode(self, received: ReceivedVectors) -> DecodingResult:
        max_byzantine = self.max_byzantine(received.device_count)
        vectors, groups = received.vectors, received.tasks // self.load
        sizes = np.maximum(vectors.max(axis=1), -vectors.min(axis=1))
        largest = float(received.state.get("largest", 0.0))
        failed = DecodingResult(None, (), received.state)
        majorities, trusted = [], set[int]()
        for group in range(received.device_count // self.load):
            members = np.flatnonzero((groups == group) & np.isfinite(sizes))
            if len(members) <= max_byzantine:
                return failed
            # Byzantine devices cannot widen the bound: an honest vector is at least this large.
            largest = max(largest, float(np.sort(sizes[members])[-1 - max_byzantine]))
            vote = _vote(vectors[members], max_byzantine, received.rounding * largest)
            if vote is None:
                return failed
            majorities.append(vote[0])
            trusted.update(members[vote[1]].tolist())
        mean: NDArray[np.float64] = np.sum(majorities, axis=0) / len(majorities)
        suspects = (device for row, device in enumerate(received.devices) if row not in trusted)
        return DecodingResult(mean, tuple(suspects), {"largest": np.array(largest)})

    def unbiased_estimates(self, received: ReceivedVectors) -> NDArray[np.float64]:
        return received.vectors


def _vote(
    vectors: NDArray[np.float64], max_byzantine: int, bound: float
) -> tuple[NDArray[np.float64], NDArray[np.bool_]] | None:
    """Return a group's majority vector and a mask of the agreeing rows; None if there is none.

    `bound` is τ, the largest difference between two honest vectors in any coordinate.
    """

    def distances(vector: NDArray[np.float64]) -> NDArray[np.float64]:
        return np.asarray(np.abs(vectors - vector).max(axis=1))

    sent = [vector.tobytes() for vector in vectors]
    # Prefer identical vectors: an honest device sent these bits, so attackers have no effect.
    supported = [sent.index(bits) for bits, votes in Counter(sent).items() if votes > max_byzantine]
    if not supported:
        votes = [np.count_nonzero(distances(vector) <= bound) for vector in vectors]
        supported = [row for row, count in enumerate(votes) if count > max_byzantine]
    if not supported:
        return None
    first = vectors[supported[0]]
    majority = first if len(supported) == 1 else np.median(vectors[supported], axis=0)
    # A vector with enough votes is within τ of an honest one, and so within 2τ of all honest ones.
    agrees = distances(majority) <= 2 * bound
    return (majority, agrees) if agrees[supported].all() else None
