"""The [devices] table, and the random draw of a round's participants."""

from bisect import bisect_left
from collections.abc import Collection, Iterator, Sequence, Set
from dataclasses import dataclass, field
from fractions import Fraction
from functools import cache
from math import ceil, comb, inf
from typing import Annotated, Literal

from comlad.algorithms.aggregation import check_byzantine_bound, tolerated_count
from comlad.config.checks import SAMPLE_COUNT_REQUIREMENT, is_sample_count, require
from comlad.config.fields import (
    NOT_A_KEY,
    NonNegativeFloat,
    PositiveFloat,
    PositiveInt32,
    Probability,
    Validated,
)
from comlad.rng import RandomStream, server_generator

# With partial participation, f is chosen so that fewer than one in this many rounds draws more
# than f attackers.
_ROUNDS_PER_FAILURE = 10**6
# Without [devices] deadline_s, a round with too few replies stays open for at least this long.
SHORTEST_DEADLINE_S = 10.0
_MAX_NAME_LENGTH = 40

_Grace = Annotated[float, lambda factor: 1 <= factor < inf, "must be at least 1"]


@dataclass(frozen=True, slots=True)
class Devices(Validated):
    """The [devices] table.

    Args:
        count: N, the number of devices and of data subsets. If the devices run training scripts, a
            resumed run may raise it to add devices.
        retired: The ids of devices that have left for good. They are neither awaited nor admitted.
            They still count toward `count`, so retiring a device never lowers f.
        byzantine: The number of Byzantine devices to choose at random, or a list of their ids.
            The aggregator's trusted device is never chosen.
        redraw: Draw a new set of Byzantine devices in every round.
        data_copies: The devices that get random copies of samples like Byzantine devices, even if
            they are honest; see [problem] `split_among`. It is a number or a list, like
            `byzantine`. Runs with the same value train on the same data, however many of these
            devices attack. An override that sets `byzantine` to 0 adds the former attackers.
        tolerate: f, the number or fraction of devices that the aggregator expects to be Byzantine
            (default: `byzantine`, ignoring an override that sets it to 0). With sample weights, a
            fraction refers to the samples, and an integer assumes that the devices with the most
            samples attack. With `per_round`, f is lowered to a number of attackers that fewer than
            one in 10⁶ rounds exceeds, and stays below half of `per_round`. That number rises if
            devices are absent from the draw. Without audits or DRACO, f > 0 switches on the
            default defense; see [aggregator].
        wait_budget: b, which limits the time that the f slowest devices can add to a run. Once
            N − f updates have arrived, a round waits for the rest only while an account has time
            left. The account starts with 60 s, and earns b times the wait for those N − f updates.
            If f > 0, the default for remote devices is 1 with shared data, and 9 if each device
            keeps its own. A local run waits for its own processes without limit. If f = 0, a budget
            that you set applies to the slowest device. The aggregator's trusted device is exempt.
        always_await: The ids of devices without whose reply a round does not close, however slow
            they are. They are exempt from `deadline_s`, `grace` and `wait_budget` while they are
            connected. If one is disconnected, the round has too few replies.
        deadline_s: The number of seconds after which a round with enough replies closes, however
            many devices are still busy (default: no deadline).
        max_skipped: The largest fraction of the rounds that may leave the model unchanged. A run
            with more skipped rounds ends with an error.
        final_model: Send the exact final model to the scripts and devices that ask for it. With a
            compressed downlink, this download can cost as much as hundreds of rounds. If false,
            only the server has the final and the best model, and devices do not evaluate the final
            one.
        quorum: The number of accepted replies that a round needs (default: as many as the
            aggregator needs). If a quorum is set, a run starts without the remaining devices once
            this many have been connected for `deadline_s` (or 10 s if that is unset). Otherwise, a
            new run with a `wait_budget` gives its last f devices ten minutes, plus b times the wait
            for the others. With `too_few = "wait"`, it waits for all devices.
        too_few: The action when a round has too few replies. "repeat" keeps it open, and stops the
            run once the missing devices have shown no sign of life for ten minutes. "wait" keeps it
            open without limit. "stop" ends the run, and "skip" leaves the model unchanged. These
            two act at `deadline_s`, or otherwise after a minute without a sign of life. With
            `per_round`, "repeat" acts like "skip". With "wait", the start and the final model also
            wait without limit for the devices in `always_await`, or for all devices if `quorum`
            requires all.
        missing: How a missing device is counted. "slow" assumes that it is honest, so f stays the
            same, and a round needs more than 2f updates. "fault" assumes that it is Byzantine, and
            lowers f; during an outage, attackers can then train the model alone.
        per_round: The number of connected devices that are sampled for each round (default: all).
            If fewer are connected, devices that return during the round take the free places. If
            `per_round` is 2f or less, no round opens while so many devices are absent that
            attackers would be the majority too often. The run states that limit when it starts.
        grace: A round waits for stragglers until this multiple of the median reply time has passed
            (default: no grace period). A reply that arrives later is not used.
        overlap: Devices train the next round while their update and the new model are in transit.
            They start from the previous global model plus the change in their own last message.
            This requires local steps or training scripts.
        samples: With [problem] weights = "samples", the verified sample count of each device. If a
            device claims more samples, the server uses this count instead.
        cap: With [problem] weights = "samples", a device's maximum share of the total weight. If
            devices report their own counts, `samples` is unset and f is a positive integer, the
            default is 1 / (3f + 1), or 1 / N if that is larger. A value of 1 turns the cap off.
        names: A name for each device, such as its hospital, for the device table and for
            warnings. Use "" for a device without a name. The devices never receive the names.
        command: With [problem] kind = "script", the training script that `comlad run` and `comlad
            study` start once per device, such as ["python", "train.py"].
        directory: The working directory of `command` (default: that of the file that sets it).
        files: The files and folders that `--hosts` sends to every host in addition to the code,
            such as ["config.json", "src"]. A folder's hidden entries are left out, and the target
            of a link must be listed too.
    """

    count: PositiveInt32
    byzantine: int | tuple[int, ...] = 0
    redraw: bool = False
    tolerate: int | float | None = None
    deadline_s: PositiveFloat | None = None
    quorum: int | None = None
    too_few: Literal["repeat", "wait", "stop", "skip"] = "repeat"
    missing: Literal["slow", "fault"] = "slow"
    per_round: int | None = None
    samples: tuple[int, ...] | None = None
    cap: float | None = None
    grace: _Grace | None = None
    command: Annotated[tuple[str, ...], bool, "must name a program"] | None = None
    directory: str | None = None
    files: tuple[str, ...] | None = None
    always_await: tuple[int, ...] = ()
    wait_budget: NonNegativeFloat | None = None
    max_skipped: Probability = 0.25
    retired: tuple[int, ...] = ()
    names: tuple[str, ...] | None = None
    overlap: bool = False
    final_model: bool = True
    data_copies: int | tuple[int, ...] | None = None
    # The aggregator's trusted device. `Experiment` fills it in.
    trusted: int | None = field(default=None, metadata=NOT_A_KEY)
    # The devices to which the default `wait_budget` does not apply. `Experiment` fills them in.
    own_processes: frozenset[int] = field(default=frozenset(), metadata=NOT_A_KEY)

    def __post_init__(self) -> None:
        Validated.__post_init__(self)
        self._check_byzantine()
        self._check_data_copies()
        self._check_retired()
        self._check_participation()
        self._require_distinct_ids("always_await", self.always_await)

        if self.directory is not None:
            has_command = self.command is not None
            require(has_command, "directory", self.directory, "requires command", code="conflict")
        self._check_weights()
        self._check_names()

    def _check_byzantine(self) -> None:
        count = self.count
        byzantine = self.byzantine
        f = self.byzantine_count
        if isinstance(byzantine, tuple):
            self._require_distinct_ids("byzantine", byzantine)
            requirement = "must be a number if redraw is true"
            require(not self.redraw, "byzantine", byzantine, requirement, code="conflict")

        minority = f"must be less than half of the {count} devices, and at least 0"
        require(0 <= 2 * f < count, "byzantine", f, minority)

        if isinstance(self.tolerate, float):
            check_byzantine_bound("tolerate", self.tolerate)
        require(0 <= 2 * self.tolerated < count, "tolerate", self.tolerated, minority)

    def _require_distinct_ids(self, key: str, ids: Sequence[int]) -> None:
        are_distinct = len(set(ids)) == len(ids)
        all_exist = all(0 <= device < self.count for device in ids)
        requirement = f"must be distinct ids from 0 to {self.count - 1}"
        require(are_distinct and all_exist, key, ids, requirement)

    def _check_data_copies(self) -> None:
        copies = self.data_copies
        if copies is None:
            return
        if isinstance(copies, tuple):
            self._require_distinct_ids("data_copies", copies)

        device_count = len(copies) if isinstance(copies, tuple) else copies
        honest_count = self.count - self.byzantine_count
        requirement = f"must cover 0 to {honest_count - 1} devices"
        require(0 <= device_count < honest_count, "data_copies", copies, requirement)

    def _check_retired(self) -> None:
        retired = self.retired
        self._require_distinct_ids("retired", retired)

        f = max(self.tolerated, self.byzantine_count)
        requirement = f"must leave at least {2 * f + 1} of the {self.count} devices"
        hint = f"retiring never lowers f = {f}, so add devices or retire fewer"
        require(self.member_count > 2 * f, "retired", retired, requirement, hint)

        is_awaited = not set(retired).isdisjoint(self.always_await)
        requirement = "must not list a retired device"
        require(not is_awaited, "always_await", self.always_await, requirement, code="conflict")

    def _check_participation(self) -> None:
        count = self.member_count
        drawn = self.participants
        require(1 <= drawn <= count, "per_round", self.per_round, f"must be from 1 to {count}")
        if self.quorum is not None:
            require(1 <= self.quorum <= drawn, "quorum", self.quorum, f"must be from 1 to {drawn}")

    def _check_weights(self) -> None:
        count = self.count
        if self.samples is not None:
            are_counts = all(is_sample_count(samples) for samples in self.samples)
            requirement = f"must have {count} entries, each {SAMPLE_COUNT_REQUIREMENT}"
            require(len(self.samples) == count and are_counts, "samples", self.samples, requirement)
        if self.cap is not None:
            shares = self.member_count
            require(1 / shares <= self.cap <= 1, "cap", self.cap, f"must be from 1/{shares} to 1")

    def _check_names(self) -> None:
        if self.names is None:
            return
        requirement = f"must have {self.count} entries, one for each device"
        require(len(self.names) == self.count, "names", self.names, requirement)
        for name in self.names:
            is_valid = name.isprintable() and len(name) <= _MAX_NAME_LENGTH
            requirement = f"must be printable text of at most {_MAX_NAME_LENGTH} characters each"
            require(is_valid, "names", name, requirement)

    @property
    def members(self) -> Sequence[int]:
        """The ascending ids of the devices that are not retired."""
        if not self.retired:
            return range(self.count)
        return tuple(sorted(set(range(self.count)).difference(self.retired)))

    @property
    def member_count(self) -> int:
        """The number of devices that are not retired."""
        return self.count - len(self.retired)

    def is_member(self, device: int) -> bool:
        return device < self.count and device not in self.retired

    def name_of(self, device: int) -> str:
        """The name of a device; empty if it has none."""
        return "" if self.names is None else self.names[device]

    @property
    def byzantine_count(self) -> int:
        """The number of Byzantine devices."""
        return len(self.byzantine) if isinstance(self.byzantine, tuple) else self.byzantine

    @property
    def tolerated(self) -> int:
        """f, the number of Byzantine devices that the aggregator expects in the whole run."""
        if isinstance(self.tolerate, float):
            return tolerated_count(self.tolerate, self.count)
        return self.byzantine_count if self.tolerate is None else self.tolerate

    @property
    def participants(self) -> int:
        """The number of devices that are drawn for each round."""
        return self.member_count if self.per_round is None else self.per_round

    @property
    def required_replies(self) -> int:
        """`quorum`, or 0 if there is none."""
        return self.quorum or 0

    @property
    def byzantine_per_round(self) -> int:
        """The mean number of Byzantine updates in a round, rounded up but kept a minority."""
        mean = ceil(Fraction(self.byzantine_count * self.participants, self.member_count))
        return min(mean, max(self._minority, 1))

    @property
    def tolerated_per_round(self) -> int:
        """The number of Byzantine devices that the aggregator expects in a draw from everybody."""
        return self.tolerated_in_draw(absent_count=0)

    def tolerated_in_draw(self, absent_count: int) -> int:
        """The number of Byzantine devices to expect in a draw that lacks this many devices.

        The absent devices may all be honest, so attackers are drawn more often.
        """
        return min(self.attackers_in_draw(absent_count), self._minority)

    def attackers_in_draw(self, absent_count: int) -> int:
        """Like `tolerated_in_draw`, but the result may be half of the draw or more."""
        if self.participants == self.member_count:
            return self.tolerated
        pool = self.member_count
        if self.missing == "slow":
            pool -= absent_count
        return _rarely_exceeded(pool, self.tolerated, self.participants)

    @property
    def max_absent(self) -> int | None:
        """The most devices that a draw may lack; None if the quorum and f are the only limits."""
        if self.tolerated <= self._minority or self.missing == "fault":
            return None
        return self.member_count - _smallest_pool(
            self.member_count, self.tolerated, self.participants
        )

    @property
    def _minority(self) -> int:
        """The largest number of devices that is less than half of a full draw."""
        return (self.participants - 1) // 2

    @property
    def spare_count(self) -> int:
        """The most devices that `wait_budget` can leave out at once: f, but at least one."""
        return max(self.tolerated, 1)

    @property
    def exempt_from_budget(self) -> Set[int]:
        """The devices that are awaited even if `wait_budget` is used up."""
        exempt = self.own_processes.union(self.always_await)
        if self.trusted is None:
            return exempt
        return exempt | {self.trusted}  # a round without its update would be skipped

    @property
    def awaits_everybody(self) -> bool:
        """True if a round waits for every connected device: f is 0, and no key sets a limit."""
        return self.tolerated == 0 and self.deadline_s is None and self.grace is None

    @property
    def skips_rounds(self) -> bool:
        """True if a round with too few replies closes without changing the model."""
        return self.too_few == "skip" or (self.too_few == "repeat" and self.per_round is not None)

    @property
    def waits_without_limit(self) -> bool:
        """True if a round with too few replies stays open until the missing devices reply."""
        return self.too_few == "wait"

    @property
    def indispensable(self) -> Set[int]:
        """The devices that the run waits for without limit, even while they are disconnected."""
        if not self.waits_without_limit:
            return frozenset()
        if self.quorum == self.member_count:
            return frozenset(self.members)
        return frozenset(self.always_await)

    def lacks_only_spare_devices(self, present: Set[int]) -> bool:
        """Return True if a new run without a quorum may stop waiting for all other members."""
        if self.quorum is not None or self.waits_without_limit:
            return False
        absent_count = self.member_count - len(present)
        return absent_count <= self.tolerated and self.exempt_from_budget <= present

    def probability_of_more_attackers(self, byzantine: int) -> float:
        """The probability that a draw from everybody has more than this number of attackers."""
        pool = self.member_count
        return float(_probability_of_more(byzantine, pool, self.tolerated, self.participants))

    def describe_participants(self) -> str | None:
        """Describe partial participation and its risk in one line; None if all participate."""
        if self.per_round is None:
            return None
        text = f"{self.per_round} of {self.member_count} participate in each round"
        if not self.tolerated:
            return text

        expected = self.tolerated_per_round
        probability = self.probability_of_more_attackers(expected)
        rounds = f"one in {round(1 / probability):,} rounds" if probability else "no round"
        text += f"; the aggregator expects {expected} attackers, and {rounds} has more"
        text += " if no device is absent"
        if self.max_absent is not None:
            text += f"; the run pauses while more than {self.max_absent} devices are absent"
        return text


