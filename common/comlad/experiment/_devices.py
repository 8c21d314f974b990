"""The [devices], [sampling], [local] and [downlink] tables, and which devices are Byzantine."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from functools import cache
from math import comb
from typing import Any, Literal

import numpy as np

from comlad.aggregation import (
    SAMPLE_COUNT,
    check_tolerance,
    is_sample_count,
    tolerated_count,
)
from comlad.compression import ChunkQuantization, Compressor, Identity, TopK
from comlad.config import invalid, require
from comlad.problems import FiniteSumObjective, Objective
from comlad.rng import Stream, run_generator
from comlad.steps import Optimizer

# The rule expects so many Byzantine devices among those of a round that more are drawn in fewer
# than one of so many rounds.
_ROUNDS_WITHOUT_MORE = 10**6


@dataclass(frozen=True, slots=True)
class Devices:
    """The [devices] table.

    Args:
        count: N, the number of devices and of subsets.
        byzantine: N − H, the number of Byzantine devices, which are drawn from the seed; or a
            list of their ids.
        redraw: Whether other devices are drawn as Byzantine in every round.
        tolerate: f, the number of Byzantine devices that the rule expects (default:
            `byzantine`, as it was before --set or a study made it 0). With `per_round` it expects
            fewer: only so many that more are drawn less than once in a million rounds.
            A fraction is a share of the devices. With [problem] weights = "samples" it is a share
            of the samples, and a whole number covers the largest devices.
        deadline_s: Seconds after which a round closes without the missing replies; with [local]
            optimizer the default is an hour.
        quorum: The number of accepted replies with which a round may close at its deadline
            (default: as many as the rule needs), and of connected devices with which a run starts
            after `deadline_s`, without the others (default: all).
        too_few: What happens at the deadline of a round with fewer replies. "repeat": it stays
            open for another deadline, or with `per_round` is skipped, since the next one draws
            others; "stop": the run ends; "skip": the model does not change.
        repeats: How often the deadline of a round is repeated before the run ends.
        missing: What a missing device is taken for. "late": an honest one, so that the rule still
            expects f Byzantine devices among the others, or as many as it can with so few
            replies; "fault": a Byzantine one, so that the rule expects one fewer.
        per_round: The number of devices that take part in a round, drawn from the seed among those
            that are connected; the others are sent nothing (default: all).
        samples: With [problem] weights = "samples": the certified number of samples of each device.
            One that states more gets this weight (default: the first number that it states).
        cap: With the same: the largest share of the weight that one device gets.
    """

    count: int
    byzantine: int | tuple[int, ...] = 0
    redraw: bool = False
    tolerate: int | float | None = None
    deadline_s: float = 10.0
    quorum: int | None = None
    too_few: Literal["repeat", "stop", "skip"] = "repeat"
    repeats: int = 10
    missing: Literal["late", "fault"] = "late"
    per_round: int | None = None
    samples: tuple[int, ...] | None = None
    cap: float | None = None

    def __post_init__(self) -> None:
        count, byzantine, f = self.count, self.byzantine, self.byzantine_count
        require(count >= 1, "count", count, "must be at least 1")
        require(count < 2**31, "count", count, "must be less than 2^31")
        if isinstance(byzantine, tuple):
            requirement = f"must be distinct ids from 0 to {count - 1}"
            distinct = len(set(byzantine)) == f and all(0 <= i < count for i in byzantine)
            require(distinct, "byzantine", byzantine, requirement)
            requirement = "must be a number, not a list, if redraw is true"
            require(not self.redraw, "byzantine", byzantine, requirement)
        requirement = f"must be at least 0 and less than half of {count} devices"
        require(f >= 0 and 2 * f < count, "byzantine", byzantine, requirement)
        if isinstance(self.tolerate, float):
            check_tolerance("tolerate", self.tolerate)
        tolerate = self.tolerated
        require(tolerate >= 0 and 2 * tolerate < count, "tolerate", tolerate, requirement)
        requirement = f"must be 1 to {count} devices"
        require(1 <= self.participants <= count, "per_round", self.per_round, requirement)
        requirement = "must be a positive number of seconds"
        require(0 < self.deadline_s < np.inf, "deadline_s", self.deadline_s, requirement)
        if self.quorum is not None:
            requirement = f"must be 1 to {self.participants} devices"
            require(1 <= self.quorum <= self.participants, "quorum", self.quorum, requirement)
        require(self.repeats >= 0, "repeats", self.repeats, "must be at least 0")
        if self.samples is not None:
            is_valid = len(self.samples) == count and all(map(is_sample_count, self.samples))
            requirement = f"must have for each of {count} devices {SAMPLE_COUNT}"
            require(is_valid, "samples", [*self.samples], requirement)
        requirement = f"must be a share from 1/{count} to 1"
        require(self.cap is None or 1 / count <= self.cap <= 1, "cap", self.cap, requirement)

    @property
    def byzantine_count(self) -> int:
        """N − H, the number of Byzantine devices."""
        return len(self.byzantine) if isinstance(self.byzantine, tuple) else self.byzantine

    @property
    def tolerated(self) -> int:
        """f, the number of Byzantine devices that the rule expects among all."""
        if isinstance(self.tolerate, float):
            return tolerated_count(self.tolerate, self.count)
        return self.byzantine_count if self.tolerate is None else self.tolerate

    @property
    def participants(self) -> int:
        """The number of devices that take part in a round."""
        return self.count if self.per_round is None else self.per_round

    @property
    def byzantine_per_round(self) -> int:
        """The mean number of Byzantine devices in a round, rounded up."""
        return -(-self.byzantine_count * self.participants // self.count)

    @property
    def tolerated_per_round(self) -> int:
        """The number of Byzantine devices that the rule expects among those of a round."""
        if self.participants == self.count:
            return self.tolerated
        return _tolerated_of_drawn(self.count, self.tolerated, self.participants)

    @property
    def skips_rounds(self) -> bool:
        """Whether a round with too few replies is closed without changing the model."""
        return self.too_few == "skip" or (self.too_few == "repeat" and self.per_round is not None)

    def probability_of_more(self, byzantine: int) -> float:
        """How likely more than so many Byzantine devices take part in a round, if f exist."""
        return _probability_of_more(self.count, self.tolerated, self.participants, byzantine)


@dataclass(frozen=True, slots=True)
class Sampling:
    """The [sampling] table.

    Args:
        batch_size: b, the number of samples that a device draws from each of its subsets in every
            round, uniformly and without replacement; all of a smaller subset (default: all).
    """

    batch_size: int | None = None

    def __post_init__(self) -> None:
        requirement = "must be at least 1 sample, and less than 2^31"
        require(
            self.batch_size is None or 1 <= self.batch_size < 2**31,
            "batch_size",
            self.batch_size,
            requirement,
        )

    def share(self, objective: Objective) -> float:
        """b/m, the fraction of all samples that is drawn in a round.

        Raises:
            ConfigError: The subsets have no samples to draw from.
        """
        if self.batch_size is None:
            return 1.0
        requirement = "must be left out: the subsets of this problem have no samples to draw from"
        if not isinstance(objective, FiniteSumObjective):
            raise invalid("batch_size", self.batch_size, requirement)
        sizes = objective.sizes
        require(
            int(sizes.min()) > 0,
            "batch_size",
            self.batch_size,
            "must be left out: a subset is empty",
        )
        return float(np.minimum(sizes, self.batch_size).sum() / max(sizes.sum(), 1))


@dataclass(frozen=True, slots=True)
class Local:
    """The [local] table: steps on a device between two messages, as in FedAvg or DiLoCo.

    Args:
        steps: K, the number of steps that a device makes from x_t on each of its subsets, each
            with a new minibatch. 1: it sends the gradient at x_t. With more, what it sends in
            place of that is (x_t − x_K) / γ, scaled like the gradient.
        learning_rate: γ, the same in all rounds (default: that of [step] sgd without its schedule,
            which makes a run with the mean FedAvg).
        optimizer: Makes the steps in place of plain SGD, and keeps its moments between rounds. A
            device then sends x_t − x_K itself, in the way that [exchange] says.
    """

    steps: int = 1
    learning_rate: float | None = None
    optimizer: Optimizer | None = None

    def __post_init__(self) -> None:
        steps, rate = self.steps, self.learning_rate
        require(1 <= steps < 2**31, "steps", steps, "must be at least 1, and less than 2^31")
        right = "must be a positive number"
        require(rate is None or 0 < rate < np.inf, "learning_rate", rate, right)
        right = "must be left out with an optimizer, which has its own"
        require(rate is None or self.optimizer is None, "learning_rate", rate, right)


@dataclass(frozen=True, slots=True)
class Downlink:
    """The [downlink] table: how the server sends the model.

    Args:
        dtype: The type of x_t in a broadcast (default: that of the gradients, which is float64, or
            float32 for a neural network). With a shorter one, "float32" or "float16" (up to
            65 504), devices compute at the rounded model; the server updates the exact one.
        delta: Whether a device that has the previous model is sent only the coordinates that
            changed, if that is shorter. Lossless.
        permutation: "broadcast": every device is sent p_t, as in LAD. "own": a device is sent
            only its own d subsets; a Byzantine one can then still compute every gradient, but not
            the coded vectors of the others.
        bits: 1, 2, 4, 8, 16 or 32: devices keep a model w and are sent x_t − w with so many bits a
            value, only in the coordinates that the step has changed if that is shorter.
        keep: With `bits`: so many of the largest coordinates of x_t − w are sent instead; a
            number, or a fraction of Q.
    """

    dtype: Literal["float64", "float32", "float16"] | None = None
    delta: bool = False
    permutation: Literal["broadcast", "own"] = "broadcast"
    bits: int | None = None
    keep: int | float | None = None

    def __post_init__(self) -> None:
        if self.bits is None:
            require(self.keep is None, "keep", self.keep, "must be left out without bits")
            return
        require(
            self.bits in (1, 2, 4, 8, 16, 32), "bits", self.bits, "must be 1, 2, 4, 8, 16 or 32"
        )
        requirement = "must be left out with bits, which says how the model is sent"
        require(self.dtype is None, "dtype", self.dtype, requirement)
        require(not self.delta, "delta", self.delta, requirement)

    def check(self, dimension: int, dtype: np.dtype[Any]) -> None:
        """Raise ConfigError unless a model of this length and type can be sent so."""
        requirement = "must be float32, as the gradients of this problem, or float16"
        require(dtype == np.float64 or self.dtype != "float64", "dtype", self.dtype, requirement)
        if self.keep is not None:
            TopK(self.keep).check(dimension)

    @property
    def quantizer(self) -> Compressor:
        """The compressor of the values of x_t − w; needs `bits`."""
        assert self.bits is not None
        if self.bits <= 8:
            return ChunkQuantization(self.bits)
        return Identity("bfloat16" if self.bits == 16 else "float32")


def byzantine_devices(devices: Devices, seed: int, round: int = 0) -> frozenset[int]:
    """The ids of the Byzantine devices of a round."""
    if isinstance(devices.byzantine, tuple):
        return frozenset(devices.byzantine)
    rng = run_generator(seed, Stream.BYZANTINE, round if devices.redraw else 0)
    return frozenset(rng.permutation(devices.count)[: devices.byzantine].tolist())


def draw_participants(
    devices: Devices, seed: int, round: int, connected: Collection[int] | None = None
) -> tuple[int, ...] | None:
    """The ids of the devices that take part in a round, ascending; None: all.

    They are the first in a random order of all devices that are connected, so that the draw is
    the same whoever else is away.

    Args:
        connected: The ids of the devices to draw from; None: all.
    """
    if devices.per_round is None:
        return None
    order = run_generator(seed, Stream.PARTICIPANTS, round).permutation(devices.count).tolist()
    if connected is not None:
        order = [device for device in order if device in connected]
    return tuple(sorted(order[: devices.per_round]))


def describe_participants(devices: Devices) -> str | None:
    """How many devices take part in a round, and how many Byzantine ones are among them.

    For example "20 of 100 take part in a round; the rule expects 2 Byzantine ones, and more are
    drawn in one round of 142". None if all take part.
    """
    if devices.per_round is None:
        return None
    text = f"{devices.per_round} of {devices.count} take part in a round"
    if devices.tolerated:
        expected = devices.tolerated_per_round
        probability = devices.probability_of_more(expected)
        often = (
            f"are drawn in one round of {round(1 / probability):,}"
            if probability
            else "are never drawn"
        )
        text += f"; the rule expects {expected} Byzantine ones, and more {often}"
    return text


@cache
def _tolerated_of_drawn(count: int, f: int, drawn: int) -> int:
    """As many Byzantine devices as are drawn in nearly every round, but less than half."""
    most, ways, draws = (drawn - 1) // 2, 0, comb(count, drawn)
    for byzantine in range(min(f, drawn), 0, -1):  # so many or more are drawn in `ways` of `draws`
        ways += comb(f, byzantine) * comb(count - f, drawn - byzantine)
        if ways * _ROUNDS_WITHOUT_MORE >= draws:
            return min(byzantine, most)
    return 0


def _probability_of_more(count: int, f: int, drawn: int, byzantine: int) -> float:
    """The upper tail of the hypergeometric distribution."""
    drawn_byzantine = range(byzantine + 1, min(f, drawn) + 1)
    ways = sum(comb(f, i) * comb(count - f, drawn - i) for i in drawn_byzantine)
    return ways / comb(count, drawn)


def process_groups(
    devices: Devices, seed: int, per_process: int
) -> tuple[tuple[tuple[int, ...], ...], tuple[tuple[int, ...], ...]]:
    """The device ids of each comlad-device process, and those of each comlad-byzantine process.

    With `redraw` any device may become Byzantine, so that all of them run comlad-byzantine; it
    attacks only in the rounds in which its device is Byzantine.
    """
    if devices.redraw and devices.byzantine_count:
        honest: Sequence[int] = ()
        byzantine: Sequence[int] = range(devices.count)
    else:
        drawn = byzantine_devices(devices, seed)
        honest = [device for device in range(devices.count) if device not in drawn]
        byzantine = sorted(drawn)
    return _chunks(honest, per_process), _chunks(byzantine, per_process)


def _chunks(ids: Sequence[int], size: int) -> tuple[tuple[int, ...], ...]:
    return tuple(tuple(ids[start : start + size]) for start in range(0, len(ids), size))
