"""The [privacy] table: its guarantee, and the checks of the problem on which it depends.

A device repeats these checks on the server's Welcome.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from textwrap import wrap
from typing import Any, Literal, cast

import numpy as np

from comlad.config import replaces_only, require
from comlad.datasets import is_on_devices, open_columns
from comlad.errors import ConfigError
from comlad.privacy._mechanism import MAX_EPSILON, MIN_DELTA, SimulatedMechanism, epsilon_of, mu_of
from comlad.problems import PROBLEMS, ClippingObjective, Objective, Problem

Mode = Literal["protected", "simulated"]

# Problems that encode each record independently and clip per-sample gradients.
PRIVATE_PROBLEMS = (
    *("least-squares", "linear-regression", "logistic-regression", "ridge-regression"),
    *("softmax-regression", "torch"),
)
# Estimators that use one gradient per round, at the server's model.
PRIVATE_ESTIMATORS = (
    *("byz-dm21", "diana", "ef14", "ef21", "ef21-sgdm"),
    *("momentum", "plain", "rosdhb"),
)

SIMULATED = "SIMULATED: the noise is derived from the seed and protects nobody"
NO_REPORTS = (
    "--report cannot be combined with [privacy] or --ledger, because the reported loss and "
    "accuracy have no noise; remove --report"
)
# Ponomareva et al., arXiv 2303.00654, on choosing ε.
_WEAK_EPSILON = 10


@dataclass(frozen=True, slots=True)
class Privacy:
    """The [privacy] table: devices clip per-sample gradients and add Gaussian noise.

    Args:
        epsilon: ε, the privacy budget of each record for the whole run.
        delta: δ of the (ε, δ) guarantee. Keep it below 1/m for a device with m records.
        clip: C, the norm to which per-sample gradients are clipped.
        mode: "protected" uses secret noise, and each device records its spent budget in a ledger.
            "simulated" derives the noise from the seed. The default is "protected" if comlad-server
            runs with data = "devices", and "simulated" otherwise.
    """

    epsilon: float
    delta: float = 1e-5
    clip: float = 1.0
    mode: Mode | None = None

    def __post_init__(self) -> None:
        check_guarantee(self.epsilon, self.delta)
        # Far outside this range the noise would underflow, or sums would overflow.
        require(1e-6 <= self.clip <= 1e6, "clip", self.clip, "must be from 1e-06 to 1e+06")

    @property
    def is_protected(self) -> bool:
        return self.mode == "protected"

    def resolved(self, default: Mode) -> "Privacy":
        return replace(self, mode=self.mode or default)

    def sigma(self, rounds: int) -> float:
        """σ, the noise multiplier with which this number of rounds spends ε."""
        return math.sqrt(rounds) / mu_of(self.epsilon, self.delta)

    def simulated(self, rounds: int) -> SimulatedMechanism:
        return SimulatedMechanism(self.clip, self.sigma(rounds))

    def guarantee(self, rounds: int, sent: int = 0) -> dict[str, Any]:
        """The key `privacy` of summary.json: the guarantee and its limits.

        `sent` is the largest number of rounds that any device received. Exceeding T raises ε.
        """
        sigma = self.sigma(rounds)
        spent: dict[str, Any] = {"epsilon": self.epsilon, "rounds": rounds}
        if sent > rounds:
            epsilon = np.ceil(1e4 * epsilon_of(sent**0.5 / sigma, self.delta)) / 1e4
            spent = {"epsilon": float(epsilon), "rounds": sent, "planned": spent}
        everybody = "the server, other devices, readers of the model"
        return {
            "mode": self.mode,
            **spent,
            "delta": self.delta,
            "unit": "record",
            "neighbours": "one record replaced by an empty one",
            "against": everybody if self.is_protected else "nobody",
            "clip": self.clip,
            "noise": sigma,
            "sampling": "all records",
            "not_covered": [
                "choices made by looking at the data",
                "time that a device takes",
                "earlier runs without a ledger",
                "other runs (the ledgers add them)",
                "the number of records and the columns",
                "the server's own samples",
            ],
        }

    def check_problem(self, problem: Problem) -> None:
        """Raise ConfigError if a device would leak statistics of its records during setup."""
        if not is_on_devices(problem):
            return
        if open_columns(problem):
            message = (
                "[privacy] cannot be combined with standardizing by the devices' statistics, which "
                'have no noise; set [problem] standardize = "test" or false, or give means and '
                "deviations (and label_scale for a regression)"
            )
            raise ConfigError(message, key="problem.standardize", code="conflict")
        if problem.classes is None and not problem.accepts_real_labels():
            message = "[privacy] requires [problem] classes; inferring them would leak the labels"
            raise ConfigError(message, key="problem.classes", code="missing")

    def check_objective(self, problem: Problem, objective: Objective) -> None:
        """Raise ConfigError unless the objective clips per-sample gradients."""
        kind = PROBLEMS.kind_of(problem)
        clips = isinstance(objective, ClippingObjective)
        if isinstance(objective, ClippingObjective) and kind not in PRIVATE_PROBLEMS:
            # An inherited method cannot know whether a subclass mixes records, e.g. by scaling.
            is_own = not objective.clipped_gradients.__module__.startswith("comlad.")
            clips = is_own and not replaces_only(type(objective), "gradients", "clipped_gradients")
        if not clips:
            message = (
                f"[privacy] requires per-sample gradient clipping, which problem {kind!r} lacks; "
                "give its objective sizes, scales and its own clipped_gradients method"
            )
            raise ConfigError(message, key="problem.kind", code="conflict")
        clipping = cast("ClippingObjective", objective)
        model = np.zeros(objective.dimension)
        clipping.clipped_gradients(model, np.zeros(0, np.intp), np.zeros(clipping.sizes.sum()))

    def check_simulated(self) -> None:
        """Raise ConfigError if the run is protected; for programs that can only simulate noise."""
        hint = "protected runs require comlad-server and comlad-device --ledger"
        requirement = 'must be "simulated" for this command'
        key = "[privacy] mode"
        require(not self.is_protected, key, self.mode, requirement, hint, code="conflict")

    def warnings(self) -> list[str]:
        if self.epsilon <= _WEAK_EPSILON:
            return []
        return [f"[privacy] epsilon = {self.epsilon:g} is a weak guarantee; aim for 10 or less"]

    def describe(
        self, rounds: int, dimension: int, devices: int, records: Sequence[int], spent: str = ""
    ) -> list[str]:
        """The lines to print before a run: the guarantee, `spent`, and the expected cost.

        `devices` is the number of vectors in a round. `records` has the known record counts; the
        other devices are assumed to be similar.
        """
        each = f"each of {sum(records):,} records" if records else "each record"
        guarantee = (
            f"epsilon = {self.epsilon:g}, delta = {self.delta:g} for {each} after {rounds} rounds"
            f"{spent}. A record is one row, so a person with several rows has less protection"
        )
        ratio = self.sigma(rounds) * math.sqrt(dimension / devices)
        if records:
            ratio *= math.sqrt(sum(m**-2 for m in records) / len(records))
            cost = f"{ratio:.2f} times the clipping norm: expect {_expected_loss(ratio)}"
        else:
            cost = f"as large as the clipping norm at {ratio:,.0f} records per device; use more"
        lines = [guarantee, f"the noise in the average is {cost}"]
        return lines if self.is_protected else [*lines, SIMULATED]


def check_guarantee(
    epsilon: float, delta: float, keys: tuple[str, str] = ("epsilon", "delta")
) -> None:
    """Raise ConfigError with one of the keys unless ε and δ are in range."""
    right = f"must be above 0 and at most {MAX_EPSILON:g}"
    require(0 < epsilon <= MAX_EPSILON, keys[0], epsilon, right)
    require(MIN_DELTA <= delta < 1, keys[1], delta, f"must be at least {MIN_DELTA:g} and below 1")


def check_delta(delta: float, records: Sequence[int], key: str = "[privacy] delta") -> None:
    """Raise ConfigError unless δ < 1/m for devices with these numbers of records."""
    most = max(records, default=1)
    hint = "a larger delta would allow publishing a whole record"
    require(delta < 1 / most, key, delta, f"must be below 1/{most} for {most} records", hint)


def _expected_loss(ratio: float) -> str:
    if ratio > 1:
        return "a large loss or no useful model; try fewer rounds, more records or a smaller model"
    return "a small loss of accuracy" if ratio <= 0.6 else "to lose several points of accuracy"


def describe_guarantee(guarantee: Mapping[str, Any]) -> list[str]:
    """Format the result of `Privacy.guarantee` as lines of a run's summary."""
    budget = "epsilon = {epsilon:g}, delta = {delta:g} per record over {rounds} rounds"
    lines = [budget.format(**guarantee)]
    if "planned" in guarantee:
        plan = "{epsilon:g} over {rounds} rounds".format(**guarantee["planned"])
        lines.append(f"an upper bound, because rounds were resent; the plan was {plan}")
    if guarantee["mode"] != "protected":
        return [*lines, SIMULATED]
    limits = wrap(f"not covered: {'; '.join(guarantee['not_covered'])}", 88)
    return [*lines, f"against {guarantee['against']}", *limits]