def draw_participants(
    devices: Devices, seed: int, round: int, connected: Collection[int] | None = None
) -> tuple[int, ...] | None:
    """Draw the ascending ids of a round's participants; None if all devices participate.

    This shuffles all devices and takes the first connected ones. The draw is therefore the same
    whether or not the remaining devices are connected.
    """
    if devices.per_round is None:
        return None
    rng = server_generator(seed, RandomStream.PARTICIPANTS, round)
    order = rng.permutation(devices.count).tolist()
    if connected is None:
        connected = set(devices.members)
    order = [device for device in order if device in connected]
    return tuple(sorted(order[: devices.per_round]))


# The functions below describe a draw of `drawn` devices from a `pool` with all f attackers.


@cache
def _rarely_exceeded(pool: int, f: int, drawn: int) -> int:
    """The smallest number of attackers that a draw almost never exceeds."""
    if pool <= max(drawn, f):
        return f
    all_draws = comb(pool, drawn)
    ways = 0  # the number of draws with at least `byzantine` attackers
    for byzantine, draw_count in _draw_counts(pool, f, drawn):
        ways += draw_count
        if ways * _ROUNDS_PER_FAILURE >= all_draws:
            return byzantine
    return 0


@cache
def _smallest_pool(count: int, f: int, drawn: int) -> int:
    """The smallest pool in which the risk that attackers hold half of a draw is acceptable."""
    accepted_risk = _accepted_risk(count, f, drawn)

    def is_acceptable(pool: int) -> bool:
        return _probability_of_more((drawn - 1) // 2, pool, f, drawn) <= accepted_risk

    pools = range(2 * f + 1, count + 1)
    return pools[bisect_left(pools, True, key=is_acceptable)]


def _accepted_risk(count: int, f: int, drawn: int) -> Fraction:
    """The largest accepted probability that a draw has more attackers than its round expects.

    Attackers must not be able to pause a run by leaving, so the risk with f absent devices is
    always accepted. As without sampling, a round still needs 2f + 1 devices.
    """
    usual_risk = Fraction(1, _ROUNDS_PER_FAILURE)
    minority = (drawn - 1) // 2
    pool = max(count - f, 2 * f + 1)
    return max(usual_risk, _probability_of_more(minority, pool, f, drawn))


def _probability_of_more(byzantine: int, pool: int, f: int, drawn: int) -> Fraction:
    """The probability that a draw has more than this number of attackers."""
    counts = _draw_counts(pool, f, drawn)
    ways = sum(draw_count for attackers, draw_count in counts if attackers > byzantine)
    return Fraction(ways, comb(pool, drawn))


def _draw_counts(pool: int, f: int, drawn: int) -> Iterator[tuple[int, int]]:
    """Yield each number k of attackers, largest first, and the number of such draws."""
    most = min(f, drawn)
    draw_count = comb(f, most) * comb(pool - f, drawn - most)
    for k in range(most, -1, -1):
        yield k, draw_count
        # The ratio of consecutive counts is much faster than `comb`, and every pool needs them.
        draw_count *= k * (pool - f - drawn + k)
        draw_count //= (f - k + 1) * (drawn - k + 1)
