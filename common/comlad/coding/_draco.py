"""DRACO's gradient codes, from which the server decodes the exact mean: repetition and cyclic."""

from bisect import bisect_left
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Annotated, ClassVar, Literal

import numpy as np
from numpy.random import Generator
from numpy.typing import NDArray

from comlad.coding._draco_decoder import decode, scale_rows
from comlad.coding._protocol import DecodingResult, Indices, ReceivedVectors
from comlad.coding._reed_solomon import ComplexArray, reed_solomon_code
from comlad.config import Validated, require
from comlad.errors import ConfigError

# The number of gradient values that are copied at a time.
_MAX_COPIED = 2**18
_Tolerance = Annotated[float, lambda x: 1e-15 <= x <= 1e-2, "must be between 1e-15 and 0.01"]


@dataclass(frozen=True, slots=True)
class Draco(Validated):
    """The parameters and the random assignment that both DRACO codes share.

    Args:
        load: r, the number of gradients that a device computes per round; the paper's 2s + 1.
        on_failure: The fallback for a round that cannot be decoded. "skip" skips it. "aggregate"
            gives the aggregator the coded vectors, which are unbiased estimates of the mean.
    """

    load: Annotated[int, lambda x: x >= 3, "must be at least 3 to correct any error"]
    on_failure: Literal["skip", "aggregate"] = field(default="skip", kw_only=True)

    def max_byzantine(self, devices: int) -> int:
        return (self.load - 1) // 2

    def draw(self, devices: int, rng: Generator) -> tuple[Indices, Indices]:
        return rng.permutation(devices), rng.permutation(devices)


