"""The [devices] table, and the random draws of keys, Byzantine devices and participants."""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from functools import cache, cached_property
from math import comb, inf
from typing import Literal

from comlad.aggregation import SAMPLE_COUNT, check_tolerance, is_sample_count, tolerated_count
from comlad.config import NonNegativeInt, PositiveFloat, PositiveInt32, Validated, require
from comlad.errors import ConfigError
from comlad.problems import Objective
from comlad.rng import RandomStream, device_key, run_generator

# With partial participation, f is chosen so that a round has more attackers than f with a
# probability below one in this number.
_ROUNDS_PER_FAILURE = 10**6
_DEFAULT_GRACE = 1.5
# The limits without [devices] deadline_s, for the server and the simulated clock: the shortest wait
# of a round, the longest silence, and the longest computation as a multiple of the median reply.
SHORTEST_DEADLINE_S = 10.0
SILENCE_S = 60.0
COMPUTATION_FACTOR = 10
_Groups = tuple[tuple[int, ...], ...]


@dataclass(frozen=True, slots=True)
class Devices(Validated):
    """The [devices] table.

    Args:
        count: N, the number of devices and of data subsets.
        byzantine: The number of Byzantine devices to choose at random, or a list of their ids.
        redraw: Draw a new set of Byzantine devices in every round.
        tolerate: f, the number or fraction of devices that the aggregator expects to be Byzantine
            (default: `byzantine`, ignoring an override that sets it to 0). With sample weights, a
            fraction refers to the samples, and an integer assumes that the devices with the most
            samples attack. With `per_round`, f is lowered to a number of attackers that fewer than
            one in 10⁶ rounds exceeds, and stays below half of `per_round`.
        deadline_s: The number of seconds after which a round closes even if replies are missing. By
            default, a round waits for each device until its download, computation or upload has
            made no progress for 60 s.
        final_wait_s: The maximum number of seconds to wait for devices to download and evaluate the
            final model (default: 600).
        min_bytes_per_s: The slowest transfer rate that counts as progress. The server stops waiting
            for a device that transfers a model, a reply or its dataset more slowly.
        quorum: The number of accepted replies that a round needs by its deadline (default: as many
            as the aggregator needs). If a quorum is set, a run starts without the remaining devices
            once this many have been connected for `deadline_s` (or 10 s if that is unset).
        too_few: The action when a round has too few replies at its deadline. "repeat" extends the
            round by another deadline, "stop" ends the run, and "skip" leaves the model unchanged.
            With `per_round`, "repeat" acts like "skip".
        repeats: The number of times that "repeat" may extend a round before the run is stopped.
        missing: How a missing device is counted. "slow" assumes that it is honest, so f stays as
            high as the aggregator allows. "fault" assumes that it is Byzantine, and lowers f.
        per_round: The number of connected devices that are sampled for each round (default: all).
        max_staleness: A positive value makes rounds asynchronous: the server reuses each device's
            latest update until its staleness exceeds this many rounds. Only newly arrived replies
            count toward `quorum`. In asynchronous rounds, `quorum` defaults to f + 1 or half of the
            devices per round, whichever is smaller.
        grace: A round waits for stragglers until this multiple of the median reply time has passed
            (default: 1.5 with `max_staleness`; otherwise a round waits until its deadline).
        samples: With [problem] weights = "samples", the verified sample count of each device. If a
            device claims more samples, the server uses this count instead.
        cap: With [problem] weights = "samples", a device's maximum share of the total weight.
        command: With [problem] kind = "external", the training script that `comlad run` and `comlad
            study` start once per device, such as ["python", "train.py"].
        directory: The working directory of `command` (default: that of the experiment file).
    """

    count: PositiveInt32
    byzantine: int | tuple[int, ...] = 0
    redraw: bool = False
    tolerate: int | float | None = None
    deadline_s: PositiveFloat | None = None
    min_bytes_per_s: PositiveFloat = 1000.0
    quorum: int | None = None
    too_few: Literal["repeat", "stop", "skip"] = "repeat"
    repeats: NonNegativeInt = 10
    missing: Literal["slow", "fault"] = "slow"
    per_round: int | None = None
    samples: tuple[int, ...] | None = None
    cap: float | None = None
    max_staleness: int = 0
    grace: float | None = None
    final_wait_s: float | None = None
    command: tuple[str, ...] | None = None
    directory: str | None = None

    def __post_init__(self) -> None:
        Validated.__post_init__(self)
        count = self.count
        byzantine = self.byzantine
        f = self.byzantine_count
        wait_s = self.final_wait_s
        require(wait_s is None or wait_s > 0, "final_wait_s", wait_s, "must be positive")
        if isinstance(byzantine, tuple):
            are_ids = len(set(byzantine)) == f and all(0 <= i < count for i in byzantine)
            require(are_ids, "byzantine", byzantine, f"must be distinct ids from 0 to {count - 1}")
            requirement = "must be a number if redraw is true"
            require(not self.redraw, "byzantine", byzantine, requirement, code="conflict")
        minority = f"must be less than half of the {count} devices"
        require(f >= 0, "byzantine", f, "must be at least 0")
        require(2 * f < count, "byzantine", f, minority)
        if isinstance(self.tolerate, float):
            check_tolerance("tolerate", self.tolerate)
        require(self.tolerated >= 0, "tolerate", self.tolerated, "must be at least 0")
        require(2 * self.tolerated < count, "tolerate", self.tolerated, minority)
        drawn = self.participants
        quorum = self.quorum
        require(1 <= drawn <= count, "per_round", self.per_round, f"must be from 1 to {count}")
        is_valid = quorum is None or 1 <= quorum <= drawn
        require(is_valid, "quorum", quorum, f"must be from 1 to {drawn}")
        staleness = self.max_staleness
        grace = self.grace
        require(0 <= staleness < 2**32, "max_staleness", staleness, "must be from 0 to 2^32 − 1")
        require(grace is None or 1 <= grace < inf, "grace", grace, "must be at least 1")
        require(self.command != (), "command", [], "must name a program")
        is_valid = self.directory is None or self.command is not None
        require(is_valid, "directory", self.directory, "requires command", code="conflict")
        if self.samples is not None:
            is_valid = len(self.samples) == count and all(map(is_sample_count, self.samples))
            requirement = f"must have {count} entries, each {SAMPLE_COUNT}"
            require(is_valid, "samples", self.samples, requirement)
        is_valid = self.cap is None or 1 / count <= self.cap <= 1
        require(is_valid, "cap", self.cap, f"must be from 1/{count} to 1")

    @property
    def byzantine_count(self) -> int:
        """N − H, the number of Byzantine devices."""
        return len(self.byzantine) if isinstance(self.byzantine, tuple) else self.byzantine

    @property
    def tolerated(self) -> int:
        """f, the number of Byzantine devices that the aggregator expects in the whole run."""
        if isinstance(self.tolerate, float):
            return tolerated_count(self.tolerate, self.count)
        return self.byzantine_count if self.tolerate is None else self.tolerate

    @property
    def participants(self) -> int:
        return self.count if self.per_round is None else self.per_round

    @property
    def aggregated(self) -> int:
        """The number of updates that the aggregator receives if no device is missing."""
        return self.count if self.max_staleness else self.participants

    @property
    def required_replies(self) -> int:
        """The quorum. By default an asynchronous round needs at least one honest reply."""
        if self.quorum is not None or not self.max_staleness:
            return self.quorum or 0
        return min(self.tolerated + 1, -(-(self.per_round or self.count) // 2))

    @property
    def grace_factor(self) -> float | None:
        return self.grace or (_DEFAULT_GRACE if self.max_staleness else None)

    @property
    def byzantine_per_round(self) -> int:
        """The mean number of Byzantine updates in a round, rounded up but kept a minority."""
        mean = -(-self.byzantine_count * self.aggregated // self.count)
        return min(mean, max((self.aggregated - 1) // 2, 1))

    @property
    def tolerated_per_round(self) -> int:
        """The number of Byzantine devices that the aggregator expects in one round."""
        if self.aggregated == self.count:
            return self.tolerated
        return _tolerated_of_drawn(self.count, self.tolerated, self.participants)

    @property
    def skips_rounds(self) -> bool:
        """True if a round with too few replies closes without changing the model."""
        return self.too_few == "skip" or (self.too_few == "repeat" and self.per_round is not None)

    def probability_of_more(self, byzantine: int) -> float:
        """The probability that a round draws more than this number of the f attackers."""
        count = self.count
        f = self.tolerated
        drawn = self.aggregated
        more = range(byzantine + 1, min(f, drawn) + 1)
        return sum(comb(f, i) * comb(count - f, drawn - i) for i in more) / comb(count, drawn)

    def describe_participants(self) -> str | None:
        """Describe partial participation and its risk in one line; None if all participate."""
        if self.per_round is None:
            return None
        text = f"{self.per_round} of {self.count} participate in each round"
        if self.tolerated:
            expected = self.tolerated_per_round
            probability = self.probability_of_more(expected)
            rounds = f"one in {round(1 / probability):,} rounds" if probability else "no round"
            text += f"; the aggregator expects {expected} attackers, and {rounds} has more"
        return text


@dataclass(frozen=True, eq=False)
class Secrets:
    """The knowledge of an omniscient attacker, which suffices to compute every honest update.

    `load_objective` reads the data of all devices from its source.
    """

    seed: int
    devices: Devices
    load_objective: Callable[[], Objective]

    @cached_property
    def keys(self) -> tuple[bytes, ...]:
        return tuple(device_key(self.seed, device) for device in range(self.devices.count))

    @cached_property
    def always_byzantine(self) -> frozenset[int]:
        """The devices that are Byzantine in every round; empty if they are redrawn."""
        return frozenset() if self.devices.redraw else byzantine_devices(self.devices, self.seed)

    def byzantine(self, round: int) -> frozenset[int]:
        if self.devices.redraw:
            return byzantine_devices(self.devices, self.seed, round)
        return self.always_byzantine

    def check(self, device_count: int, keys: Mapping[int, bytes]) -> None:
        """Raise ConfigError unless the server's N and keys match this experiment's attackers."""
        count = self.devices.count
        hint = "use the same experiment file as the server"
        requirement = f"must be {device_count}"
        require(count == device_count, "[devices] count", count, requirement, hint, code="mismatch")
        has_keys = all(self.keys[device] == key for device, key in keys.items())
        require(has_keys, "seed", self.seed, "must be the server's seed", hint, code="mismatch")
        if not self.devices.redraw and (honest := keys.keys() - self.always_byzantine):
            message = f"device {min(honest)} is honest in this experiment"
            fix = "run it with comlad-device"
            raise ConfigError(f"{message}; {fix}", key="devices.byzantine", code="mismatch")


def byzantine_devices(devices: Devices, seed: int, round: int = 0) -> frozenset[int]:
    if isinstance(devices.byzantine, tuple):
        return frozenset(devices.byzantine)
    rng = run_generator(seed, RandomStream.BYZANTINE, round if devices.redraw else 0)
    return frozenset(rng.permutation(devices.count)[: devices.byzantine].tolist())


def draw_participants(
    devices: Devices, seed: int, round: int, connected: Collection[int] | None = None
) -> tuple[int, ...] | None:
    """Draw the ascending ids of a round's participants; None if all devices participate.

    They are the first connected devices in a random order of all devices, so that the absence of a
    device that was not drawn does not change the draw.
    """
    if devices.per_round is None:
        return None
    order = (
        run_generator(seed, RandomStream.PARTICIPANTS, round).permutation(devices.count).tolist()
    )
    if connected is not None:
        order = [device for device in order if device in connected]
    return tuple(sorted(order[: devices.per_round]))


@cache
def _tolerated_of_drawn(count: int, f: int, drawn: int) -> int:
    """The smallest number of attackers that is almost never exceeded, capped below half."""
    most = (drawn - 1) // 2
    ways = 0
    draws = comb(count, drawn)
    for byzantine in range(min(f, drawn), 0, -1):  # `ways` counts draws with at least that many
        ways += comb(f, byzantine) * comb(count - f, drawn - byzantine)
        if ways * _ROUNDS_PER_FAILURE >= draws:
            return min(byzantine, most)
    return 0


def process_groups(devices: Devices, seed: int, per_process: int) -> tuple[_Groups, _Groups]:
    """The device ids of each comlad-device process, and of each comlad-byzantine process.

    With `redraw` any device may become Byzantine. All devices then run comlad-byzantine, which
    attacks only in the rounds for which they are drawn.
    """
    everyone = frozenset(range(devices.count))
    is_redrawn = devices.redraw and devices.byzantine_count
    byzantine = everyone if is_redrawn else byzantine_devices(devices, seed)
    honest = _chunks(sorted(everyone - byzantine), per_process)
    return honest, _chunks(sorted(byzantine), per_process)


def _chunks(ids: list[int], size: int) -> _Groups:
    return tuple(tuple(ids[start : start + size]) for start in range(0, len(ids), size))
