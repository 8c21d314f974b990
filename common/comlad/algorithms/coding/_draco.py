"""DRACO's gradient codes, from which the server decodes the exact mean: repetition and cyclic.

The codes are from Chen, Wang, Charles and Papailiopoulos, "DRACO: Byzantine-resilient Distributed
Training via Redundant Gradients", ICML 2018. There are N devices and N data subsets. Each device
computes r gradients of dimension Q, and the server corrects up to s = ⌊(r − 1)/2⌋ wrong vectors.
A device's *task*, from 0 to N − 1, selects its r subsets. The `Coding` and `DecodableCoding`
protocols document the methods of both codes.
"""

from collections import Counter
from dataclasses import dataclass, field
from typing import Annotated, ClassVar, Literal, NamedTuple

import numpy as np
from numpy.random import Generator
from numpy.typing import NDArray

from comlad.algorithms.coding._draco_decoder import decode, scale_rows
from comlad.algorithms.coding._interface import DecodingResult, Indices, ReceivedVectors
from comlad.algorithms.coding._reed_solomon import ComplexArray, reed_solomon_code
from comlad.config.checks import require
from comlad.config.fields import Validated
from comlad.errors import ConfigError

# The number of gradient values that are copied at a time.
_MAX_COPIED_VALUES = 2**18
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
        tasks = rng.permutation(devices)
        permutation = rng.permutation(devices)
        return tasks, permutation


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
        is_divisor = devices % self.load == 0
        hint = "the devices form groups of that size, so change load or devices.count"
        require(is_divisor, "load", self.load, f"must be a divisor of {devices}", hint)

    def width(self, dimension: int) -> int:
        return dimension

    def subsets(self, tasks: Indices, permutation: Indices) -> Indices:
        groups = np.sort(permutation.reshape(-1, self.load), axis=1)
        return groups[tasks // self.load]

    def encode(
        self, gradients: NDArray[np.float64], rows: Indices, tasks: Indices, devices: int
    ) -> NDArray[np.float64]:
        coded = np.empty((len(rows), gradients.shape[1]), gradients.dtype)
        # All tasks of a group have the same subsets, so compute each group's mean only once.
        means: dict[bytes, NDArray[np.float64]] = {}
        for i, members in enumerate(rows):
            key = members.tobytes()
            if key not in means:
                means[key] = gradients[members].sum(axis=0) / self.load
            coded[i] = means[key]
        return coded

    @np.errstate(over="ignore", invalid="ignore")
    def decode(self, received: ReceivedVectors) -> DecodingResult:
        """Take a majority vote in each group, and average the winning vectors.

        Decoding fails if any group has no majority. The state holds `largest`, the largest
        magnitude of a value that an honest device is known to have reached so far in the run.
        """
        max_byzantine = self.max_byzantine(received.device_count)
        vectors = received.vectors
        groups = received.tasks // self.load
        # The largest absolute value in each vector, computed without copying the vectors.
        magnitudes = np.maximum(vectors.max(axis=1), -vectors.min(axis=1))
        largest_magnitude = float(received.state.get("largest", 0.0))
        failed = DecodingResult(mean=None, suspects=(), state=received.state)

        majorities = []
        agreeing_rows: set[int] = set()
        for group in range(received.device_count // self.load):
            members = np.flatnonzero((groups == group) & np.isfinite(magnitudes))
            if len(members) <= max_byzantine:
                return failed
            # At most s members are Byzantine, so the (s + 1)-th largest magnitude is no larger than
            # that of some honest member. Attackers therefore cannot inflate the rounding bound.
            honest_magnitude = float(np.sort(magnitudes[members])[-1 - max_byzantine])
            largest_magnitude = max(largest_magnitude, honest_magnitude)
            rounding_bound = received.rounding * largest_magnitude
            vote = _vote(vectors[members], max_byzantine, bound=rounding_bound)
            if vote is None:
                return failed
            majorities.append(vote.majority)
            agreeing_rows.update(members[vote.agrees].tolist())

        mean: NDArray[np.floating] = np.sum(majorities, axis=0) / len(majorities)
        suspects = tuple(
            device for row, device in enumerate(received.devices) if row not in agreeing_rows
        )
        return DecodingResult(mean, suspects, state={"largest": np.array(largest_magnitude)})

    def unbiased_estimates(self, received: ReceivedVectors) -> NDArray[np.floating]:
        return received.vectors


class _GroupVote(NamedTuple):
    """The result of the majority vote in one group."""

    majority: NDArray[np.floating]  # the winning vector, shape (Q,)
    agrees: NDArray[np.bool_]  # for each vector of the group, whether it matches the winner


def _vote(vectors: NDArray[np.floating], max_byzantine: int, bound: float) -> _GroupVote | None:
    """Find a group's majority vector; None if there is none, or if it is not unique.

    Args:
        vectors: The vectors of the group, one per row.
        max_byzantine: The number s of vectors that may be wrong. A vector needs more than s votes.
        bound: τ, the largest difference between two honest vectors in any coordinate.
    """

    def max_differences(vector: NDArray[np.floating]) -> NDArray[np.floating]:
        return np.asarray(np.abs(vectors - vector).max(axis=1))

    # First count only identical vectors as votes. If there are more than s copies, an honest device
    # has sent exactly these bits, so attackers have no effect on the result.
    contents = [vector.tobytes() for vector in vectors]
    copies = Counter(contents)
    supported_rows = [
        contents.index(bits) for bits, count in copies.items() if count > max_byzantine
    ]
    # Otherwise, every vector within τ counts as a vote.
    if not supported_rows:
        votes = [np.count_nonzero(max_differences(vector) <= bound) for vector in vectors]
        supported_rows = [row for row, count in enumerate(votes) if count > max_byzantine]
    if not supported_rows:
        return None

    if len(supported_rows) == 1:
        majority = vectors[supported_rows[0]]
    else:
        majority = np.median(vectors[supported_rows], axis=0)
    # A vector with enough votes is within τ of an honest one, and so within 2τ of all honest ones.
    agrees = max_differences(majority) <= 2 * bound
    if not agrees[supported_rows].all():
        return None
    return _GroupVote(majority, agrees)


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
        if self.values == "real" and (devices - self.load) % 2 == 1:
            raise ConfigError(
                f'values = "real" requires that the number of devices ({devices}) minus the load '
                'is even; change load by 1, or set values = "complex"',
                key="values",
                code="conflict",
            )

    def width(self, dimension: int) -> int:
        return dimension if self.values == "real" else 2 * dimension

    def subsets(self, tasks: Indices, permutation: Indices) -> Indices:
        """Return the subsets of each task, shape (M, r); column t gets the weight c_t."""
        return permutation.take(tasks[:, None] + np.arange(self.load), mode="wrap")

    def encode(
        self, gradients: NDArray[np.float64], rows: Indices, tasks: Indices, devices: int
    ) -> NDArray[np.float64]:
        dimension = gradients.shape[1]
        weights = reed_solomon_code(devices, self.load).weights
        weight_parts = (weights.real, weights.imag) if self.values == "complex" else (weights.real,)
        coded = np.empty((len(rows), len(weight_parts), dimension))

        batch_size = max(1, _MAX_COPIED_VALUES // dimension)
        for start in range(0, len(rows), batch_size):
            batch = rows[start : start + batch_size]
            sums = np.zeros(
                (len(weight_parts), len(batch), dimension)
            )  # summing in `coded` is 2× slower
            # Add one term at a time. A matrix product could round a row differently depending on
            # the number of rows, and the result must not depend on the other tasks.
            for t, members in enumerate(batch.T):
                selected = gradients.take(members, axis=0)
                for total, part in zip(sums, weight_parts, strict=True):
                    np.add(total, part[t] * selected, out=total)
            coded[start : start + batch_size] = sums.swapaxes(0, 1)
        return coded.reshape(len(rows), -1)

    def decode(self, received: ReceivedVectors) -> DecodingResult:
        """Locate the erroneous vectors, and decode the mean without them.

        The decoder first allows the configured `tolerance` (strict), and then the rounding
        differences between devices (lenient). The state has three entries:

        - `suspects`: the IDs of the devices whose vectors were wrong in this round.
        - `largest`: the largest typical norm of a vector so far in the run.
        - `inexact`: true if this round's vectors needed the lenient tolerance.
        """
        code = reed_solomon_code(received.device_count, self.load)
        missing = np.setdiff1d(np.arange(code.n), received.tasks)
        with np.errstate(over="ignore", invalid="ignore"):
            strict = scale_rows(code, self._rows_by_task(received), missing, self.tolerance)
        failed = DecodingResult(mean=None, suspects=(), state=received.state)
        if strict is None:
            return failed

        largest_norm = max(strict.unscaled_norm, float(received.state.get("largest", 0.0)))
        is_covered = strict.covers(received.rounding, largest_norm=largest_norm)
        lenient = strict.with_tolerance(received.rounding, largest_norm=largest_norm)
        # A failed search is slow, so skip the strict tolerance if it failed in the last round.
        skips_strict = is_covered or received.state.get("inexact")
        tolerance_levels = [lenient] if skips_strict else [strict, lenient]

        devices = np.array(received.devices, np.int64)
        was_suspect = np.isin(devices, received.state.get("suspects", ()))
        try:
            fit = decode(tolerance_levels, received.tasks[was_suspect], received.rng)
        except np.linalg.LinAlgError:  # a singular matrix or no convergence; never observed
            return failed
        if fit is None:
            return failed

        # `is_wrong` is indexed by task. A row that only rounds differently is not a suspect.
        is_wrong = np.zeros(code.n, bool)
        is_wrong[fit.excluded] = True
        is_wrong[lenient.explained_by_rounding(fit)] = False
        suspects = devices[is_wrong[received.tasks]]

        mean = np.asarray(fit.mean.real * strict.scale, np.float64)
        state = {
            "suspects": suspects,
            "largest": np.array(largest_norm),
            "inexact": np.array(fit.distance > strict.max_distance),
        }
        return DecodingResult(mean, tuple(suspects.tolist()), state)

    def unbiased_estimates(self, received: ReceivedVectors) -> NDArray[np.floating]:
        # The real parts are unbiased, because the real parts of the weights sum to 1.
        if self.values == "real":
            return received.vectors
        dimension = received.vectors.shape[1] // 2
        return received.vectors[:, :dimension]

    def _rows_by_task(self, received: ReceivedVectors) -> ComplexArray:
        """Arrange the received vectors by task as complex rows, shape (N, Q).

        The rows of missing devices are zero.
        """
        real_parts = self.unbiased_estimates(received)  # the first Q values of each vector
        dimension = real_parts.shape[1]
        rows = np.zeros((received.device_count, dimension), np.complex128)
        rows.real[received.tasks] = real_parts
        if self.values == "complex":
            rows.imag[received.tasks] = received.vectors[:, dimension:]
        return rows
