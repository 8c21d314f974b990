"""The [privacy] table: its promise, and the experiments in which that would be false.

Parts are allowed by lists, so that a new one is refused until somebody has examined it. A device
makes the same checks of the server's Welcome.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Literal, cast

import numpy as np

from comlad.config import replaces_only, require
from comlad.datasets import is_on_devices, open_columns
from comlad.errors import ConfigError
from comlad.privacy import MAX_EPSILON, MIN_DELTA, SimulatedMechanism, mu_of
from comlad.problems import PROBLEMS, ClippingObjective, Objective, Problem

Mode = Literal["protected", "simulated"]

# Each record is encoded by itself, and the objective clips its gradient.
PRIVATE_PROBLEMS = (
    *("least-squares", "linear-regression", "logistic-regression", "ridge-regression"),
    *("softmax-regression", "torch"),
)
# They use one gradient in a round, at the server's model.
PRIVATE_ESTIMATORS = (
    *("byz-dm21", "diana", "ef14", "ef21", "ef21-sgdm"),
    *("momentum", "plain", "rosdhb"),
)

SIMULATED = "SIMULATED: the noise follows from the seed and protects nobody"
NO_REPORTS = "--report: must be without [privacy] and --ledger: loss and accuracy have no noise"
# Ponomareva et al., arXiv 2303.00654, on choosing ε.
_WEAK_EPSILON = 10


@dataclass(frozen=True, slots=True)
class Privacy:
    """The [privacy] table: devices clip the gradient of each record, and add Gaussian noise.

    Args:
        epsilon: ε for one record and the whole run.
        delta: δ, below 1/m for a device with m records.
        clip: C, the length to which the gradient of a record is cut.
        mode: "protected": the noise is secret, and devices keep ledgers; "simulated": it follows
            from the seed (default: "protected" in comlad-server with data = "devices").
    """

    epsilon: float
    delta: float = 1e-5
    clip: float = 1.0
    mode: Mode | None = None

    def __post_init__(self) -> None:
        check_guarantee(self.epsilon, self.delta)
        # Far outside of this range the noise would underflow, or sums overflow.
        require(1e-6 <= self.clip <= 1e6, "clip", self.clip, "must be from 1e-06 to 1e+06")

    @property
    def is_protected(self) -> bool:
        return self.mode == "protected"

    def resolved(self, default: Mode) -> "Privacy":
        """The table with this mode, unless it has one."""
        return replace(self, mode=self.mode or default)

    def sigma(self, rounds: int) -> float:
        """σ, the deviation of the noise in units of C, with which so many rounds spend ε."""
        return math.sqrt(rounds) / mu_of(self.epsilon, self.delta)

    def simulated(self, rounds: int) -> SimulatedMechanism:
        """The mechanism of a simulated run of so many rounds."""
        return SimulatedMechanism(self.clip, self.sigma(rounds))

    def check_problem(self, problem: Problem) -> None:
        """Raise ConfigError if a device would tell of its records beside its vectors.

        The problem must have all that the server takes from its own samples.
        """
        if not is_on_devices(problem):
            return
        if open_columns(problem):
            raise ConfigError(
                '[problem] must have standardize = "test" or false, or means and deviations (and '
                "label_scale of a regression) with [privacy]: scales from devices have no noise"
            )
        if problem.classes is None and not problem.takes_numbers():
            raise ConfigError("[problem] classes is missing: their number would tell of the labels")

    def check_objective(self, problem: Problem, objective: Objective) -> None:
        """Raise ConfigError unless the objective clips the gradient of each record."""
        kind = PROBLEMS.kind_of(problem)
        clips = isinstance(objective, ClippingObjective)
        if isinstance(objective, ClippingObjective) and kind not in PRIVATE_PROBLEMS:
            # An inherited method does not know if a subclass mixes records, as by scaling them.
            is_own = not objective.clipped_gradients.__module__.startswith("comlad.")
            clips = is_own and not replaces_only(type(objective), "gradients", "clipped_gradients")
        right = "must have an objective with sizes, scales and its own clipped_gradients with "
        right += "[privacy]: nothing bounds what a record can do"
        require(clips, "[problem] kind", kind, right)
        clipping, model = cast("ClippingObjective", objective), np.zeros(objective.dimension)
        clipping.clipped_gradients(model, np.zeros(0, np.intp), np.zeros(clipping.sizes.sum()))

    def check_simulated(self) -> None:
        """Raise ConfigError if the run is protected, for programs that can only simulate it."""
        right = 'must be left out or "simulated" here: secret noise cannot be repeated, and needs '
        right += "comlad-server and comlad-device --ledger"
        require(not self.is_protected, "[privacy] mode", self.mode, right)

    def warnings(self) -> list[str]:
        if self.epsilon <= _WEAK_EPSILON:
            return []
        return [f"[privacy] epsilon = {self.epsilon:g}: a weak promise; should be at most 10"]

    def describe(
        self, rounds: int, dimension: int, devices: int, records: Sequence[int], spent: str = ""
    ) -> list[str]:
        """The lines that programs print before a run: the promise, and what it will cost.

        Args:
            rounds: T.
            dimension: Q.
            devices: n, the number of vectors in a round.
            records: m of those devices of which it is known; the others are taken to be like them.
            spent: Appended to the promise.
        """
        each = f"each of {sum(records):,} records" if records else "each record"
        promise = (
            f"epsilon = {self.epsilon:g}, delta = {self.delta:g} for {each} after {rounds} rounds"
            f"{spent}. A row is a record: someone with 3 rows has less protection"
        )
        ratio = self.sigma(rounds) * math.sqrt(dimension / devices)
        if records:
            ratio *= math.sqrt(sum(m**-2 for m in records) / len(records))
            cost = f"{ratio:.2f} times the clip: expect {_expected_loss(ratio)}"
        else:
            cost = f"as long as the clip if devices have {ratio:,.0f} records: they need more"
        lines = [promise, f"the noise in the average is {cost}"]
        return lines if self.is_protected else [*lines, SIMULATED]


def check_guarantee(
    epsilon: float, delta: float, keys: tuple[str, str] = ("epsilon", "delta")
) -> None:
    """Raise ConfigError, which names one of the keys, unless ε and δ are in range."""
    right = f"must be above 0, and at most {MAX_EPSILON:g}"
    require(0 < epsilon <= MAX_EPSILON, keys[0], epsilon, right)
    require(MIN_DELTA <= delta < 1, keys[1], delta, f"must be from {MIN_DELTA:g}, and below 1")


def check_delta(delta: float, records: Sequence[int], key: str = "[privacy] delta") -> None:
    """Raise ConfigError unless δ < 1/m for devices with these numbers of records."""
    most = max(records, default=1)
    right = f"must be below 1/{most} for {most} records: else it allows publishing a whole record"
    require(delta < 1 / most, key, delta, right)


def _expected_loss(ratio: float) -> str:
    if ratio > 1:
        return "a large loss or no useful model; try fewer rounds, more records, a smaller model"
    return "a small loss of accuracy" if ratio <= 0.6 else "to lose several points of accuracy"