@dataclass(frozen=True, slots=True)
class DracoRepetition(Draco):
    """A fractional repetition code with majority votes in groups (DRACO, ICML 2018, Section 3).

    The devices form groups of size r = `load`, which must divide N. All devices of a group send the
    mean gradient of the same r subsets. From each group, the server takes the unique vector that
    more than s = ⌊(r−1)/2⌋ devices sent. That vector is correct if at most s devices of the group
    are Byzantine, however many are missing. Groups are redrawn in every round.

    Floating-point results can differ across hardware. If too few vectors are identical, the server
    takes the coordinate-wise median of the vectors that agree up to rounding errors.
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
        vectors = received.vectors
        groups = received.tasks // self.load
        sizes = np.maximum(vectors.max(axis=1), -vectors.min(axis=1))
        largest = float(received.state.get("largest", 0.0))
        failed = DecodingResult(None, (), received.state)
        majorities = []
        trusted = set[int]()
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


@dataclass(frozen=True, slots=True)
class DracoCyclic(Draco):
    """A cyclic code that recovers the exact mean (DRACO, Chen et al., ICML 2018, Section 4).

    Let r be the load and p a random permutation of the subsets. The device with task i sends
    Σ_t c_t ∇f_{p_{i+t}}(x), with t = 0, …, r−1 and indices modulo N. The weights c_t are chosen so
    that the N vectors form a Reed-Solomon codeword with r−1 parity checks. The server locates up to
    s = ⌊(r−1)/2⌋ Byzantine devices and computes the mean gradient without them. If k devices are
    missing, it can locate e Byzantine devices as long as 2e + k ≤ r−1.

    Decoding amplifies rounding errors if Byzantine devices hold many consecutive tasks, which is
    rare because tasks are redrawn in each round. Decoding fails if the error of the mean could
    exceed 10^5 times `tolerance`. In a framing attack, colluding devices make honest devices look
    Byzantine. In our tests, a few percent of framing attacks went undetected, and they changed the
    mean by a relative error below 10^-5.

    If no codeword is within `tolerance`, the decoder retries with the *rounding bound*: the largest
    difference that floating-point rounding on different hardware can cause between honest devices.

    Args:
        values: "complex" sends 2Q numbers, real parts first. "real" sends Q numbers and requires
            that N − r is even.
        tolerance: The relative error of honest vectors that the decoder initially allows. Encoding
            alone causes errors of 10^-15. Increase `tolerance` only for devices that exceed the
            rounding bound, such as GPUs with TF32.
    """

    values: Literal["complex", "real"] = "complex"
    tolerance: _Tolerance = 1e-14

    requires: ClassVar[Literal["linearity"]] = "linearity"

    def check(self, devices: int) -> None:
        hint = "there are only as many data subsets as devices"
        require(self.load <= devices, "load", self.load, f"must be at most {devices}", hint)
        if self.values == "real" and (devices - self.load) % 2:
            raise ConfigError(
                f'values = "real" requires that the number of devices ({devices}) minus the load '
                f'is even; set load = {self.load + 1} or values = "complex"',
                key="values",
                code="conflict",
            )

    def width(self, dimension: int) -> int:
        return dimension if self.values == "real" else 2 * dimension

    def subsets(self, tasks: Indices, permutation: Indices) -> Indices:
        """The subsets of each task, in the order of the weights."""
        return permutation.take(tasks[:, None] + np.arange(self.load), mode="wrap")

    def encode(
        self, gradients: NDArray[np.float64], rows: Indices, tasks: Indices, devices: int
    ) -> NDArray[np.float64]:
        dimension = gradients.shape[1]
        weights = reed_solomon_code(devices, self.load).weights
        parts = (weights.real, weights.imag) if self.values == "complex" else (weights.real,)
        coded = np.empty((len(rows), len(parts), dimension))
        count = max(1, _MAX_COPIED // dimension)
        for start in range(0, len(rows), count):
            block = rows[start : start + count]
            sums = np.zeros((len(parts), len(block), dimension))  # summing in `coded` is 2× slower
            # A matrix product could round a row differently depending on the number of rows.
            for column, members in enumerate(block.T):
                selected = gradients.take(members, axis=0)
                for total, part in zip(sums, parts, strict=True):
                    np.add(total, part[column] * selected, out=total)
            coded[start : start + count] = sums.swapaxes(0, 1)
        return coded.reshape(len(rows), -1)

    def decode(self, received: ReceivedVectors) -> DecodingResult:
        code = reed_solomon_code(received.device_count, self.load)
        missing = np.setdiff1d(np.arange(code.n), received.tasks)
        with np.errstate(over="ignore", invalid="ignore"):
            rows = scale_rows(code, self._rows(received), missing, self.tolerance)
        failed = DecodingResult(None, (), received.state)
        if rows is None:
            return failed
        devices = np.array(received.devices, np.int64)
        suspected = np.isin(devices, received.state.get("suspects", ()))
        largest = max(rows.size, float(received.state.get("largest", 0.0)))
        rounded = rows.with_tolerance(received.rounding, largest)
        # A failed search is slow, so skip the strict attempt while hosts round differently.
        skips_strict = rounded is rows or received.state.get("inexact")
        fit = None
        attempts = [rounded] if skips_strict else [rows, rounded]
        with suppress(np.linalg.LinAlgError):  # a singular matrix or no convergence; never observed
            fit = decode(attempts, received.tasks[suspected], received.rng)
        if fit is None:
            return failed
        is_wrong = np.zeros(code.n, bool)
        is_wrong[fit.excluded] = True
        is_wrong[rounded.explained_by_rounding(fit)] = False
        suspects = devices[is_wrong[received.tasks]]
        mean = np.asarray(fit.mean.real * rows.scale, np.float64)
        inexact = np.array(fit.distance > rows.max_distance)
        state = {"suspects": suspects, "largest": np.array(largest), "inexact": inexact}
        return DecodingResult(mean, tuple(suspects.tolist()), state)

    def unbiased_estimates(self, received: ReceivedVectors) -> NDArray[np.float64]:
        # The real parts are unbiased, because the real parts of the weights sum to 1.
        width = received.vectors.shape[1]
        return received.vectors[:, : width if self.values == "real" else width // 2]

    def _rows(self, received: ReceivedVectors) -> ComplexArray:
        """The received vectors in the order of the code's rows; missing ones are zero."""
        real = self.unbiased_estimates(received)
        rows = np.zeros((received.device_count, real.shape[1]), np.complex128)
        rows.real[received.tasks] = real
        if self.values == "complex":
            rows.imag[received.tasks] = received.vectors[:, real.shape[1] :]
        return rows
